//! Files and arguments in the forms in which users have them.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use base64::prelude::{BASE64_STANDARD, Engine};

use crate::support::web::{get, request, secure};
use crate::support::{BINARY, Scratch, TestNode, check_refusal, json, mainstay, read_jsonl, succeed};

fn start(scratch: &Scratch, args: &[&str]) -> TestNode {
    let mut node = TestNode::new(scratch, 1, args);
    node.start();
    node
}

fn run(node: &TestNode, args: &[&str]) -> Output {
    mainstay(&[args, &["--endpoints", &node.client]].concat())
}

fn ok(node: &TestNode, args: &[&str]) -> String {
    succeed(&[args, &["--endpoints", &node.client]].concat())
}

fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(to_bytes).collect()
}

#[test]
fn import_reads_the_files_of_editors_and_spreadsheets() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let want = BTreeMap::from([("ä😀", "a,\"b\"\n\nc"), ("007", "")].map(|(k, v)| (k.to_owned(), v.to_owned())));
    let lines: String =
        want.iter().map(|(k, v)| format!("\u{feff}{}\r\n", serde_json::json!({"key": k, "value": v}))).collect();
    let csv = |text: &str| text.replace('$', "\"a,\"\"b\"\"\n\nc\"");
    let file = scratch.join("file").display().to_string();
    let check = |bytes: &[u8], flags: &[&str]| {
        std::fs::write(&file, bytes).unwrap();
        ok(&node, &[&["import", &file], flags].concat());
        assert_eq!(read_jsonl(&ok(&node, &["export"])), want, "{}", String::from_utf8_lossy(bytes));
        ok(&node, &["delete", "--all", "--yes"]);
    };
    check(lines.as_bytes(), &[]);
    let array: Vec<_> = want.iter().map(|(k, v)| serde_json::json!({"key": k, "value": v})).collect();
    check(&serde_json::to_vec_pretty(&array).unwrap(), &[]);
    check(csv("Key,Value,Ttl Ms\rä😀,$,3.6E+06\r007,,\r").as_bytes(), &[]);
    check(&utf16(&lines, u16::to_le_bytes), &[]);
    check(&zstd::encode_all(&utf16(&lines, u16::to_be_bytes)[..], 0).unwrap(), &[]);
    check(&utf16(&csv("\u{feff}key\tvalue\r\nä😀\t$\r\n007\t"), u16::to_le_bytes), &[]);
    for text in [
        "key,value\nä😀,$\nkey,value\n007,\n",
        "\u{feff}Report;;\r\n\r\n\"Value\";KEY;\r\n$;ä😀;\r\n;;\r\n;007;\r\n",
        "key, value, ttl_ms, delete\nä😀, $, 3600000\n007 , \nx, 1\nx, , , TRUE",
        "key,value,ttl_ms,delete,Remarks\nä😀,$,3600000.0,,first\n007,,,,\nx,1,,,\nx,,,true,gone",
    ] {
        check(csv(text).as_bytes(), &[]);
    }
    check(csv("id,\"x, y\",note\nä😀,1,$\n007,2,\n").as_bytes(), &["--key-column", "id", "--value-column", "note"]);
}

