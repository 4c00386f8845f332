//! Users, roles and tokens: every way into a node refuses what a caller may not do.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support::api::Api;
use crate::support::web::secure;
use crate::support::{BINARY, Cluster, Scratch, TestNode, check_refusal, mainstay, succeed, system, tls, until};
use mainstay_client::{Client, Condition, Error, ErrorClass, ErrorReason, Operation, ReadOptions, Scan, Tls, Write};

/// A node with TLS, its administrator, and its CA.
struct Place {
    node: TestNode,
    admin: Client,
    certs: PathBuf,
}

impl Place {
    fn new(scratch: &Scratch) -> Self {
        let mut cluster = Cluster::with_tls(scratch, 1);
        cluster.start();
        let admin = cluster.client();
        let node = cluster.nodes.pop().unwrap();
        Self { node, admin, certs: scratch.join("certs") }
    }

    fn ca(&self) -> Vec<u8> {
        std::fs::read(self.certs.join("ca.crt")).unwrap()
    }

    /// Returns a client without a certificate.
    fn client(&self, token: Option<&str>) -> Client {
        let builder = Client::builder().endpoints([&self.node.client]).tls(Tls::new(self.ca()));
        token.into_iter().fold(builder, |b, token| b.token(token)).connect().unwrap()
    }

    /// Creates a user, and returns a client with a token of this user.
    async fn user(&self, name: &str, role: &str, prefixes: &[&str]) -> Client {
        let prefixes: Vec<_> = prefixes.iter().map(|p| p.as_bytes().to_vec()).collect();
        self.admin.create_user(name, role, &prefixes, false).await.unwrap();
        self.client(Some(&self.admin.create_token(name).await.unwrap().token))
    }

    /// Returns a caller of the HTTP API with a new token of a user.
    async fn api(&self, name: &str) -> Api {
        Api::with_token(&self.node, &self.certs, &self.admin.create_token(name).await.unwrap().token)
    }

    fn run(&self, args: &[&str]) -> String {
        let certificate = self.certs.join("admin.crt").display().to_string();
        succeed(&[args, &["--endpoints", &self.node.client, "--tls-cert", &certificate]].concat())
    }

    /// Asserts that `status` with the certificate of a user fails, and gives this advice.
    fn check_status_advice(&self, user: &str, advice: &str) {
        let certificate = self.certs.join(format!("{user}.crt")).display().to_string();
        let out = mainstay(&["status", "--endpoints", &self.node.client, "--tls-cert", &certificate]);
        check_refusal(&out, "the status", 8, &[advice]);
    }

