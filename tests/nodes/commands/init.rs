//! `mainstay init`: its files, its printed steps, and a cluster that runs from them.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use mainstay_drill::process::{NodeProcess, Signal};

use crate::support::stores::no_cloud;
use crate::support::{BINARY, PATIENCE, Scratch, check_refusal, until};

const GUIDE: &str =
    "prod db1.example.com db2.example.com db3.example.com --repository s3://my-bucket/prod --rpo 1m --rto 15m";

/// Returns a shell that runs a script in a directory, with the binary under test.
fn shell(program: &str, dir: &Path, script: &str) -> Command {
    let bin = Path::new(BINARY).parent().unwrap();
    let mut command = Command::new(program);
    command.args(["-euc", script]).current_dir(dir).envs(no_cloud()).stdin(Stdio::null());
    command.env("PATH", format!("{}:{}", bin.display(), std::env::var("PATH").unwrap()));
    command
}

fn run(dir: &Path, script: &str) -> Output {
    shell("sh", dir, script).output().unwrap()
}

fn stdout(out: Output) -> String {
    let [errors, printed] = [&out.stderr, &out.stdout].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(out.status.success(), "a command ended with {}:\n{errors}{printed}", out.status);
    String::from_utf8(out.stdout).unwrap()
}

fn read(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(path).unwrap()
}

fn names(dir: &Path) -> Vec<String> {
    let names = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns the printed commands that start with a text.
fn printed<'a>(steps: &'a str, start: &str) -> Vec<&'a str> {
    steps.lines().filter_map(|line| line.strip_prefix("     ")).filter(|line| line.starts_with(start)).collect()
}

/// Returns a host on this machine whose three ports are free.
fn local_host() -> String {
    loop {
        let ports = mainstay_drill::ports::unused(3).unwrap();
        if ports[2] == ports[0] + 2 {
            return format!("localhost:{}", ports[0]);
        }
    }
}

/// Starts the nodes with the printed commands.
fn start(scratch: &Scratch, steps: &str) -> Vec<NodeProcess> {
    let source = printed(steps, ". ")[0];
    let start = |command: &str| {
        let script = format!("{source}; exec {}", command.split(" 2>>").next().unwrap());
        let mut node = NodeProcess::spawn(&mut shell("sh", scratch.path(), &script), &scratch.join("log")).unwrap();
        node.blocking_ready(PATIENCE).unwrap_or_else(|e| panic!("{e}: {}", read(scratch.join("log"))));
        node
    };
    printed(steps, "mainstay server").into_iter().map(start).collect()
}