#[test]
fn import_names_what_it_cannot_read() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let file = scratch.join("file").display().to_string();
    for (bytes, says) in [
        (&b"\x1f\x8b\x08\0"[..], "not UTF-8; `import` reads JSON Lines, JSON arrays and CSV"),
        (b"[\n{\"key\":\"a\",\"value\":\"1\"}\n", "array is not closed"),
        (b"{\n\"a\":\"1\"\n}", "maps keys to values"),
        (b"null\n", "the line is null"),
        (b"{\"key\":\"a\",\"value\":null}", "\"value\" is null"),
        (b"\xff\xfe{\0\0\xd8", "not UTF-8"),
        (b"k\0e\0y\0,\0v\0a\0l\0u\0e\0\r\0\n\0a\0,\0b\0", "UTF-16 with a byte order mark"),
        (b"key,value\na\0,\0b\0", "line 2: the file is not UTF-8 text"),
        (b"key,value\na,\"1\n\0\0\"", "zero byte"),
        (b"\0{\0}\0\n", "UTF-16 with a byte order mark"),
        (b"id,name\n1,Ada\n", "--key-column"),
        (b"key,value,ttl\na,1,5\n", "unknown column \"ttl\""),
        (b"key,value,ttl\na,1,3600\n", "in milliseconds, so multiply seconds by 1,000"),
        (b"key,value,expireat\na,1,1800000000\n", "multiply seconds by 1,000,000"),
        (b"{\"key\":\"a\",\"value\":\"1\",\"ttl\":3600}", "in milliseconds"),
        (b"SQLite format 3\0\x10\0", "`import` reads JSON Lines, JSON arrays and CSV"),
        (b"key|value\na|\"dark\" mode\n", "sqlite3 -csv"),
        (b"key,value,value\na,1,2\n", "twice"),
        (b"key,value\na,K\xf6ln\n", "line 2: the file is not UTF-8"),
        (b"key,value\r\n\r\na,1,5\r\n", "line 3: the CSV row has more fields"),
        (b"Key,value\n,1\n", "line 2: the column \"Key\" is empty"),
        (b"{\"key\":\"a\",\"flags\":0,\"value\":\"MQ==\"}", "unknown field `flags`"),
        (b"key,value\na\n", "line 2: missing \"value\""),
        (b"key,value\na,\"1\nb,2\n", "line 2: a quote in this CSV row is not closed"),
        (b"key,value\na,\"1\nb,\"2\"\n", "line 2: text follows a closing quote"),
    ] {
        std::fs::write(&file, bytes).unwrap();
        check_refusal(&run(&node, &["import", &file]), says, 1, &[says]);
    }
    assert_eq!(ok(&node, &["export"]), "");
}

#[test]
fn import_refuses_a_line_with_two_readings_unless_it_is_literal() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let file = scratch.join("file").display().to_string();
    for (text, value, says) in [
        ("key|value\nb|1\na|\"dark\"\n", "dark", "line 3: CSV removes the quotes"),
        ("key\tvalue\na\tone\\ntwo\n", "one\\ntwo", "line 2: CSV keeps a backslash"),
        ("key,value,expiry_us\na,2,\nb,1,1800000000\n", "2", "line 3: \"expiry_us\" 1800000000 is before 1974"),
        ("key,value,pttl\na,4,3600\n", "4", "line 1: the CSV header has the unknown column \"pttl\""),
    ] {
        std::fs::write(&file, text).unwrap();
        check_refusal(&run(&node, &["import", &file]), text, 1, &[says, "--literal"]);
        assert_eq!(ok(&node, &["export"]), "");
        let out = run(&node, &["import", &file, "--literal"]);
        assert!(out.status.success() && String::from_utf8_lossy(&out.stderr).contains(says), "{text:?}: {out:?}");
        assert_eq!(ok(&node, &["get", "a"]), value);
        ok(&node, &["delete", "--all", "--yes"]);
    }
}

#[test]
fn the_summary_of_an_import_counts_the_records_that_have_no_key_of_their_own() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let file = scratch.join("file").display().to_string();
    std::fs::write(&file, "Report\nkey,value,expiry_us\na,1,\nb,1,1600000000000000\nc,1,\na,2,\n").unwrap();
    let said = ok(&node, &["import", &file]);
    for part in ["imported 3 records, 1 had expired", "1 record repeats the key", "ignored 1 line"] {
        assert!(said.contains(part), "{said}");
    }
    let again = json(&["import", &file, "--if-absent", "--endpoints", &node.client], &[0]);
    for (field, count) in [("records", 0), ("skipped", 3), ("expired", 1), ("repeated", 1), ("ignored_lines", 1)] {
        assert_eq!(again[field], count, "{field}: {again}");
    }
}