    fn audit(&self) -> Vec<serde_json::Value> {
        let text = std::fs::read_to_string(self.node.data.join("audit.jsonl")).unwrap();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

/// Asserts that a call was refused for good.
fn refused<T>(what: &str, code: &str, answer: Result<T, Error>) {
    let Err(e) = answer else { panic!("{what} was not refused") };
    assert_eq!((e.code(), e.class()), (code, ErrorClass::NeverRetry), "{what}: {e}");
}

/// Sends a request such as `/metrics` or `PUT /v1/kv/key` to the HTTP port. Returns the status code.
fn http(place: &Place, path: &str, token: Option<&str>) -> u16 {
    http_as(place, path, token, None)
}

/// Sends a request to the HTTP port, with the certificate of `user` if given. Returns the status code.
fn http_as(place: &Place, path: &str, token: Option<&str>, user: Option<&str>) -> u16 {
    let token = token.map(|token| format!("authorization: Bearer {token}"));
    let headers: Vec<_> = token.as_deref().into_iter().chain(["host: node"]).collect();
    let line = if path.contains(' ') { path.to_owned() } else { format!("GET {path}") };
    secure(&place.node.http, &place.certs, user, &line, &headers, "").0
}

#[tokio::test]
async fn a_caller_needs_a_certificate_or_a_token() {
    let scratch = Scratch::new();
    let place = Place::new(&scratch);
    for (what, client) in [("nothing", place.client(None)), ("a wrong token", place.client(Some("mainstay_0")))] {
        refused(what, "UNAUTHENTICATED", client.get("key").await);
        refused(what, "UNAUTHENTICATED", client.put("key", "value").await);
        refused(what, "UNAUTHENTICATED", client.put("key", vec![0; 100_000]).await);
        refused(what, "UNAUTHENTICATED", client.scan(Scan::all()).await);
        refused(what, "UNAUTHENTICATED", client.watch(0, "", 0).await);
        refused(what, "UNAUTHENTICATED", client.status(&place.node.client).await);
        refused(what, "UNAUTHENTICATED", client.users().await);
    }
    // A certificate stands for the user with its name, and no such user exists yet.
    place.run(&["cert", "create-client", "alice", "--dir", place.certs.to_str().unwrap()]);
    let builder = Client::builder().endpoints([&place.node.client]).tls(tls(&place.certs.join("alice.crt")));
    let alice = builder.connect().unwrap();
    refused("a certificate without a user", "UNAUTHENTICATED", alice.get("key").await);
    place.check_status_advice("alice", "pass a certificate with --tls-cert");
    place.run(&["user", "create", "alice", "--role", "read-only"]);
    assert!(alice.get("key").await.unwrap().is_none());
    refused("a write", "PERMISSION_DENIED", alice.put("key", "value").await);
    refused("a lease", "PERMISSION_DENIED", alice.lease(Duration::from_secs(60)).await);
    assert!(place.admin.get("key").await.unwrap().is_none(), "a refused write was executed");

    // With both, only the token counts.
    let token = place.admin.create_token("alice").await.unwrap().token;
    let builder = Client::builder().endpoints([&place.node.client]).tls(tls(&place.certs.join("admin.crt")));
    let both = builder.token(&token).connect().unwrap();
    refused("a write with a token and a certificate", "PERMISSION_DENIED", both.put("key", "value").await);

    let plain = Client::builder().endpoints([&place.node.client]).token("mainstay_0").connect();
    refused("a token without TLS", "BAD_REQUEST", plain.map(drop));
}

#[tokio::test]
async fn an_empty_lease_is_closed_to_other_users_with_prefixes() {
    let scratch = Scratch::new();
    let place = Place::new(&scratch);
    let owner = place.user("owner", "read-write", &["a/"]).await;
    let other = place.user("other", "read-write", &["b/"]).await;
    let ttl = Duration::from_secs(600);
    let lease = owner.lease(ttl).await.unwrap();
    refused("a key", "PERMISSION_DENIED", other.write(Write::new().put_leased("b/1", "", &lease)).await);
    refused("a renewal", "PERMISSION_DENIED", other.ensure_lease(lease.id(), ttl).await);
    refused("a revocation", "PERMISSION_DENIED", other.revoke_id(lease.id()).await);
    owner.write(Write::new().put_leased("a/1", "", &lease)).await.unwrap();
    owner.revoke(lease).await.unwrap();
    assert!(owner.get("a/1").await.unwrap().is_none());

    let owner = place.api("owner").await;
    let other = place.api("other").await;
    let lease = owner.call("POST /v1/leases?ttl=10m", "").await.json();
    let id = lease["id"].as_str().unwrap();
    for (api, key, outcomes) in [(other, "b/1", [403; 4]), (owner, "a/1", [204, 200, 200, 204])] {
        let batch = serde_json::json!({"operations": [{"op": "put", "key": key, "value": "", "lease": id}]});
        let found = [
            api.call(&format!("PUT /v1/kv/{key}?lease={id}"), "").await,
            api.call("POST /v1/batch", &batch.to_string()).await,
            api.call(&format!("POST /v1/leases/{id}"), "").await,
            api.call(&format!("DELETE /v1/leases/{id}"), "").await,
        ];
        assert_eq!(found.map(|reply| reply.status), outcomes);
    }
}

#[tokio::test]
async fn a_user_revokes_only_leases_whose_keys_it_may_write() {
    let scratch = Scratch::new();
    let place = Place::new(&scratch);
    let app = place.user("app", "read-write", &["app/"]).await;
    let lease = place.admin.lease(Duration::from_secs(600)).await.unwrap();
    place.admin.write(Write::new().put_leased("app/1", "", &lease).put_leased("lock", "", &lease)).await.unwrap();
    refused("a lease with another key", "PERMISSION_DENIED", app.revoke_id(lease.id()).await);
    for key in ["app/1", "lock"] {
        assert!(place.admin.get(key).await.unwrap().is_some(), "{key}");
    }
    place.admin.put("lock", "without the lease").await.unwrap();
    app.revoke_id(lease.id()).await.unwrap();
    assert!(place.admin.get("app/1").await.unwrap().is_none());
    assert!(place.admin.get("lock").await.unwrap().is_some());
}

#[tokio::test]
async fn roles_and_prefixes_limit_every_way_in() {
    let scratch = Scratch::new();
    let place = Place::new(&scratch);
    let app = place.user("app", "read-write", &["app/"]).await;
    app.write(Write::new().put("app/1", "1").delete_range("app/2", "app/3")).await.unwrap();
    place.admin.put("secret", "2").await.unwrap();
    assert_eq!(app.get("app/1").await.unwrap().unwrap().value, b"1");
    assert!(app.scan(Scan::prefix("app/")).await.unwrap().next().await.unwrap().is_some());

    let denied = "PERMISSION_DENIED";
    refused("a get", denied, app.get("secret").await);
    let many = (0..5000).map(|n| format!("secret/{n:020}"));
    refused("a large get", denied, app.get_many(many, ReadOptions::default()).await);
    refused("a put", denied, app.put("secret", "3").await);
    refused("a large put", denied, app.put("secret", vec![0; 100_000]).await);
    refused("a batch", denied, app.write(Write::new().put("app/1", "3").delete("secret")).await);
    refused("a range", denied, app.write(Write::new().delete_range("app/", "b")).await);
    let guess = Write::new().condition(Condition::absent("secret")).put("app/1", "3");
    refused("a condition", denied, app.write(guess).await);
    refused("a scan", denied, app.scan(Scan::all()).await);
    refused("a watch", denied, app.watch(1, "", 0).await);
    refused("the history", denied, app.history_with(mainstay_client::History::prefix("")).await);
    refused("a switchover", denied, app.switch_over(0).await);
    refused("a backup", denied, app.create_backup(&place.node.client, false, "").await);
    refused("a new user", denied, app.create_user("eve", "admin", &[], false).await);
    assert_eq!(place.admin.get("secret").await.unwrap().unwrap().value, b"2");
    assert_eq!(app.get("app/1").await.unwrap().unwrap().value, b"1");

    let token = &place.admin.create_token("app").await.unwrap().token[..];
    for (path, code) in
        [("/v1/kv/app/1", 200), ("/v1/kv/secret", 403), ("PUT /v1/kv/app/4", 204), ("PUT /v1/kv/secret", 403)]
    {
        assert_eq!(http(&place, path, Some(token)), code, "{path}");
    }
    for (query, code) in [("key=app/1", 200), ("prefix=app/", 200), ("key=secret", 403), ("prefix=", 403), ("", 400)] {
        assert_eq!(http(&place, &format!("/v1/history?{query}"), Some(token)), code, "{query}");
    }
    assert_eq!(place.admin.get("secret").await.unwrap().unwrap().value, b"2");

    let monitor = place.user("prometheus", "monitor", &[]).await;
    monitor.status(&place.node.client).await.unwrap();
    refused("a get of a monitor", denied, monitor.get("app/1").await);
    let token = &place.admin.create_token("prometheus").await.unwrap().token[..];
    for (path, token, code) in [
        ("/livez", None, 200),
        ("/readyz", None, 200),
        ("/v1/openapi.json", None, 200),
        ("/v1/watch?key=app/1", None, 401),
        ("/v1/watch?key=app/1", Some(token), 403),
        ("POST /v1/leases?ttl=10s", Some(token), 403),
        ("/metrics", None, 401),
        ("/metrics", Some("wrong"), 401),
        ("/metrics", Some(token), 200),
        ("/v1/trend", None, 401),
        ("/v1/trend", Some(token), 200),
        ("/v1/history?key=app/1", Some(token), 403),
        ("/no-such-page", None, 404),
        ("/no-such-page", Some(token), 404),
        ("/v1/kv/", Some(token), 404),
        ("POST /v1/cluster", None, 401),
    ] {
        assert_eq!(http(&place, path, token), code, "{path} {}", token.is_some());
    }
}

#[tokio::test]
async fn a_node_that_does_not_know_the_users_answers_only_for_itself() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::with_tls(&scratch, 3);
    let admin = cluster.client();
    let mut node = cluster.nodes.swap_remove(0);
    // Alone, it cannot create the cluster. So it has no data.
    node.start();
    let place = Place { node, admin, certs: scratch.join("certs") };
    succeed(&["cert", "create-client", "alice", "--dir", place.certs.to_str().unwrap()]);
    for (user, path, code) in [
        ("alice", "/metrics", 200),
        ("alice", "/v1/cluster", 503),
        ("alice", "/v1/events", 503),
        ("admin", "/v1/cluster", 200),
    ] {
        assert_eq!(http_as(&place, path, None, Some(user)), code, "{user} {path}");
    }
}

#[tokio::test]
async fn a_revoked_token_ends_open_streams() {
    let scratch = Scratch::new();
    let place = Place::new(&scratch);
    place.admin.create_user("app", "read-write", &[], false).await.unwrap();
    let old = place.admin.create_token("app").await.unwrap();
    let new = place.admin.create_token("app").await.unwrap();
    let app = place.client(Some(&old.token));
    let next = place.client(Some(&new.token));
    app.put("key", "1").await.unwrap();
    for n in 0..40 {
        // Together more than what the node sends before the client takes something.
        app.put(format!("large/{n}"), vec![7; 100_000]).await.unwrap();
    }
    let mut scan = app.scan(Scan::prefix("large/")).await.unwrap();
    assert!(scan.next().await.unwrap().is_some());
    let mut watch = app.watch(0, "", 0).await.unwrap();
    place.admin.put("key", "2").await.unwrap();
    let change = watch.next().await.unwrap().unwrap();
    assert!(matches!(&change.operations[..], [Operation::Put { value, .. }] if value == b"2"), "{change:?}");

    let over_http = Api::with_token(&place.node, &place.certs, &old.token);
    let busy = over_http.watch("key=key").await;
    let quiet = over_http.watch("key=quiet").await;

    assert_eq!(place.admin.revoke_tokens(&old.id).await.unwrap(), [&old.id[..]]);
    refused("a get on the open stream", "UNAUTHENTICATED", app.get("key").await);
    refused("a put on the open stream", "UNAUTHENTICATED", app.put("key", "3").await);
    place.admin.put("key", "4").await.unwrap();
    refused("an open watch", "UNAUTHENTICATED", watch.next().await);
    for watch in [busy, quiet] {
        assert_eq!(watch.failure().await["code"], "UNAUTHENTICATED");
    }
    let rest = async {
        while scan.next().await?.is_some() {}
        Ok(())
    };
    refused("an open scan", "UNAUTHENTICATED", rest.await);
    assert_eq!(next.get("key").await.unwrap().unwrap().value, b"4", "the other token is still valid");

    place.admin.delete_user("app").await.unwrap();
    refused("a get of a deleted user", "UNAUTHENTICATED", next.get("key").await);
    place.admin.create_user("app", "read-write", &[], false).await.unwrap();
    refused("an old token of a new user", "UNAUTHENTICATED", next.get("key").await);
}

/// Runs a command with a token in a file.
fn with_token(place: &Place, file: &Path, args: &[&str]) -> std::process::Output {
    let ca = place.certs.join("ca.crt").display().to_string();
    let file = file.display().to_string();
    mainstay(&[args, &["--endpoints", &place.node.client, "--tls-ca", &ca, "--token-file", &file]].concat())
}

#[tokio::test]
async fn secrets_appear_nowhere() {
    let scratch = Scratch::new();
    let place = Place::new(&scratch);
    place.run(&["user", "create", "app", "--role", "read-write", "--prefix", "app/"]);
    let token = place.run(&["user", "token", "app"]).trim().to_owned();
    assert!(token.starts_with("mainstay_") && token.len() > 64);
    let file = scratch.join("app.token");
    std::fs::write(&file, &token).unwrap();
    assert!(with_token(&place, &file, &["put", "app/key", "private-value"]).status.success());
    let denied = with_token(&place, &file, &["put", "private-key", "private-value"]);
    check_refusal(&denied, "another prefix", 1, &["start with \"app/\"", "mainstay user create --help"]);
    let bundle = scratch.join("bundle.json");
    place.run(&["debug", "bundle", bundle.to_str().unwrap()]);
    place.run(&["user", "revoke", "app"]);
    let revoked = with_token(&place, &file, &["get", "app/key"]);
    check_refusal(&revoked, "a revoked token", 1, &["revoked", "MAINSTAY_TOKEN"]);
    let by_variable = Command::new(BINARY)
        .args(["get", "app/key", "--endpoints", &place.node.client])
        .env("MAINSTAY_TLS_CA", place.certs.join("ca.crt"))
        .env("MAINSTAY_TOKEN", &token)
        .output();
    check_refusal(&by_variable.unwrap(), "a revoked token in a variable", 1, &["revoked"]);

    assert_eq!(http(&place, "/v1/kv/private-key", None), 401);

    let audit = place.audit();
    let has = |who: Option<&str>, what: &str, result: &str| {
        audit.iter().any(|l| l["who"].as_str() == who && l["what"] == what && l["result"] == result)
    };
    assert!(has(Some("admin"), "Users/CreateUser", "ok"), "{audit:#?}");
    assert!(audit.iter().any(|l| l["detail"] == r#"user "app", role "read-write", 1 prefix"#), "{audit:#?}");
    assert!(has(Some("admin"), "Users/RevokeTokens", "ok"), "{audit:#?}");
    assert!(audit.iter().any(|l| l["result"] == "PERMISSION_DENIED" && l["who"].as_str().unwrap().starts_with("app:")));
    assert!(has(None, "Kv/Pipeline", "UNAUTHENTICATED"), "{audit:#?}");
    assert!(has(None, "/v1/kv/", "UNAUTHENTICATED"), "{audit:#?}");
    assert!(audit.iter().all(|l| l["from"] == "127.0.0.1" && l["time"].is_string()), "{audit:#?}");

    let outputs = [
        ("the audit log", format!("{audit:?}")),
        ("the log", place.node.log()),
        ("the bundle", std::fs::read_to_string(bundle).unwrap()),
        ("the status", place.run(&["status", "-o", "json"])),
        ("the users", place.run(&["user", "list", "-o", "json"])),
        ("the errors", format!("{denied:?} {revoked:?}")),
        ("the arguments", system::commands_with(&place.node.data).remove(0)),
    ];
    let key = std::fs::read_to_string(place.certs.join("node1.key")).unwrap();
    let key = key.lines().nth(1).unwrap();
    for (what, text) in &outputs {
        for secret in [&token["mainstay_".len()..], "private-", key] {
            assert!(!text.contains(secret), "{what}: {text}");
        }
    }
}

#[tokio::test]
async fn a_restore_suspends_users_until_they_are_confirmed() {
    let scratch = Scratch::new();
    let mut place = Place::new(&scratch);
    let bucket = scratch.bucket();
    place.node.stop();
    place.node.args.extend(["--repository".to_owned(), bucket.clone()]);
    place.node.start();
    until("a primary", || place.admin.get("key"), Result::is_ok).await.unwrap();
    let app = place.user("app", "read-only", &[]).await;
    app.get("key").await.unwrap();
    place.run(&["backup", "create"]);
    place.admin.wait_archived().await.unwrap();
    place.node.stop();

    place.node.data = scratch.join("restored");
    succeed(&[
        "restore",
        "--to-latest",
        "--repository",
        &bucket,
        "--data",
        place.node.data.to_str().unwrap(),
        "--failed-at",
        "now",
    ]);
    place.node.args.extend(["--take-over", "--set", "recovery.rto=3s"].map(str::to_owned));
    place.node.start();
    until("a primary", || place.admin.get("key"), Result::is_ok).await.unwrap();
    refused("a user after a restore", "UNAUTHENTICATED", app.get("key").await);
    // The manual promises these words, too, because older programs look for them.
    let error = app.get("key").await.unwrap_err();
    assert!(error.to_string().contains("the user is suspended"), "{error}");
    assert_eq!(error.reason(), Some(ErrorReason::UserSuspended));
    assert_eq!(place.client(Some("mainstay_0")).get("key").await.unwrap_err().reason(), None);
    place.run(&["cert", "create-client", "app", "--dir", place.certs.to_str().unwrap()]);
    place.check_status_advice("app", "ask an administrator to confirm the users");
    assert!(place.run(&["user", "list"]).contains("suspended"));
    // The write of an administrator does not end the outage.
    place.admin.put("test", "1").await.unwrap();
    let recovery = async || {
        serde_json::from_str::<serde_json::Value>(&place.run(&["cluster", "lost-writes", "-o", "json"])).unwrap()["recoveries"][0].take()
    };
    let open = until("the recovery", recovery, |r| r["first_write_us"].is_u64() && r["rto"]["is_met"] == false).await;
    assert!(open["rto"]["ms"].is_null(), "{open:#}");
    place.run(&["user", "confirm", "--yes"]);
    app.get("key").await.unwrap();
    until("the end of the outage", recovery, |r| r["rto"]["ms"].is_u64()).await;
}

#[tokio::test]
async fn a_suspended_monitor_reads_only_the_metrics_and_sees_no_caller() {
    let scratch = Scratch::new();
    let mut place = Place::new(&scratch);
    let bucket = scratch.bucket();
    place.node.stop();
    place.node.args.extend(["--repository".to_owned(), bucket.clone()]);
    place.node.start();
    until("a primary", || place.admin.get("key"), Result::is_ok).await.unwrap();
    let token = async |name: &str, role: &str| {
        place.admin.create_user(name, role, &[], false).await.unwrap();
        place.admin.create_token(name).await.unwrap().token
    };
    let monitor = token("prometheus", "monitor").await;
    let revoked = token("former", "monitor").await;
    let others = [token("billing", "read-only").await, token("alice", "admin").await, "mainstay_0".to_owned(), revoked];
    place.admin.revoke_tokens("former").await.unwrap();
    place.run(&["cert", "create-client", "prometheus", "--dir", place.certs.to_str().unwrap()]);
    place.run(&["backup", "create"]);
    place.admin.wait_archived().await.unwrap();
    place.node.stop();

    place.node.data = scratch.join("restored");
    succeed(&["restore", "--to-latest", "--repository", &bucket, "--data", place.node.data.to_str().unwrap()]);
    place.node.args.push("--take-over".to_owned());
    place.node.start();
    until("a primary", || place.admin.get("key"), Result::is_ok).await.unwrap();
    place.user("newcomer", "read-only", &[]).await.get("key").await.unwrap();
    let authorization = format!("authorization: Bearer {monitor}");
    let scrape = || secure(&place.node.http, &place.certs, None, "GET /metrics", &[&authorization, "host: node"], "");

    let (code, metrics) = scrape();
    assert_eq!(code, 200, "{metrics}");
    assert!(metrics.contains("users_suspended"), "{metrics}");
    for name in ["caller=", "newcomer", "billing", "alice", "prometheus"] {
        assert!(!metrics.contains(name), "{name}: {metrics}");
    }
    assert_eq!(http_as(&place, "/metrics", None, Some("prometheus")), 200);
    for path in ["/v1/cluster", "/v1/events", "/v1/trend", "/v1/backups", "/v1/kv/key", "/metrics/../v1/cluster"] {
        assert_eq!(http(&place, path, Some(&monitor)), 401, "{path}");
    }
    let refusal = |token: &str| -> serde_json::Value {
        let authorization = format!("authorization: Bearer {token}");
        let headers = [authorization.as_str(), "host: node"];
        let (_, body) = secure(&place.node.http, &place.certs, None, "GET /v1/kv/key", &headers, "");
        serde_json::from_str(&body).expect(&body)
    };
    let suspended = refusal(&monitor);
    assert!(suspended["code"] == "UNAUTHENTICATED" && suspended["reason"] == "user_suspended", "{suspended}");
    assert!(suspended["error"].as_str().unwrap().contains("the user is suspended"), "{suspended}");
    assert_eq!(refusal("mainstay_0").get("reason"), None);
    refused("the status", "UNAUTHENTICATED", place.client(Some(&monitor)).status(&place.node.client).await);
    for token in others.iter().map(|token| Some(token.as_str())).chain([None]) {
        assert_eq!(http(&place, "/metrics", token), 401);
    }

    place.run(&["user", "confirm", "--yes"]);
    assert!(scrape().1.contains("caller=\"newcomer\""));
}
