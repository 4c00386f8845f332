//! What the console shows about one node: its user, its backups, its keys, and what survives a refresh.

use std::sync::Arc;

use mainstay_bucket::Bucket;
use mainstay_client::{Client, Write};
use mainstay_replication::driver::SCRATCH_DIR;
use serde_json::{Value, json};
use tokio::sync::RwLock;

use crate::backups::repository::with_credentials;
use crate::security::plain_users::{ADMIN, client, with_users};
use crate::support::web::{Browser, get};
use crate::support::{Scratch, TestNode, until};

/// Returns the controls that the page has disabled, of those that depend on the role.
const DISABLED: &str = "['switch', 'backup', 'browse', 'list-keys', 'list-changes'].filter((id) => $(id).disabled)";

async fn open(scratch: &Scratch, node: &TestNode) -> Browser {
    let browser = Browser::start(&scratch.join("browser")).await;
    browser.open(&format!("http://{}/", node.http));
    browser
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium and chromedriver"]
async fn a_user_signs_in_and_out_and_gets_the_buttons_of_the_role_in_a_browser() {
    let scratch = Scratch::new();
    let cluster = with_users(&scratch, 1);
    let admin = client(&cluster, ADMIN);
    admin.put("private-key", "value").await.unwrap();
    let token_of = async |role: &str| {
        admin.create_user(&format!("the-{role}"), role, &[], false).await.unwrap();
        admin.create_token(&format!("the-{role}")).await.unwrap().token
    };
    let browser = open(&scratch, &cluster.nodes[0]).await;
    for (token, reason) in [("wrong", "does not exist"), ("пароль", "ASCII"), (&token_of("link").await, "role link")]
    {
        browser.sign_in(token).await;
        browser.until_text("#login-error", reason).await;
        assert_eq!(browser.value("$('content').hidden && sessionStorage.length === 0"), true);
    }

    for (role, disabled) in [
        ("monitor", json!(["switch", "backup", "browse", "list-keys", "list-changes"])),
        ("backup", json!(["switch", "browse", "list-keys", "list-changes"])),
        ("read-write", json!(["switch", "backup"])),
        ("admin", json!([])),
    ] {
        browser.sign_in(&token_of(role).await).await;
        browser.until_text("#viewer", &format!("Signed in as the-{role}, with the role {role}")).await;
        // The first base backup may still block its button.
        browser.until_value(DISABLED, disabled).await;
        browser.click("#sign-out");
    }

    browser.sign_in(&token_of("read-only").await).await;
    browser.until_text("#viewer", "the-read-only").await;
    browser.click("#list-keys");
    browser.until_text("#keys", "private-key").await;
    admin.revoke_tokens("the-read-only").await.unwrap();
    browser.until_text("#login-error", "revoked").await;
    assert_eq!(browser.value("/private-key|the-read-only/.test(document.body.textContent)"), false);

    browser.sign_in(ADMIN).await;
    browser.until_text("#viewer", "admin:token").await;
    browser.click("#list-keys");
    browser.until_text("#keys", "private-key").await;
    browser.click("#sign-out");
    browser.until_value("$('login').hidden", json!(false)).await;
    assert_eq!(browser.value("/private-key|admin:token/.test(document.body.textContent)"), false);
    assert_eq!(browser.value("[sessionStorage.length, $('token').value]"), json!([0, ""]));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium and chromedriver"]
async fn a_running_backup_shows_and_blocks_its_button_in_a_browser() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let browser = Browser::start(&scratch.join("browser")).await;
    let gate = Arc::new(RwLock::new(()));
    let waiting = Arc::clone(&gate);
    bucket.answer(move |request| {
        if request.method == "PUT" && request.object().starts_with("base/") {
            drop(waiting.blocking_read());
        }
        None
    });
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket.url()]);
    with_credentials(&mut node, "");
    let page = format!("http://{}/", node.http);
    let shown = "[$('backup-running').textContent, $('backup').disabled]";
    let running = json!(["A backup is running on node 1…", true]);
    let idle = json!(["", false]);

    // The node takes its first backup by itself.
    let closed = gate.write().await;
    node.start();
    browser.open(&page);
    browser.until_value(shown, running.clone()).await;
    drop(closed);
    browser.until_text("#backups", "1 base backup").await;
    browser.until_value(shown, idle.clone()).await;

    node.archived("key").await;
    let closed = gate.write().await;
    browser.click_when_enabled("#backup").await;
    browser.until_value(shown, running.clone()).await;
    // The new page has not sent the request.
    browser.open(&page);
    browser.until_value(shown, running).await;
    drop(closed);
    browser.until_value(shown, idle).await;
    browser.until_text("#backups", "2 base backups").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium and chromedriver"]