#[test]
fn a_dry_run_reads_the_whole_file_and_writes_nothing() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    ok(&node, &["put", "kept", "1"]);
    let file = scratch.join("file").display().to_string();
    let rows: String = (0..500).map(|n| format!("k{n},1,\n")).collect();
    let text = format!("key,value,delete\nkept,,true\n{rows}");
    std::fs::write(&file, &text).unwrap();
    assert!(ok(&node, &["import", &file, "--dry-run"]).starts_with("would import 501 records"));
    let offline = json(&["import", &file, "--dry-run", "--endpoints", "127.0.0.1:1"], &[0]);
    assert!(offline["records"] == 501 && offline["dry_run"] == true, "{offline}");
    std::fs::write(&file, text + "last,\\N,\n").unwrap();
    check_refusal(
        &run(&node, &["import", &file, "--dry-run"]),
        "the last line",
        1,
        &["line 503", "nothing was written"],
    );
    assert_eq!(ok(&node, &["scan", "--keys-only"]), "kept\n");
}

#[test]
fn a_schedule_that_never_comes_or_comes_too_often_gets_a_warning() {
    let scratch = Scratch::new();
    let file = scratch.join("node.toml");
    for (schedule, warns) in [("0 3 30 2 *", true), ("* * * * * *", true), ("0 3 * * *", false)] {
        let text = format!(
            "[node]\ndata = 'n'\n[archive]\nrepository = '{}'\n[backup]\nschedule = '{schedule}'",
            scratch.bucket()
        );
        std::fs::write(&file, text).unwrap();
        let out = mainstay(&["config", "check", file.to_str().unwrap()]);
        assert!(out.status.success(), "{out:?}");
        assert_eq!(String::from_utf8_lossy(&out.stderr).contains("warning: backup.schedule"), warns, "{out:?}");
    }
}

#[test]
fn a_wildcard_and_an_empty_token_file_get_a_hint() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let hint = |args: &[&str]| {
        let out = run(&node, args);
        assert!(out.status.success(), "{out:?}");
        String::from_utf8(out.stderr).unwrap()
    };
    ok(&node, &["put", "user/1", "Ada"]);
    assert!(hint(&["scan", "user/*"]).contains("`mainstay scan user/`"));
    assert!(hint(&["delete", "--prefix", "user/*", "--yes"]).contains("no wildcard"));
    ok(&node, &["put", "user/*", "everybody"]);
    assert_eq!([hint(&["scan", "user/*"]), hint(&["scan", "order/"])], ["", ""]);
    let file = scratch.join("token");
    std::fs::write(&file, "\n").unwrap();
    assert!(hint(&["scan", "--token-file", file.to_str().unwrap(), "--token-without-tls"]).contains("token is empty"));
}

#[test]
fn a_prefix_is_an_argument_or_a_flag() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let put = |key| json(&["put", key, "1", "--endpoints", &node.client], &[0])["lsn"].to_string();
    let first = put("first");
    put("user/1");
    let last = put("other");
    let forms: [&[&str]; 3] = [&["--prefix", "user/"], &["user/", "--prefix"], &["user/"]];
    for (command, forms) in [
        (&["scan"][..], &forms[..]),
        (&["export"], &forms[..]),
        (&["watch", "--from", &first, "--to", &last], &forms[..]),
        (&["history"], &forms[..2]),
        (&["undo", "--to", &first, "--dry-run", "-o", "json"], &forms[..2]),
    ] {
        for form in forms {
            let out = ok(&node, &[command, form].concat());
            assert!(out.lines().count() == 1 && out.contains("user/1"), "{command:?} {form:?}: {out}");
        }
    }
    check_refusal(&run(&node, &["delete", "--prefix", "--yes"]), "no prefix", 2, &["needs a value"]);
    let said = |args: &[&str]| String::from_utf8(run(&node, args).stderr).unwrap();
    assert!(said(&["delete", "user/", "--yes"]).contains("use --prefix \"user/\""));
    assert_eq!(ok(&node, &["scan", "--keys-only"]), "first\nother\nuser/1\n");
    ok(&node, &["delete", "user/", "--prefix", "--yes"]);
    assert_eq!(ok(&node, &["scan", "--keys-only"]), "first\nother\n");
    assert!(said(&["export", "user/", "--at", &first]).ends_with(&format!("as of LSN {first}\n")));
    let nothing = said(&["undo", "other", "--to", &last]);
    assert!(nothing.contains("nothing to undo") && nothing.contains("mainstay history \"other\""), "{nothing}");
}

