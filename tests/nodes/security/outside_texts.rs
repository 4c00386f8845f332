//! Texts from outside are escaped where they are shown, and secrets in wrong places are not shown at all.

use std::process::Command;

use crate::support::stores::forbidding;
use crate::support::{BINARY, Scratch, TestNode, check_refusal, mainstay, succeed, until};

const PAGE: &str = "Refused\x1b[2J\u{9b}1m\u{202e}\r\nforged <img src=x> ![a](b)";
const CREDENTIALS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "nobody"), ("AWS_SECRET_ACCESS_KEY", "not-a-key")];

fn printed(args: &[&str]) -> String {
    let out = Command::new(BINARY).args(args).envs(CREDENTIALS).output().unwrap();
    String::from_utf8([out.stdout, out.stderr].concat()).unwrap()
}

fn assert_escaped(text: &str) {
    assert!(text.contains("Refused") && text.contains("202e"), "{text:?}");
    assert!(!text.contains(['\x1b', '\u{9b}', '\u{202e}', '\r']) && !text.contains("\nforged"), "{text:?}");
}

#[tokio::test]
async fn the_answer_of_an_object_store_is_escaped_everywhere() {
    let scratch = Scratch::new();
    let bucket = forbidding(PAGE);
    let url = format!("s3://bucket/path?endpoint={}&region=r", bucket.endpoint());
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    succeed(&["put", "key", PAGE, "--endpoints", &node.client]);
    node.stop();
    node.args = vec!["--repository".into(), url.clone()];
    node.env = CREDENTIALS.map(|(k, v)| (k.to_owned(), v.to_owned())).to_vec();
    node.start();
    let run = |args: &[&str], format| printed(&[args, &["--endpoints", &node.client, "-o", format]].concat());
    let report = ["incident", "report", "--since", "1h"];
    let list = ["backup", "list", "--repository", &url];
    for args in [&["backup", "create"][..], &list, &["status"], &["events"], &report, &["scan"]] {
        for format in ["table", "json"] {
            assert_escaped(&until(args[0], async || run(args, format), |text| text.contains("Refused")).await);
        }
    }
    assert_escaped(&node.log());
    assert!(run(&report, "table").contains(r"&lt;img src=x> !\[a](b)"));
    let value: serde_json::Value = serde_json::from_str(&run(&["get", "key"], "json")).unwrap();
    assert_eq!(value["value"], PAGE);
}

#[test]
fn a_wrong_configuration_is_not_quoted() {
    let scratch = Scratch::new();
    let path = scratch.join("wrong");
    for (content, says) in [
        ("hidden0123456789abcdef\n", "line 1, column 23"),
        ("[default]\naws_secret_access_key = hidden/hidden\n", "line 2"),
        ("[database]\nlogins = [{ password = 'hidden' }]\n", "database.logins"),
        ("[archive]\nrepository = 's3://AKIA:hidden/hidden@bucket/path'\n", "must not contain credentials"),
    ] {
        std::fs::write(&path, content).unwrap();
        let out = mainstay(&["config", "check", path.to_str().unwrap()]);
        check_refusal(&out, content, 2, &[says]);
        assert!(!String::from_utf8_lossy(&out.stderr).contains("hidden"), "{out:?}");
    }
    for url in ["s3://AKIA:12/hidden@bucket/path", "s3://bucket/path?endpoint=http://user:hidden@127.0.0.1:1"] {
        let text = printed(&["config", "print", "--repository", url]);
        assert!(text.contains("s3://bucket/path") && !text.contains("hidden"), "{text}");
    }
}
