//! Nodes and clients that use TLS, and those that are rejected.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::support::web::http;
use crate::support::{Cluster, PATIENCE, Scratch, TestNode, check_refusal, mainstay, refused, succeed, tls, until};
use mainstay_client::{Client, ErrorClass, Tls};
use mainstay_proto::v1::IdentifyRequest;
use mainstay_proto::v1::peer_client::PeerClient;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

/// Creates the CA `dir`, and certificates of the node `node1`, the administrator `admin` and the client `alice`.
fn certificates(dir: &Path) {
    let dir = dir.display().to_string();
    succeed(&["cert", "create-ca", "--dir", &dir]);
    succeed(&["cert", "create-node", "node1", "--host", "localhost,127.0.0.1", "--dir", &dir]);
    succeed(&["cert", "create-client", "admin", "--admin", "--dir", &dir]);
    succeed(&["cert", "create-client", "alice", "--dir", &dir]);
}

fn node_with_tls(scratch: &Scratch) -> TestNode {
    certificates(&scratch.join("certs"));
    let certificate = scratch.join("certs/node1.crt").display().to_string();
    let mut node = TestNode::new(scratch, 1, &["--tls-cert", &certificate]);
    node.start();
    node
}

/// Creates a certificate that has expired.
fn expired(dir: &Path, name: &str, unit: &str) -> PathBuf {
    let read = |file: &str| std::fs::read_to_string(dir.join(file)).unwrap();
    let ca_key = rcgen::KeyPair::from_pem(&read("ca.key")).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&read("ca.crt"), ca_key).unwrap();
    let mut params = rcgen::CertificateParams::new([Tls::NODE_NAME.to_owned()]).unwrap();
    params.distinguished_name.push(rcgen::DnType::CommonName, name);
    params.distinguished_name.push(rcgen::DnType::OrganizationalUnitName, unit);
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let key = rcgen::KeyPair::generate().unwrap();
    let path = dir.join(format!("{name}-expired.crt"));
    std::fs::write(&path, params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
    std::fs::write(path.with_extension("key"), key.serialize_pem()).unwrap();
    path
}

/// Sends a message to a peer port.
async fn identify(addr: &str, certificate: Option<&Path>, ca: &Path) -> Result<(), String> {
    let read = |path: PathBuf| std::fs::read(path).unwrap();
    let mut config =
        ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(ca.to_owned()))).domain_name(Tls::NODE_NAME);
    if let Some(path) = certificate {
        config = config.identity(Identity::from_pem(read(path.to_owned()), read(path.with_extension("key"))));
    }
    let endpoint = Endpoint::from_shared(format!("https://{addr}")).unwrap().tls_config(config).unwrap();
    let answer = PeerClient::new(endpoint.connect_lazy()).identify(IdentifyRequest {}).await;
    answer.map(drop).map_err(|status| status.to_string())
}

#[tokio::test]
async fn a_cluster_with_tls_fails_over() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::with_tls(&scratch, 3);
    cluster.start();
    let client = cluster.client();
    client.put("before", "1").await.unwrap();
    let primary = cluster.whole().await.node_id;
    cluster.node(primary).kill();
    client.put("after", "2").await.unwrap();
    assert!(client.get("before").await.unwrap().is_some());
    cluster.node(primary).start();
    cluster.whole().await;
}

