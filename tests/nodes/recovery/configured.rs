//! `restore --config` takes the repository, the key and the directory from the file of a node.

use std::path::PathBuf;
use std::process::{Command, Output};

use crate::support::{BINARY, Scratch, TestNode, check_refusal, stores, succeed, until};

/// A lost node that had an encrypted repository, and a copy with a key of its own.
struct Lost {
    scratch: Scratch,
    /// The sections of its file about backups.
    backups: String,
}

impl Lost {
    async fn new() -> Self {
        let scratch = Scratch::new();
        let path = |name: &str| scratch.join(name).display().to_string();
        ["first.key", "copy.key"].iter().for_each(|name| drop(succeed(&["backup", "create-key", &path(name)])));
        let backups = format!(
            "[archive]\nrepository = 'file://{}'\nkey_file = '{}'\n[backup]\nkeep = '7d'\n\
             [copy]\nrepository = 'file://{}'\nkey_file = '{}'\nkeep = '30d'\n",
            path("first"),
            path("first.key"),
            path("copy"),
            path("copy.key")
        );
        let lost = Self { scratch, backups };
        let mut old = TestNode::new(&lost.scratch, 9, &["--config", &lost.file(""), "--set", "recovery.rto=15m"]);
        old.start();
        old.archived("old").await;
        let from_copy = async || lost.restore("", &["--repository", &lost.url("copy"), "--prefix", "old"]);
        until("the copy", from_copy, |out| out.status.success() && !out.stdout.is_empty()).await;
        old.stop();
        lost
    }

    fn url(&self, name: &str) -> String {
        format!("file://{}", self.scratch.join(name).display())
    }

    fn data(&self) -> PathBuf {
        TestNode::new(&self.scratch, 1, &[]).data.clone()
    }

    /// Writes the file of node 1, with more lines in its section `node`.
    fn file(&self, more: &str) -> String {
        let path = self.scratch.join("mainstay.toml");
        std::fs::write(&path, format!("[node]\ndata = '{}'\n{more}\n{}", self.data().display(), self.backups)).unwrap();
        path.display().to_string()
    }

    /// Restores in a shell that was set up for another cluster.
    fn restore(&self, more: &str, flags: &[&str]) -> Output {
        let mut command = Command::new(BINARY);
        command.args(["restore", "--to-latest", "--config", &self.file(more)]).args(flags).envs(stores::no_cloud());
        command.env("MAINSTAY_REPOSITORY", self.url("other")).env("MAINSTAY_KEY_FILE", "other.key").output().unwrap()
    }

    /// Starts the restored node with the file, and checks that it continues the backups at once.
    async fn start(&self) {
        let mut node = TestNode::new(&self.scratch, 1, &["--config", &self.file("")]);
        node.start();
        assert_eq!(node.run(&["get", "old"]).stdout, b"1");
        node.archived("new").await;
        assert!(!node.log().contains("archives nothing"), "{}", node.log());
    }
}

fn said(out: &Output) -> String {
    assert!(out.status.success(), "{out:?}");
    String::from_utf8(out.stdout.clone()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_file_supplies_everything_and_no_setting_changes() {
    let lost = Lost::new().await;
    for (more, says) in [
        ("part = 'witness'\njoin = ['127.0.0.1:1']", "configures a witness"),
        ("join = ['127.0.0.1:1']", "has node.join"),
        ("bogus = 1", "unknown key"),
    ] {
        check_refusal(&lost.restore(more, &[]), more, 2, &[says]);
    }
    for flags in [&["--take-over", "--new-cluster"][..], &["--take-over", "--prefix", "a"]] {
        assert_eq!(lost.restore("", flags).status.code(), Some(2));
    }
    said(&lost.restore("", &["--dry-run"]));
    let elsewhere = ["--data", &lost.scratch.join("elsewhere").display().to_string()];
    let text = said(&lost.restore("part = 'witness'\njoin = ['127.0.0.1:1']", &elsewhere));
    assert!(text.contains("mainstay server --data") && !text.contains("change these lines"), "{text}");
    assert!(!lost.data().exists(), "neither a refusal, nor a dry run, nor a prefix may touch the directory");

    let text = said(&lost.restore("", &["--take-over"]));
    assert!(text.contains("start all nodes as usual") && !text.contains("change these lines"), "{text}");
    assert!(text.contains("lacks settings of the old cluster: recovery.rto = \"15m\"\n"), "{text}");
    check_refusal(&lost.restore("", &[]), "old data", 1, &["still has the data", "move its data away"]);
    lost.start().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_error_names_the_second_repository_and_the_restore_from_it_names_the_lines_to_change() {
    let mut lost = Lost::new().await;
    let first = lost.scratch.join("first");
    let gone = lost.scratch.join("gone");
    std::fs::rename(&first, &gone).unwrap();
    let use_copy = format!("add --repository {}", lost.url("copy"));
    check_refusal(&lost.restore("", &[]), "no repository", 1, &[&use_copy]);

    let text = said(&lost.restore("", &["--repository", &lost.url("copy"), "--take-over"]));
    let lines: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("  ")).collect();
    let expected = format!(
        "[archive]\nrepository = {:?}\nkey_file = {:?}\n[backup]\nkeep = \"30d\"\n# remove the section [copy], or give it a new repository",
        lost.url("copy"),
        lost.scratch.join("copy.key")
    );
    assert!(lines.join("\n") == expected && text.contains("admin.sh"), "{text}");
    let saved = std::mem::replace(&mut lost.backups, expected);
    lost.start().await;

    // The first repository returns, and the next recovery uses the saved file.
    lost.backups = saved;
    std::fs::rename(&gone, &first).unwrap();
    std::fs::remove_dir_all(lost.data()).unwrap();
    check_refusal(&lost.restore("", &["--take-over"]), "an outdated file", 1, &["has data up to", &use_copy]);
    said(&lost.restore("", &["--repository", &lost.url("first")]));

    // A copy that cannot be read blocks no recovery, but may have newer data.
    std::fs::remove_dir_all(lost.data()).unwrap();
    std::fs::remove_file(lost.scratch.join("copy.key")).unwrap();
    let unchecked = lost.restore("", &[]);
    let is_named = String::from_utf8_lossy(&unchecked.stderr).contains("cannot check whether the second repository");
    assert!(unchecked.status.code() == Some(3) && is_named && lost.data().exists(), "{unchecked:?}");
}
