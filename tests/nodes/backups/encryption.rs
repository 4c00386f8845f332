//! An encrypted repository: backup, restore and a change of the key, with a real node.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::support::{Scratch, TestNode, check_refusal, json, mainstay, refused, succeed, until};

const SECRET: &str = "nobody-may-read-this";

fn bytes_in(dir: &Path) -> Vec<u8> {
    let paths = std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().path());
    paths.flat_map(|p| if p.is_dir() { bytes_in(&p) } else { std::fs::read(&p).unwrap() }).collect()
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|w| w == text.as_bytes())
}

/// Creates a key file. Returns its path and the secret in it.
fn create_key(scratch: &Scratch, name: &str) -> (String, String) {
    let path = scratch.join(name);
    let file = path.display().to_string();
    succeed(&["backup", "create-key", &file]);
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let secret = std::fs::read_to_string(&path).unwrap();
    check_refusal(&mainstay(&["backup", "create-key", &file]), "an existing key file", 1, &["exists already"]);
    assert_eq!(std::fs::read_to_string(&path).unwrap(), secret);
    (file, secret.trim().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_backs_up_and_restores_with_a_key_that_can_be_changed() {
    let scratch = Scratch::new();
    let (old, old_secret) = create_key(&scratch, "old.key");
    let (new, new_secret) = create_key(&scratch, "new.key");
    let bucket = scratch.bucket();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket, "--key-file", &old]);
    node.args
        .extend(["--set", "archive.interval_ms=50", "--set", "archive.test_restore_interval_s=1"].map(str::to_owned));
    node.start();
    let endpoint = node.client.clone();
    let put = |key: &str| mainstay(&["put", key, SECRET, "--ack", "archived", "--endpoints", &endpoint]);
    assert!(put("first").status.success());
    succeed(&["backup", "create", "--endpoints", &endpoint]);
    let status = async || json(&["status", "--endpoints", &endpoint], &[0, 3]);
    until("a test restore", status, |s| s["test_restore_ok"] == true).await;

    // The commands need the key, too.
    let list = |more: &[&str]| mainstay(&[&["backup", "list", "--repository", &bucket], more].concat());
    check_refusal(&list(&[]), "a list without the key", 1, &["is encrypted", "--key-file"]);
    check_refusal(&list(&["--key-file", &new]), "a list with a wrong key", 1, &["needs key"]);
    succeed(&["backup", "verify", "--repository", &bucket, "--key-file", &old]);

    // A running node continues while the key is changed. After a restart, it needs the new one.
    succeed(&["backup", "change-key", &new, "--repository", &bucket, "--key-file", &old]);
    assert!(put("second").status.success());
    node.stop();
    node.start();
    until("the error of the archive", status, |s| s["attention"].to_string().contains("needs key")).await;
    // It cannot tell whether its log is archived.
    node.signal(rustix::process::Signal::TERM);
    assert!(node.ended().code() == Some(1) && node.log().contains("may lack acknowledged writes"));
    std::fs::copy(&new, &old).unwrap();
    node.start();
    assert!(put("third").status.success());
    let last_status = json(&["status", "--endpoints", &endpoint], &[0, 3]);
    // A running node creates and removes objects while they are read.
    node.kill();
    let shown = [
        node.log().into_bytes(),
        last_status.to_string().into_bytes(),
        succeed(&["config", "print", "--key-file", &old]).into_bytes(),
        bytes_in(&scratch.join("bucket")),
    ];
    for text in [SECRET, &old_secret, &new_secret] {
        assert!(shown.iter().all(|bytes| !contains(bytes, text)), "{text} can be read");
    }

    let data = scratch.join("restored");
    let restore = ["restore", "--repository", &bucket, "--data", data.to_str().unwrap(), "--to-latest", "--instant"];
    succeed(&[&restore[..], &["--key-file", &new]].concat());
    node.data = data;
    node.args = vec!["--key-file".to_owned(), new.clone()];
    node.start();
    for key in ["first", "second", "third"] {
        assert_eq!(succeed(&["get", key, "--endpoints", &endpoint]), SECRET);
    }
    node.kill();
    std::fs::remove_file(&new).unwrap();
    refused(&node, "a node without its key file", &["cannot use the key file", "new.key"]);
}

#[tokio::test]
async fn a_node_with_a_replaced_key_warns_after_its_next_base_backup() {
    let scratch = Scratch::new();
    let ((old, _), (new, _)) = (create_key(&scratch, "old.key"), create_key(&scratch, "new.key"));
    let urls = [scratch.bucket(), format!("file://{}", scratch.join("copy").display())];
    let copy = format!("copy.repository={}", urls[1]);
    let mut node = TestNode::new(&scratch, 1, &["--repository", &urls[0], "--key-file", &old, "--set", &copy]);
    node.env.push((mainstay_backup::timers::VARIABLE.to_owned(), "1".to_owned()));
    node.start();
    node.attention(&[]).await;
    for url in &urls {
        succeed(&["backup", "change-key", &new, "--repository", url, "--key-file", &old]);
    }
    succeed(&["backup", "create", "--endpoints", &node.client]);
    for url in &urls {
        node.attention(&[&format!("the key of {url} was changed"), "restart"]).await;
    }
    node.archived("with the old key").await;
    node.stop();
    std::fs::copy(&new, &old).unwrap();
    node.start();
    node.archived("with the new key").await;
    node.attention(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_uploads_nothing_unencrypted_while_a_variable_names_a_key() {
    let scratch = Scratch::new();
    let (key, _) = create_key(&scratch, "backup.key");
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket()]);
    node.env = vec![("MAINSTAY_ARCHIVE_KEY_FILE".to_owned(), key.clone())];
    check_refusal(&node.command().output().unwrap(), "single underscores", 2, &["MAINSTAY__ARCHIVE__KEY_FILE"]);
    node.env = vec![("MAINSTAY_KEY_FILE".to_owned(), String::new())];
    check_refusal(&node.command().output().unwrap(), "an empty variable", 2, &["MAINSTAY_KEY_FILE"]);
    node.env = vec![("MAINSTAY_KEY_FILE".to_owned(), key)];
    node.start();
    node.archived(SECRET).await;
    check_refusal(&mainstay(&["backup", "list", "--repository", &scratch.bucket()]), "no key", 1, &["is encrypted"]);
}