#[test]
fn a_history_without_a_start_has_the_changes_whose_time_is_forgotten() {
    let scratch = Scratch::new();
    let mut node = start(&scratch, &[]);
    ok(&node, &["put", "old", "kept"]);
    // A merge that rewrites the key's table forgets the times before the history.
    for value in ["1", "2"] {
        ok(&node, &["put", "newer", value]);
        ok(&node, &["put", "other", value]);
        ok(&node, &["cluster", "drop-history", "--yes"]);
        node.restart_with_merged_tables(1 << 20);
    }
    for since in [&[][..], &["--since", "36500d"]] {
        let listed = ok(&node, &[&["history", "old", "-o", "json"], since].concat());
        assert!(listed.contains("kept") && !listed.contains("commit_time"), "{since:?}: {listed}");
    }
}

#[test]
fn backup_commands_use_the_repository_of_the_running_cluster() {
    let scratch = Scratch::new();
    let mut node = start(&scratch, &["--repository", &scratch.bucket()]);
    ok(&node, &["put", "a", "1", "--ack", "archived", "--timeout", "60s"]);
    let created = json(&["backup", "create", "--endpoints", &node.client], &[0]);
    let base = created["base"].as_str().unwrap();
    ok(&node, &["backup", "pin", base]);
    assert!(ok(&node, &["backup", "list"]).contains("pinned"));
    ok(&node, &["backup", "unpin", base]);
    assert!(ok(&node, &["backup", "prune", "--keep", "7d", "--dry-run"]).contains(base));
    node.kill();
    check_refusal(&run(&node, &["backup", "list"]), "no node", 8, &["--repository"]);
}

/// Rewrites a file as another editor would save it.
fn save_as(path: &Path, form: &str) {
    let text = std::fs::read_to_string(path).unwrap();
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let bytes = match form {
        "BOM and CRLF" => windows.into_bytes(),
        "UTF-16" => utf16(&windows, u16::to_le_bytes),
        "big-endian UTF-16" => utf16(&windows, u16::to_be_bytes),
        _ => utf16(&text, u16::to_be_bytes),
    };
    std::fs::write(path, bytes).unwrap();
}

#[test]
fn secrets_and_settings_work_in_the_encodings_of_windows_and_in_the_home_directory() {
    for form in ["BOM and CRLF", "UTF-16", "big-endian UTF-16 without a BOM"] {
        let home = Scratch::new();
        let plain = Scratch::new();
        let run = |args: &str, stdin: Stdio| {
            let mut command = Command::new(BINARY);
            let out = command.args(args.split(' ')).env("HOME", home.path()).stdin(stdin).output().unwrap();
            assert!(out.status.success(), "{form}: {args}: {out:?}");
        };
        run("cert create-ca --dir ~/", Stdio::null());
        std::fs::copy(home.join("ca.crt"), plain.join("ca.crt")).unwrap();
        ["ca.crt", "ca.key"].iter().for_each(|name| save_as(&home.join(name), form));
        run("cert create-node node --dir=~/", Stdio::null());
        run("cert create-client admin --admin --days 2w --dir ~/", Stdio::null());
        run("backup create-key ~/backup.key", Stdio::null());
        let settings =
            "tls.cert = '~/node.crt'\naccess.admin_token_file = '~/token'\narchive.key_file = '~/backup.key'\n";
        for (name, text) in [("node.toml", settings), ("token", &"x".repeat(40)), ("password", "sésame 😀 \n")] {
            std::fs::write(home.join(name), text).unwrap();
        }
        for name in ["node.toml", "node.crt", "node.key", "admin.crt", "admin.key", "backup.key", "token", "password"] {
            // Only keys, certificates and tokens need no mark.
            let is_text = ["node.toml", "password"].contains(&name);
            save_as(&home.join(name), if is_text { form.trim_end_matches(" without a BOM") } else { form });
        }
        let mut node = TestNode::new(&home, 1, &["--config", "~/node.toml", "--repository", &home.bucket()]);
        node.env.push(("HOME".into(), home.path().display().to_string()));
        node.start();
        let at = format!("--endpoints {} --timeout 1m", node.client);
        run(&format!("user create shop --role read-write --tls-cert ~/admin.crt {at}"), Stdio::null());
        let password = std::fs::File::open(home.join("password")).unwrap();
        run(&format!("user password shop --tls-ca ~/ca.crt --token-file ~/token {at}"), password.into());
        run(&format!("put a 1 --ack archived --tls-cert ~/admin.crt {at}"), Stdio::null());
        run(&format!("backup list --repository {} --key-file ~/backup.key", home.bucket()), Stdio::null());
        let login = format!("authorization: Basic {}", BASE64_STANDARD.encode("shop:sésame 😀 "));
        let read = secure(&node.http, plain.path(), None, "GET /v1/kv/a", &[&login], "");
        assert_eq!(read, (200, "1".to_owned()), "{form}");
    }
}