#[tokio::test]
async fn only_nodes_of_the_same_ca_may_use_the_port_for_peers() {
    let scratch = Scratch::new();
    let node = node_with_tls(&scratch);
    let certs = scratch.join("certs");
    let other = scratch.join("other");
    certificates(&other);
    let ca = certs.join("ca.crt");
    assert_eq!(identify(&node.peer, Some(&certs.join("node1.crt")), &ca).await, Ok(()));
    for (certificate, reason) in [
        (None, "peer sent no certificates"),
        (Some(certs.join("alice.crt")), "only nodes may use this port"),
        (Some(certs.join("admin.crt")), "only nodes may use this port"),
        (Some(other.join("node1.crt")), "UnknownIssuer"),
        (Some(expired(&certs, "node1", "mainstay-node")), "certificate expired"),
    ] {
        for _ in 0..3 {
            identify(&node.peer, certificate.as_deref(), &ca).await.unwrap_err();
        }
        until(reason, || async { node.log() }, |log| log.contains(reason)).await;
    }
    // The node logs the same reason only once, so that a caller cannot fill the disk.
    assert_eq!(node.log().matches("peer sent no certificates").count(), 1);
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn clients_check_the_node_and_the_node_checks_clients() {
    let scratch = Scratch::new();
    let node = node_with_tls(&scratch);
    let certs = scratch.join("certs");
    let other = scratch.join("other");
    certificates(&other);
    let get = |tls: Option<Tls>| {
        let builder = Client::builder().endpoints([&node.client]).timeout(Duration::from_secs(5));
        let client = tls.into_iter().fold(builder, |b, tls| b.tls(tls)).connect().unwrap();
        async move { client.get("key").await.map(drop) }
    };
    assert_eq!(get(Some(tls(&certs.join("admin.crt")))).await, Ok(()));
    let ca = std::fs::read(certs.join("ca.crt")).unwrap();
    let foreign = ["alice.crt", "alice.key"].map(|file| std::fs::read(other.join(file)).unwrap());
    for (what, tls, reason) in [
        ("no TLS", None, "the node requires TLS"),
        ("a node of another CA", Some(tls(&other.join("alice.crt"))), "UnknownIssuer"),
        ("a client of another CA", Some(Tls::new(ca).identity(&foreign[0], &foreign[1])), ""),
        ("an expired administrator", Some(tls(&expired(&certs, "admin", "mainstay-admin"))), ""),
    ] {
        let e = get(tls).await.unwrap_err();
        assert_eq!(e.class(), ErrorClass::NotExecuted, "{what}: {e}");
        assert!(e.to_string().contains(reason), "{what}: {e}");
    }
    for reason in ["the caller does not use TLS, but this node does", "UnknownIssuer", "certificate expired"] {
        // The caller may learn it before the node logs it.
        until(reason, || async { node.log() }, |log| log.contains(reason)).await;
    }
}

#[tokio::test]
async fn a_client_with_wrong_settings_is_told_at_once_what_to_change() {
    let scratch = Scratch::new();
    let secure = node_with_tls(&scratch);
    let mut plain = TestNode::new(&scratch, 2, &[]);
    plain.start();
    let admin = Some(tls(&scratch.join("certs/admin.crt")));
    let nobody = Some(Tls::from_ca_file(scratch.join("certs/ca.crt")).unwrap());
    for (addr, tls, says) in [
        (&plain.peer, &None, "use the port for clients"),
        (&http(&plain), &None, "use the port for clients"),
        (&plain.client, &admin, "connect without certificates"),
        (&secure.client, &None, "needs the certificate of the CA"),
        (&secure.client, &nobody, "needs a client certificate or a token"),
        (&http(&secure), &None, "needs the certificate of the CA"),
        (&http(&secure), &admin, "the HTTP port"),
        (&secure.peer, &admin, "the port for other nodes"),
        (&secure.peer, &nobody, "the port for other nodes"),
    ] {
        let builder = Client::builder().endpoints([addr]).timeout(PATIENCE * 2);
        let client = tls.iter().cloned().fold(builder, |b, tls| b.tls(tls)).connect().unwrap();
        let e = tokio::time::timeout(PATIENCE, client.put("key", "value")).await.expect(says).unwrap_err();
        assert!(e.to_string().contains(says) && e.class() != ErrorClass::Indeterminate, "{says}: {e}");
    }
}

#[test]
fn a_node_starts_only_with_a_valid_certificate() {
    let scratch = Scratch::new();
    let certs = scratch.join("certs");
    certificates(&certs);
    let path = |file: &str| certs.join(file).display().to_string();
    let start = |what: &str, args: &[&str], says: &[&str]| refused(&TestNode::new(&scratch, 1, args), what, says);
    start("a client's certificate", &["--tls-cert", &path("alice.crt")], &["alice.crt", "mainstay cert create-node"]);
    start("a missing file", &["--tls-cert", &path("no.crt")], &["no.crt"]);
    let key = path("alice.key");
    start("another key", &["--tls-cert", &path("node1.crt"), "--tls-key", &key], &["does not belong"]);
    let old = expired(&certs, "node1", "mainstay-node").display().to_string();
    start("an expired certificate", &["--tls-cert", &old], &["expired"]);
}

#[tokio::test]
async fn nodes_with_and_without_tls_explain_why_they_cannot_connect() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::with_tls(&scratch, 2);
    let plain = &mut cluster.nodes[1];
    plain.args.retain(|a| !a.contains("tls") && !a.ends_with(".crt"));
    for node in &mut cluster.nodes {
        node.start();
    }
    let logs = || async { [cluster.nodes[0].log(), cluster.nodes[1].log()] };
    let is_clear = |[with, without]: &[String; 2]| {
        with.contains("the node does not use TLS")
            && with.contains("the caller does not use TLS")
            && without.contains("the node requires TLS")
            && without.contains("the caller uses TLS")
    };
    let [with, without] = until("both nodes to explain it", logs, is_clear).await;
    for (log, reason) in [(&with, "the node does not use TLS"), (&without, "the node requires TLS")] {
        assert_eq!(log.matches(reason).count(), 1, "{log}");
    }
}