async fn a_failed_test_restore_leaves_no_promise_in_a_browser() {
    let scratch = Scratch::new();
    let settings = ["--set=recovery.rto=1h", "--set=archive.test_restore_interval_s=1"];
    let mut node = TestNode::new(&scratch, 1, &[&["--repository", &scratch.bucket()], &settings[..]].concat());
    node.start();
    let browser = open(&scratch, &node).await;
    browser.until_text("#test-restore", "succeeded").await;
    browser.until_text("#backups", "no gaps").await;
    browser.until_text("#recovery-note", ": met").await;
    // With a file in place of its directory, each test fails, and no repair of the repository ends that.
    let dir = node.data.join(SCRATCH_DIR);
    let block = async || {
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::write(&dir, "")
    };
    until("a file in place of the directory", block, Result::is_ok).await.unwrap();
    browser.until_text("#test-restore", "failed").await;
    let tiles = browser.value("['recovery', 'recovery-note', 'window'].map((id) => $(id).textContent)");
    assert_eq!(tiles, json!(["unknown", "RTO of 60 min: cannot be checked", "unknown"]));
    assert_eq!(browser.value("$('recovery').className"), "warning-text");
    assert_eq!(browser.value("$('backups').textContent.includes('no gaps')"), false);
    let is_in_status = |(sentence, status): &(String, String)| status.contains(sentence);
    let both = async || {
        let sentence = browser.until_text("#objectives li:last-child", "RTO").await;
        (sentence, String::from_utf8(node.run(&["status"]).stdout).unwrap())
    };
    until("the sentence of `status`", both, is_in_status).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_says_nothing_about_gaps_before_its_first_backup() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket()]);
    node.start();
    let list = async || serde_json::from_str::<Value>(&get(&node, "/v1/backups").1).unwrap();
    let backups = until("a base backup", list, |backups| backups["window_us"].is_array()).await;
    assert_eq!(backups["gaps_since_us"], backups["window_us"][0], "{backups:#}");
}

/// Keys that a careless page shows in the same way, and how the console shows them.
const SIMILAR_KEYS: [(&[u8], &str); 18] = [
    (b"a\n", r"a\n"),
    (br"a\n", r"a\\n"),
    (b"a\xff", r"a\xff"),
    (br"a\xff", r"a\\xff"),
    (b"a\x1b", r"a\u{1b}"),
    (br"a\u{1b}", r"a\\u{1b}"),
    (b"b", "b"),
    (b"b ", r"b\u{20}"),
    (b"b c", "b c"),
    ("b\u{a0}c".as_bytes(), r"b\u{a0}c"),
    ("b\u{200b}".as_bytes(), r"b\u{200b}"),
    ("b…".as_bytes(), r"b\u{2026}"),
    ("caf\u{e9}".as_bytes(), "caf\u{e9}"),
    ("cafe\u{301}".as_bytes(), r"cafe\u{301}"),
    (b"pay", "pay"),
    ("p\u{430}y".as_bytes(), r"p\u{430}y"),
    ("\u{440}\u{430}\u{443}".as_bytes(), r"\u{440}\u{430}\u{443}"),
    ("заказ/注文".as_bytes(), "заказ/注文"),
];