#[test]
fn settings_passwords_and_invitations_in_other_encodings_are_refused() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let file = scratch.join("file").display().to_string();
    for bytes in [utf16("# sesame\n", u16::to_le_bytes), b"# s\xe9same\n".to_vec()] {
        std::fs::write(&file, bytes).unwrap();
        check_refusal(&run(&node, &["config", "check", &file]), "settings", 2, &["not UTF-8", "the settings"]);
        check_refusal(
            &run(&node, &["link", "join", &file, "--name", "us"]),
            "a link",
            1,
            &["not UTF-8", "the invitation"],
        );
        let mut password = Command::new(BINARY);
        password
            .args(["user", "password", "ada", "--endpoints", &node.client])
            .stdin(std::fs::File::open(&file).unwrap());
        check_refusal(&password.output().unwrap(), "a password", 1, &["not UTF-8", "the password"]);
    }
}

#[test]
fn a_directory_that_an_earlier_release_has_named_with_a_tilde_stays_in_use() {
    let scratch = Scratch::new();
    std::fs::create_dir_all(scratch.join("~/old")).unwrap();
    for (data, expected) in [("~/old", "~/old"), ("~/new", "/someone/new")] {
        let mut print = Command::new(BINARY);
        print.args(["config", "print", "--data", data]).current_dir(scratch.path()).env("HOME", "/someone");
        let printed = String::from_utf8(print.output().unwrap().stdout).unwrap();
        assert!(printed.contains(&format!("data = \"{expected}\"")), "{printed}");
    }
}

#[test]
fn a_number_with_two_readings_is_refused() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    for (command, advice) in [
        ("put k v --timeout 1,500m", "write 1500m"),
        ("put k v --ttl 1,800s", "write 1800s"),
        ("put k v --ttl PT1,800S", "write PT1800S"),
        ("get k --at 1,500m", "write 1500m"),
        ("history k --since +15m", "write -15m"),
        ("config print --set recovery.rto=1,500h --repository file:///backups", "write 1500h"),
        ("config print --archive-interval-ms 1,500s", "write 1500s"),
        ("backup prune --keep 6m --repository file:///backups", "6 months"),
    ] {
        check_refusal(&run(&node, &command.split(' ').collect::<Vec<_>>()), command, 2, &[advice]);
    }
    let batch = r#"{"operations":[{"op":"put","key":"k","value":"v","ttl":"1,800s"}]}"#;
    for (method, path, body, advice) in [
        ("GET", "/v1/events?since=%2B15m", "", "write -15m"),
        ("GET", "/v1/events?since=+15m", "", "write -15m"),
        ("PUT", "/v1/kv/k?ttl=1,800s", "v", "write 1800s"),
        ("POST", "/v1/batch", batch, "write 1800s"),
    ] {
        let (code, text) = request(&node.http, method, path, &["content-type: application/json"], body);
        assert!(code == 400 && text.contains(advice), "{path}: {code} {text}");
    }
    assert_eq!(get(&node, "/v1/kv/k").0, 404);
}