#[tokio::test]
async fn a_renewed_certificate_is_used_without_a_restart() {
    let scratch = Scratch::new();
    let node = node_with_tls(&scratch);
    let certs = scratch.join("certs");
    let renewed = scratch.join("renewed");
    certificates(&renewed);
    let get = |dir: &Path| {
        let builder = Client::builder().endpoints([&node.client]).timeout(Duration::from_secs(2));
        let client = builder.tls(tls(&dir.join("admin.crt"))).connect().unwrap();
        async move { client.get("key").await.map(drop) }
    };
    // A broken file does not replace the old certificate.
    std::fs::write(certs.join("node1.crt"), "broken").unwrap();
    let log = || async { node.log() };
    until("the broken file to be noticed", log, |log| log.contains("keeping the old one")).await;
    get(&certs).await.unwrap();
    get(&renewed).await.unwrap_err();
    for file in ["ca.crt", "node1.key", "node1.crt"] {
        std::fs::copy(renewed.join(file), certs.join(file)).unwrap();
    }
    until("the new certificate", || get(&renewed), Result::is_ok).await.unwrap();
    assert_eq!(node.log().matches("using the new certificate").count(), 1);
}

#[test]
fn certificates_are_created_with_safe_defaults() {
    use std::os::unix::fs::PermissionsExt;
    let scratch = Scratch::new();
    let dir = scratch.join("certs").display().to_string();
    let out = mainstay(&["cert", "create-client", "bob", "--dir", &dir]);
    check_refusal(&out, "no CA", 1, &["ca.key", "mainstay cert create-ca"]);
    certificates(&scratch.join("certs"));
    for key in ["ca.key", "node1.key", "alice.key"] {
        let mode = std::fs::metadata(scratch.join("certs").join(key)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{key}");
    }
    let before = std::fs::read(scratch.join("certs/ca.key")).unwrap();
    for again in [vec!["create-ca"], vec!["create-node", "node1"], vec!["create-client", "ca"]] {
        let out = mainstay(&[&["cert"], &again[..], &["--dir", &dir]].concat());
        check_refusal(&out, "a second certificate", 1, &["exists already"]);
    }
    assert_eq!(std::fs::read(scratch.join("certs/ca.key")).unwrap(), before);
    for (name, args) in [("../x", vec![]), ("x", vec!["--host", "db1:7400"])] {
        let out = mainstay(&[&["cert", "create-node", name, "--dir", &dir], &args[..]].concat());
        check_refusal(&out, name, 2, &[]);
    }
}
