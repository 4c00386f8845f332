//! Users without TLS, TLS without users, passwords, and the roles of callers without a user.

use base64::prelude::{BASE64_STANDARD, Engine};
use mainstay_client::{Client, Tls};
use mainstay_proto::etcd::AuthenticateRequest;
use mainstay_proto::etcd::auth_client::AuthClient;
use mainstay_proto::etcd::kv_client::KvClient;

use crate::etcd::{channel, enable, prefix};
use crate::support::web::request;
use crate::support::{Cluster, Scratch, TestNode, check_refusal, mainstay, succeed, tls, until};

pub(crate) const ADMIN: &str = "0123456789abcdef0123456789abcdef";

pub(crate) fn with_users(scratch: &Scratch, n: u64) -> Cluster {
    let file = scratch.join("admin.token");
    std::fs::write(&file, format!("{ADMIN}\n")).unwrap();
    let file = format!("access.admin_token_file={}", file.display());
    let args = ["--set", "access.users=true", "--set", &file, "--repository", &scratch.bucket()];
    let mut cluster = Cluster::new(scratch, n, "quorum", &args);
    cluster.nodes.iter_mut().for_each(enable);
    cluster.nodes.iter_mut().for_each(TestNode::start);
    cluster
}

pub(crate) fn client(cluster: &Cluster, token: &str) -> Client {
    Client::builder().endpoints(cluster.endpoints()).token(token).token_without_tls().connect().unwrap()
}