#[test]
fn each_node_gets_its_own_files_and_no_key_of_an_administrator() {
    let scratch = Scratch::new();
    let out = run(scratch.path(), &format!("umask 0; AWS_SECRET_ACCESS_KEY=hunter2 mainstay init {GUIDE}"));
    assert_eq!(String::from_utf8_lossy(&out.stderr), "");
    let steps = stdout(out);
    let prod = scratch.join("prod");
    assert_eq!(names(scratch.path()), ["prod"]);
    assert_eq!(names(&prod), ["admin.sh", "backup.key", "certs", "environment", "node1", "node2", "node3"]);
    let of_node = ["backup.key", "ca.crt", "environment", "mainstay.toml", "node2.crt", "node2.key"];
    assert_eq!(names(&prod.join("node2")), of_node);
    assert_eq!(read(prod.join("node2/backup.key")), read(prod.join("backup.key")));
    let secrets =
        ["backup.key", "environment", "certs/ca.key", "certs/admin.key", "node2/backup.key", "node2/node2.key"];
    for private in ["", "certs", "node2"].into_iter().chain(secrets) {
        assert_eq!(prod.join(private).metadata().unwrap().permissions().mode() & 0o077, 0, "{private}");
    }
    assert_eq!(run(&prod, "grep -r hunter2 .").status.code(), Some(1));
    assert_eq!(read(prod.join("node1/mainstay.toml")), include_str!("../../../deploy/mainstay.toml"));

    // The guide shows the same commands.
    let guide = read(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/production.md"));
    assert!(guide.replace("\\\n    ", "").contains(GUIDE));
    assert_eq!(printed(&steps, "sudo install -D -g mainstay ").len(), 1, "{steps}");
    for command in [printed(&steps, "sudo "), printed(&steps, "scp -r prod/node1 "), printed(&steps, ". ")].concat() {
        assert!(guide.contains(command), "the guide lacks {command}");
    }
}

#[test]
fn an_installed_folder_has_the_credentials_and_the_renewed_certificate() {
    let scratch = Scratch::new();
    stdout(run(scratch.path(), &format!("mainstay init {GUIDE}")));
    let old = read(scratch.join("prod/node2/node2.crt"));
    let script = "
        sed \"s/^#\\(AWS_SECRET_ACCESS_KEY=\\).*/\\1'a\\&b'/\" prod/environment >edited; mv edited prod/environment
        mainstay cert renew node2 --dir prod/certs --days 9
        mkdir etc; install -m 640 prod/node2/* etc; mv prod moved";
    stdout(run(scratch.path(), script));
    assert!(read(scratch.join("etc/environment")).contains("\nAWS_SECRET_ACCESS_KEY='a&b'\n"));
    assert_ne!(read(scratch.join("etc/node2.crt")), old);

    let etc = scratch.join("etc").display().to_string();
    let config = stdout(run(Path::new("/"), &format!("mainstay config print --config {etc}/mainstay.toml")));
    for file in ["node2.crt", "node2.key", "ca.crt", "backup.key"] {
        assert!(config.contains(&format!("\"{etc}/{file}\"")), "{file}: {config}");
    }
    let script = ". moved/admin.sh; cd /; test -f \"$MAINSTAY_TLS_CERT\"; printenv AWS_SECRET_ACCESS_KEY";
    assert_eq!(stdout(shell("bash", scratch.path(), script).output().unwrap()), "a&b\n");
    let script = ". moved/admin.sh; printenv MAINSTAY_HTTP_ENDPOINTS";
    let endpoints = stdout(shell("bash", scratch.path(), script).output().unwrap());
    assert_eq!(endpoints, "db1.example.com:7402,db2.example.com:7402,db3.example.com:7402\n");
}

#[tokio::test]
async fn the_printed_steps_start_a_cluster_with_a_witness_zones_and_a_copy() {
    let scratch = Scratch::new();
    let [a, b, c] = [(); 3].map(|()| local_host());
    let copy = scratch.bucket();
    let flags = format!("--witness {c} --zone a={a} --zone b={b} --zone c={c} --copy-to {copy} --rpo 1m --rto 15m");
    let steps = stdout(run(scratch.path(), &format!(r#"mainstay init "it's \"my\" \$1 #%41" {a} {b} {c} {flags}"#)));
    assert!(!steps.contains("sudo") && !steps.contains("credentials of the bucket"), "{steps}");
    let nodes = start(&scratch, &steps);
    assert_eq!(nodes.len(), 3);

    let admin = |script: &str| run(scratch.path(), &format!("{}; cd /; {script}", printed(&steps, ". ")[0]));
    let status =
        until("a healthy cluster", async || admin("mainstay status -o json"), |out| out.status.success()).await;
    let status: serde_json::Value = serde_json::from_slice(&status.stdout).unwrap();
    assert_eq!(status["zone_sentences"][0], "Survives the loss of any one zone now (a, b, c).", "{status}");
    assert_eq!(status["nodes"][2]["role"], "witness", "{status}");
    until("a write", async || admin("mainstay put k paid --ack archived"), |out| out.status.success()).await;
    for flag in [String::new(), format!("--repository {copy}")] {
        let restore = format!("mainstay restore --to-latest --prefix k {flag}");
        let has_key = |out: &Output| String::from_utf8_lossy(&out.stdout).contains("paid");
        until("the key in the repository", async || admin(&restore), has_key).await;
        check_refusal(&admin(&format!("unset MAINSTAY_KEY_FILE; {restore}")), "no key", 1, &["encrypted"]);
    }
    assert!(!admin("unset MAINSTAY_TLS_CERT; mainstay get k --timeout 1s").status.success());
}

#[tokio::test]
async fn a_single_node_runs_from_its_folder() {
    let scratch = Scratch::new();
    let steps = stdout(run(scratch.path(), &format!("mainstay init one {}", local_host())));
    let _node = start(&scratch, &steps);
    let put = async || run(scratch.path(), ". one/admin.sh; mainstay put k 1 --ack archived");
    until("an archived write", put, |out| out.status.success()).await;
}

#[test]
fn weak_points_are_named() {
    let scratch = Scratch::new();
    let warnings = |flags: &str| {
        let printed = stdout(run(scratch.path(), &format!("mainstay init p a b c {flags} -o json; rm -r p")));
        serde_json::from_str::<serde_json::Value>(&printed).unwrap()["warnings"].to_string()
    };
    assert_eq!(warnings("--repository s3://b/p --copy-to s3://b/p2 --rpo 40s"), "[]");
    assert!(warnings("--repository s3://b/p --rpo 10s").contains("cannot prove an RPO below 40s"));
    assert!(warnings("--repository s3://b/p --zone x=a --zone y=b,c").contains("zone y has a majority"));
    assert!(warnings("--repository file:///mnt/b").contains("ReadWritePaths"));

    let zones = "--zone x=a,b --zone y=c,d --zone z=e --witness e";
    let out = run(scratch.path(), &format!("mainstay init p a b c d e --repository gs://b/p --rpo 5s {zones}"));
    assert!(String::from_utf8_lossy(&out.stderr).starts_with("warning: `mainstay report`"), "{out:?}");
    assert_eq!(printed(&stdout(out), "mainstay cluster mode sync --min-in-sync 2").len(), 1);
    assert!(read(scratch.join("p/node4/mainstay.toml")).contains("degrade_after"));
}

#[test]
fn bad_arguments_are_refused_before_a_file_is_written() {
    let scratch = Scratch::new();
    let hosts = [
        ("p a b A", "same port"),
        ("p localhost:7410 127.0.0.1:7412 localhost:7420", "same port"),
        ("p a:7410 a:7420 b", "fail together with a"),
        ("p a b localhost", "cannot reach node 3"),
        ("p a b 0.0.0.0", "node 3 is invalid"),
        ("p a b c:80", "1024"),
        ("p a b s3://me:hunter2@b/p", "not a URL"),
        ("p a b", "--witness"),
        ("a b c", "a, is the folder"),
        ("localhost:7410 localhost:7420", "name the folder first"),
        ("p a b c d e f g h i j k", "at most 9"),
        ("p a --witness a", "stores no data"),
        ("p a b c --witness d", "choose among a, b, c"),
        ("p localhost:7410 localhost:7420 localhost:7430 --witness localhost", "choose among localhost:7410"),
        ("p a b c --zone x", "ZONE=HOST"),
        ("p a b c --zone x=d", "not one of the hosts"),
        ("p a b c --zone x=a,b", "c has no zone"),
        ("p a b c --zone x=a,b --zone y=b,c", "b twice"),
        ("p a b c --zone 'x y=a,b,c'", "eu-west-1b"),
        ("p a b c --rpo soon", "--rpo"),
        ("p a b c --rpo 1s", "--rpo"),
        ("p a b c --rto 0s", "--rto"),
        ("p a b c --copy-to s3://b/p/", "same place"),
        ("p a b c --copy-to 's3://b?region=x'", "inside the other"),
        ("p a b c --copy-to ''", "--copy-to names no repository"),
    ];
    let repositories = [
        ("", "--repository"),
        ("--repository ''", "names no repository"),
        ("--repository backups", "file:///"),
        ("--repository file://backups/prod", "absolute"),
        ("--repository file:backups", "absolute"),
        ("--repository ftp://b/p", "unknown scheme"),
        ("--repository s3://me:hunter2@b/p", "credentials"),
        ("--repository 's3://b/p?endpoint=https://me:hunter2@host'", "credentials"),
    ];
    let hosts = hosts.map(|(args, says)| (format!("{args} --repository s3://b/p"), says));
    let repositories = repositories.map(|(flag, says)| (format!("p a b c {flag}"), says));
    for (args, says) in hosts.into_iter().chain(repositories) {
        let out = run(scratch.path(), &format!("mainstay init {args}"));
        check_refusal(&out, &args, 2, &[says]);
        assert!(!String::from_utf8_lossy(&out.stderr).contains("hunter2"), "{out:?}");
        assert_eq!(names(scratch.path()), [""; 0], "{args}");
    }
}

#[test]
fn nothing_is_overwritten_or_left_half_written() {
    let scratch = Scratch::new();
    stdout(run(scratch.path(), "mainstay init p localhost; touch file; ln -s nowhere link"));
    let key = read(scratch.join("p/backup.key"));
    for folder in ["p", "p/", "file", "link", "."] {
        check_refusal(
            &run(scratch.path(), &format!("mainstay init {folder} localhost")),
            folder,
            1,
            &["exists already"],
        );
    }
    check_refusal(&run(scratch.path(), "mainstay init no/p localhost"), "no parent", 1, &["create that directory"]);
    // With this limit, the first write to a file fails.
    let full = run(scratch.path(), "trap '' XFSZ; ulimit -f 0; mainstay init q localhost");
    check_refusal(&full, "no space", 1, &["cannot create q"]);
    assert_eq!(names(scratch.path()), ["file", "link", "p"]);
    assert_eq!(read(scratch.join("p/backup.key")), key);
}

#[tokio::test]
async fn a_cluster_from_init_returns_by_the_runbook_with_its_data_its_users_and_its_mode() {
    let scratch = Scratch::new();
    let hosts = [(); 3].map(|()| local_host()).join(" ");
    let steps = stdout(run(scratch.path(), &format!("mainstay init prod {hosts} --rpo 1m --rto 15m")));
    let admin = |script: &str| run(scratch.path(), &format!(". prod/admin.sh; {script}"));
    let healthy = async || {
        let out = until("a healthy cluster", async || admin("mainstay status -o json"), |out| out.status.success());
        serde_json::from_slice::<serde_json::Value>(&out.await.stdout).unwrap()
    };
    let nodes = start(&scratch, &steps);
    healthy().await;
    stdout(admin("mainstay cluster mode sync --min-in-sync 2"));
    stdout(admin("mainstay user create shop --role read-write; mainstay user token shop >token"));
    stdout(admin("mainstay put in-base 1; mainstay backup create; mainstay put in-log 2 --ack archived"));
    let old_mode = async || admin("rm -rf trial; mainstay restore --to-latest --data trial -o json");
    let has_mode = |out: &Output| String::from_utf8_lossy(&out.stdout).contains("sync --min-in-sync 2");
    until("the mode in the repository", old_mode, has_mode).await;
    // If the primary died first, the others could still begin an epoch, and the restore would miss its first record.
    for node in &nodes {
        node.signal(Signal::KILL).unwrap();
    }
    for mut node in nodes {
        node.exited(PATIENCE).await.unwrap();
    }
    std::fs::remove_dir_all(scratch.join("prod/data")).unwrap();
    let without_key = run(scratch.path(), "mainstay backup list --repository file://$PWD/prod/repository");
    check_refusal(&without_key, "no key", 1, &["encrypted"]);

    let runbook = read(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/runbooks/all-nodes-lost.md"));
    let restore = runbook.lines().find(|line| line.trim().starts_with("mainstay restore")).unwrap();
    stdout(run(scratch.path(), &restore.replace("/etc/mainstay", "prod/node2")));
    let _nodes = start(&scratch, &steps);
    stdout(admin("mainstay user confirm --timeout 5m --yes"));
    let status = healthy().await;
    assert_eq!((&status["mode"], &status["min_in_sync"]), (&"sync".into(), &2.into()), "{status}");
    let as_user = "unset MAINSTAY_TLS_CERT; mainstay get $key --tls-ca prod/certs/ca.crt --token-file token";
    assert_eq!(stdout(admin(&format!("for key in in-base in-log; do {as_user}; done"))), "12");
    assert!(!read(scratch.join("log")).contains("archives nothing"));
}