/// Returns the keys that do not come back from their text, of all keys that consist of three awkward pieces.
const ROUND_TRIPS: &str = r"(() => {
    const texts = ['', '\\', 'n', 'x41', 'u{41}', '\n', '\r', '\0', ' ', 'e', '\u0301', '\u0430', '\ufeff', '\u{1f600}'];
    const pieces = [...texts.map((text) => [...utf8(text)]), [0xff], [0xc3]];
    const keys = pieces.flatMap((a) => pieces.flatMap((b) => pieces.map((c) => Uint8Array.from([...a, ...b, ...c]))));
    return keys.filter((key) => encode(parseKey(keyText(key))) !== encode(key)).map(encode);
})()";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium and chromedriver"]
async fn different_keys_look_different_and_can_be_typed_in_a_browser() {
    const LISTED: &str = "[...$('keys').querySelectorAll('button')].map((key) => key.textContent)";
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let long = "z".repeat(300);
    let write = Write::new().put(format!("{long}1"), "").put(format!("{long}2"), "");
    let write = SIMILAR_KEYS.iter().fold(write, |write, (key, _)| write.put(*key, ""));
    Client::connect([node.client.clone()]).unwrap().write(write).await.unwrap();
    let browser = open(&scratch, &node).await;
    browser.until_text("#nodes tbody", "primary").await;
    let list = async |typed: &str| {
        browser.value(&format!("($('prefix').value = {}, setRows('keys', []))", json!(typed)));
        browser.click("#list-keys");
        until("the keys", async || browser.value(LISTED), |keys| !keys[0].is_null()).await
    };
    for (_, text) in SIMILAR_KEYS {
        assert_eq!(list(text).await[0], text);
    }
    let cut = list("z").await;
    assert!(cut[1].is_string() && cut[0] != cut[1], "{cut}");
    assert_eq!(browser.value(ROUND_TRIPS), json!([]));
    let no_escapes = r"C:\dir\u{d800}\u{110000}\x1";
    assert_eq!(browser.value(&format!("textOf(parseKey({}))", json!(no_escapes))), no_escapes);
}

/// Focuses a busy key and selects its name, and then lets the list change in every way. Returns what has remained each time.
const CHANGING_LIST: &str = "(() => {
    const show = (names) => {
        const key = (name, i) => ({ name, reads_per_second: i, writes_per_second: 0, bytes_per_second: 0, callers: [] });
        state.traffic = { busiest: [...names].map(key), slow_requests: [], missing: [] };
        showTraffic();
    };
    show('abc');
    const used = $('busiest').querySelectorAll('button')[1];
    getSelection().selectAllChildren(used.parentElement);
    used.focus();
    return ['bca', 'cab', 'dbe', 'b', 'edcb'].map((names) => {
        show(names);
        const order = [...$('busiest').querySelectorAll('button')].map((key) => key.textContent).join('');
        return order === names && document.activeElement === used && getSelection().toString() === 'b';
    });
})()";

/// Selects a word after a figure that then changes. Returns the selection.
const CHANGING_TEXT: &str = "(() => {
    setText('backups', '9 ms in s3://bucket now');
    const text = $('backups').firstChild;
    getSelection().setBaseAndExtent(text, 8, text, 19);
    setText('backups', '10.5 s in s3://bucket now');
    return getSelection().toString();
})()";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium and chromedriver"]
async fn a_refresh_keeps_the_focus_and_the_selection_in_a_browser() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let browser = open(&scratch, &node).await;
    browser.until_text("#events tbody", "node 1").await;
    assert_eq!(browser.value(CHANGING_LIST), json!([true, true, true, true, true]));
    assert_eq!(browser.value(CHANGING_TEXT), "s3://bucket");

    let select =
        "(getSelection().selectAllChildren($('events').querySelector('td:last-child')), getSelection().toString())";
    let selected = browser.value(select);
    assert_ne!(selected, "");
    let client = Client::connect([node.client.clone()]).unwrap();
    client.write(Write::new().delete_prefix("old/")).await.unwrap();
    browser.until_text("#events tbody", "deleted").await;
    assert_eq!(browser.value("getSelection().toString()"), selected);
}