fn put(node: &TestNode, login: &str, key: &str) -> u16 {
    let header = format!("authorization: Basic {}", BASE64_STANDARD.encode(login));
    request(&node.http, "PUT", &format!("/v1/kv/{key}"), &[&header], "v").0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_checks_tokens_and_passwords_without_tls() {
    let scratch = Scratch::new();
    let cluster = with_users(&scratch, 3);
    let admin = client(&cluster, ADMIN);
    admin.create_user("app", "read-write", &[b"app/".to_vec()], false).await.unwrap();
    admin.set_password("app", "open sesame").await.unwrap();
    assert_eq!(cluster.client().put("app/1", "v").await.unwrap_err().code(), "UNAUTHENTICATED");
    let log_in = async |node, password: &str| {
        let login = AuthenticateRequest { name: "app".into(), password: password.into() };
        AuthClient::new(channel(node)).authenticate(login).await.map(|answer| answer.into_inner().token)
    };
    for node in &cluster.nodes {
        let token = until("the password", || log_in(node, "open sesame"), Result::is_ok).await.unwrap();
        assert!(log_in(node, "guess").await.unwrap_err().message().contains("invalid user ID or password"));
        // A replica forwards these with its own token, which must not count for them.
        assert_eq!([put(node, "app:open sesame", "app/1"), put(node, "app:open sesame", "other")], [204, 403]);
        assert_eq!([put(node, "app:guess", "app/1"), request(&node.http, "PUT", "/v1/kv/app/1", &[], "").0], [401; 2]);
        let mut range = tonic::Request::new(prefix("app/"));
        range.metadata_mut().insert("token", token.parse().unwrap());
        assert_eq!(KvClient::new(channel(&cluster.nodes[0])).range(range).await.unwrap().get_ref().count, 1);
        // The console asks the other nodes.
        let view =
            async || request(&node.http, "GET", "/v1/events", &[&format!("authorization: Bearer {ADMIN}")], "").1;
        until("answers of all nodes", view, |text| text.contains(r#""missing":[]"#)).await;
    }
    let old = log_in(&cluster.nodes[0], "open sesame").await.unwrap();
    admin.set_password("app", "another one").await.unwrap();
    assert_eq!(client(&cluster, &old).get("app/1").await.unwrap_err().code(), "UNAUTHENTICATED");
    for node in &cluster.nodes {
        until("the new password", async || put(node, "app:another one", "app/1"), |code| *code == 204).await;
        assert_eq!(put(node, "app:open sesame", "app/1"), 401);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_administrator_s_token_confirms_users_after_a_restore() {
    let scratch = Scratch::new();
    let mut cluster = with_users(&scratch, 1);
    let endpoints = cluster.endpoint_list();
    let file = scratch.join("admin.token").display().to_string();
    let login = ["--endpoints", &endpoints, "--token-file", &file];
    check_refusal(&mainstay(&[&["status"], &login[..]].concat()), "a plain token", 2, &["--token-without-tls"]);
    let run = |args: &[&str]| succeed(&[args, &login[..], &["--token-without-tls"]].concat());
    run(&["user", "create", "app", "--role", "read-write"]);
    let mut set = std::process::Command::new(crate::support::BINARY);
    set.args(["user", "password", "app", "--token-without-tls"]).args(login);
    for (password, is_weak) in
        [("a", true), ("abababababababab", true), ("open, sesame! 17", false), ("open sesame", true)]
    {
        std::fs::write(scratch.join("password"), format!("{password}\n")).unwrap();
        let out = set.stdin(std::fs::File::open(scratch.join("password")).unwrap()).output().unwrap();
        assert!(out.status.success(), "{out:?}");
        assert_eq!(String::from_utf8_lossy(&out.stderr).contains("easy to guess"), is_weak, "{password}: {out:?}");
    }
    run(&["backup", "create"]);
    cluster.node(1).kill();
    cluster.node(1).data = scratch.join("restored");
    succeed(&[
        "restore",
        "--to-latest",
        "--repository",
        &scratch.bucket(),
        "--data",
        scratch.join("restored").to_str().unwrap(),
    ]);
    cluster.node(1).start();
    run(&["put", "first", "v"]);
    assert_eq!(put(&cluster.nodes[0], "app:open sesame", "k"), 401);
    for (password, message) in [("open sesame", "mainstay user confirm"), ("guess", "invalid user ID or password")] {
        let login = AuthenticateRequest { name: "app".into(), password: password.into() };
        let refusal = AuthClient::new(channel(&cluster.nodes[0])).authenticate(login).await.unwrap_err();
        assert!(refusal.message().contains(message), "{refusal}");
    }
    let status = || crate::support::json(&[&["status", "--token-without-tls"], &login[..]].concat(), &[0, 3]);
    let is_reported = |s: &serde_json::Value| s["findings"].to_string().contains("users_suspended");
    assert_eq!(until("the warning", async || status(), is_reported).await["verdict"], "warning");
    run(&["user", "confirm", "--yes"]);
    assert!(!is_reported(&status()));
    assert_eq!(put(&cluster.nodes[0], "app:open sesame", "k"), 204);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_without_a_user_get_the_role_of_the_settings() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::with_tls(&scratch, 1);
    succeed(&["cert", "create-client", "nobody", "--dir", scratch.join("certs").to_str().unwrap()]);
    let plain = cluster.node(1).args.clone();
    let endpoints = cluster.endpoints();
    let connect = |tls| Client::builder().endpoints(endpoints.clone()).tls(tls);
    let only_ca = || connect(Tls::from_ca_file(scratch.join("certs/ca.crt")).unwrap());
    for (settings, of_certificate, of_anonymous) in [
        (&["access.users=false"][..], None, None),
        (&["access.certificate_role=read-write"], None, Some("UNAUTHENTICATED")),
        (&["access.anonymous_role=read-only"], Some("UNAUTHENTICATED"), Some("PERMISSION_DENIED")),
    ] {
        cluster.node(1).kill();
        cluster.node(1).args = plain.iter().cloned().chain(settings.iter().map(|s| format!("--set={s}"))).collect();
        cluster.start();
        let certificate = connect(tls(&scratch.join("certs/nobody.crt")));
        for (builder, refusal) in [(certificate, of_certificate), (only_ca(), of_anonymous)] {
            let written = builder.connect().unwrap().put("k", "v").await;
            assert_eq!(written.as_ref().err().map(|e| e.code()), refusal, "{settings:?}");
        }
        cluster.client().create_user("reader", "read-only", &[], false).await.unwrap();
        let admin = scratch.join("certs/admin.crt");
        let delete = ["user", "delete", "reader", "--tls-cert", admin.to_str().unwrap(), "--force"];
        let gains_rights = settings[0].contains("certificate_role");
        if gains_rights {
            check_refusal(&cluster.node(1).run(&delete[..5]), "a delete", 1, &["would gain rights", "--force"]);
        }
        let deleted = cluster.node(1).run(&delete[..5 + usize::from(gains_rights)]);
        assert!(deleted.status.success(), "{deleted:?}");
    }
    assert!(only_ca().connect().unwrap().get("k").await.unwrap().is_some());
    assert_eq!(only_ca().token("wrong").connect().unwrap().get("k").await.unwrap_err().code(), "UNAUTHENTICATED");
}

#[test]
fn settings_that_would_protect_nothing_or_lock_everybody_out_are_refused() {
    for (setting, advice) in [
        ("access.users=true", "access.admin_token_file"),
        ("access.anonymous_role=read-only", "access.users=true"),
        ("access.certificate_role=monitor", "tls.cert"),
        ("access.anonymous_role=root", "read-write"),
    ] {
        check_refusal(&mainstay(&["config", "print", "--set", setting]), setting, 2, &[advice]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_to_a_cluster_without_users_needs_the_consent_of_the_protected_one() {
    let scratch = Scratch::new();
    let other = Scratch::new();
    let guarded = with_users(&scratch, 1);
    let mut open = Cluster::new(&other, 1, "quorum", &[]);
    open.start();
    let token = scratch.join("admin.token").display().to_string();
    let login = ["--token-file", &token, "--token-without-tls"];
    let as_admin = |args: &[&str]| guarded.nodes[0].run(&[args, &login].concat());
    let invitation = other.join("invitation").display().to_string();
    std::fs::write(&invitation, open.nodes[0].run(&["link", "invite", "--name", "us", "--insecure"]).stdout).unwrap();
    let join = ["link", "join", &invitation, "--name", "eu"];
    check_refusal(&as_admin(&join), "joining an open cluster", 1, &["does not check users", "link join --insecure"]);

    assert!(as_admin(&[&join[..], &["--insecure"]].concat()).status.success());
    let says = |out: &std::process::Output, text: &str| String::from_utf8_lossy(&out.stdout).contains(text);
    until(
        "an accepted link",
        async || as_admin(&["link", "list"]),
        |out| out.status.success() && says(out, "warning: link us: that"),
    )
    .await;
    assert!(says(&open.nodes[0].run(&["link", "list"]), "this cluster does not check users"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_warns_if_a_linked_cluster_stops_checking_users() {
    let dirs = [Scratch::new(), Scratch::new()];
    let [eu, mut us] = dirs.each_ref().map(|dir| with_users(dir, 1));
    let invitation = client(&eu, ADMIN).invite_link("eu", &[]).await.unwrap();
    client(&us, ADMIN).join_link(invitation, "us", &[], false).await.unwrap();
    let token = dirs[0].join("admin.token").display().to_string();
    let status = ["status", "--endpoints", &eu.endpoint_list(), "--token-file", &token, "--token-without-tls"];
    let findings = async || crate::support::json(&status, &[0, 3])["findings"].to_string();
    for (setting, warns) in [("--set=access.users=false", true), ("--set=access.users=true", false)] {
        us.node(1).kill();
        us.node(1).args.push(setting.to_owned());
        us.node(1).start();
        until(setting, findings, |findings| findings.contains("link_unprotected") == warns).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_witness_does_not_deny_the_rights_of_a_certificate_and_other_roles_are_reported() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::with_tls(&scratch, 3);
    cluster.node(2).args.push("--set=access.anonymous_role=monitor".to_owned());
    cluster.node(3).args.push("--part=witness".to_owned());
    cluster.start();
    let certificate = |name: &str| scratch.join(&format!("certs/{name}.crt")).display().to_string();
    succeed(&["cert", "create-client", "app", "--dir", scratch.join("certs").to_str().unwrap()]);
    let witness = &cluster.nodes[2].client;
    let read = mainstay(&["get", "k", "--stale", "--endpoints", witness, "--tls-cert", &certificate("app")]);
    let said = String::from_utf8_lossy(&read.stderr);
    assert!(said.contains("it is a witness"), "{said}");

    let status = mainstay(&["status", "--endpoints", &cluster.endpoint_list(), "--tls-cert", &certificate("admin")]);
    let said = String::from_utf8_lossy(&status.stdout);
    assert!(said.contains("node 1 has none, node 2 has access.anonymous_role=monitor"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_witness_says_why_it_cannot_check_a_password() {
    let scratch = Scratch::new();
    let mut cluster = with_users(&scratch, 2);
    let settings: Vec<_> = cluster.nodes[0].args.iter().filter(|arg| arg.starts_with("access.")).cloned().collect();
    let witness = cluster.newcomer(&scratch, 3, "witness");
    witness.args.extend(settings.iter().map(|setting| format!("--set={setting}")));
    witness.start();
    let header = format!("authorization: Basic {}", BASE64_STANDARD.encode("app:open sesame"));
    let (code, text) = request(&witness.http, "GET", "/v1/kv/k", &[&header], "");
    assert!(code == 503 && text.contains("it is a witness"), "{code} {text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_a_node_that_checks_no_users() {
    let scratch = Scratch::new();
    let mut cluster = with_users(&scratch, 3);
    client(&cluster, ADMIN).put("k", "v").await.unwrap();
    cluster.node(2).kill();
    cluster.node(2).args.iter_mut().for_each(|arg| *arg = arg.replace("access.users=true", "access.users=false"));
    cluster.node(2).start();
    let endpoints = cluster.endpoint_list();
    let file = scratch.join("admin.token").display().to_string();
    let status =
        async || mainstay(&["status", "--endpoints", &endpoints, "--token-file", &file, "--token-without-tls"]);
    let names_it = |out: &[u8]| String::from_utf8_lossy(out).contains("node 2: it does not check users");
    assert_eq!(until("the open node", status, |out| names_it(&out.stdout)).await.status.code(), Some(3));
}
