//! Certificates that expire, are renewed, or lose their CA while connections are open.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mainstay_client::{Client, ErrorClass, Tls};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{CertificateParams, DnType, Issuer, KeyPair};

use crate::support::{
    Cluster, PATIENCE, Scratch, TestNode, check_refusal, json, mainstay, refused, succeed, tls, until,
};

/// Creates or replaces the certificate of a node or of an administrator.
fn issue(dir: &Path, name: &str, change: impl FnOnce(&mut CertificateParams)) -> PathBuf {
    let read = |file: &str| std::fs::read_to_string(dir.join(file)).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&read("ca.crt"), KeyPair::from_pem(&read("ca.key")).unwrap()).unwrap();
    let mut params = CertificateParams::new([Tls::NODE_NAME.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    let unit = if name.starts_with("node") { "mainstay-node" } else { "mainstay-admin" };
    params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    let path = dir.join(format!("{name}.crt"));
    std::fs::write(&path, params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
    std::fs::write(path.with_extension("key"), key.serialize_pem()).unwrap();
    path
}

/// Ends of validity to try, until a test has connected in time. A busy machine needs a later one.
fn ends() -> impl Iterator<Item = SystemTime> {
    [4, 12, 40].into_iter().map(|seconds| SystemTime::now() + Duration::from_secs(seconds))
}

fn client(node: &TestNode, tls: Tls) -> Client {
    Client::builder().endpoints([&node.client]).tls(tls).connect().unwrap()
}

/// Returns a client that gives up as soon as it cannot connect.
fn impatient(node: &TestNode, certificate: &Path) -> Client {
    Client::builder().endpoints([&node.client]).tls(tls(certificate)).no_retries().connect().unwrap()
}

#[test]
fn a_renewal_keeps_the_names_and_the_key_and_needs_the_same_ca() {
    let scratch = Scratch::new();
    let [dir, other] = ["certs", "other"].map(|name| scratch.join(name).display().to_string());
    let cert = |dir: &str, words: &str| {
        mainstay(&[&["cert"][..], &words.split(' ').collect::<Vec<_>>(), &["--dir", dir]].concat())
    };
    let describe = |name: &str| {
        let (_, pem) = x509_parser::pem::parse_x509_pem(&std::fs::read(format!("{dir}/{name}.crt")).unwrap()).unwrap();
        let x509 = pem.parse_x509().unwrap();
        (format!("{:?}", (x509.subject(), x509.public_key(), x509.extensions())), x509.validity().not_after)
    };
    assert!([&dir, &other].iter().all(|dir| cert(dir, "create-ca").status.success()));
    for (name, create) in [
        ("node1", "create-node node1 --host db1.example.com,*.example.com,10.0.0.1,::1"),
        ("alice", "create-client alice --admin"),
        ("shop", "create-client shop"),
    ] {
        assert!(cert(&dir, &format!("{create} --days 1")).status.success());
        let old = describe(name);
        assert!(cert(&dir, &format!("renew {name}")).status.success());
        let new = describe(name);
        assert!(new.0 == old.0 && new.1 > old.1, "{old:?}\n{new:?}");
    }
    check_refusal(&cert(&dir, "renew ca"), "the CA itself", 1, &["not a certificate that this CA has issued"]);
    let ca = std::fs::read_to_string(format!("{dir}/ca.crt")).unwrap();
    let key = KeyPair::generate().unwrap();
    let impostor = Issuer::from_ca_cert_pem(&ca, KeyPair::generate().unwrap()).unwrap();
    std::fs::write(format!("{dir}/shop.crt"), CertificateParams::default().signed_by(&key, &impostor).unwrap().pem())
        .unwrap();
    check_refusal(&cert(&dir, "renew shop"), "a forgery", 1, &["not a certificate that this CA has issued"]);
    check_refusal(&cert(&other, "renew node1"), "a missing file", 1, &["copy the old certificate"]);
    std::fs::copy(format!("{dir}/node1.crt"), format!("{other}/node1.crt")).unwrap();
    check_refusal(&cert(&other, "renew node1"), "another CA", 1, &["not a certificate that this CA has issued"]);
}

#[tokio::test]
async fn an_expired_certificate_loses_its_connection_and_a_renewed_one_continues() {
    let scratch = Scratch::new();
    let dir = scratch.join("certs");
    let mut cluster = Cluster::with_tls(&scratch, 1);
    cluster.start();
    for end in ends() {
        let path = issue(&dir, "app", |p| p.not_after = end.into());
        let old = impatient(&cluster.nodes[0], &path);
        let files = Tls::from_files(dir.join("ca.crt"), &path, dir.join("app.key")).unwrap();
        let renewing = client(&cluster.nodes[0], files);
        let (Ok(_), Ok(mut ending), Ok(mut lasting)) =
            tokio::join!(old.get("key"), old.watch(0, "", 0), renewing.watch(0, "", 0))
        else {
            continue;
        };
        issue(&dir, "app", |_| ());
        tokio::time::timeout(PATIENCE, ending.next()).await.expect("the idle watch stays open").unwrap_err();
        assert!(SystemTime::now() > end);
        assert_eq!(old.put("key", "old").await.unwrap_err().class(), ErrorClass::NotExecuted);
        let written = renewing.put("key", "new").await.unwrap();
        assert_eq!(lasting.next().await.unwrap().unwrap().lsn, written.lsn);
        return;
    }
    panic!("the clients never connected in time");
}

#[tokio::test]
async fn a_removed_ca_closes_the_connections_of_clients_and_nodes() {
    let scratch = Scratch::new();
    let dir = scratch.join("certs");
    let old = scratch.join("old");
    let mut cluster = Cluster::with_tls(&scratch, 3);
    succeed(&["cert", "create-ca", "--dir", old.to_str().unwrap()]);
    let leaked = issue(&old, "admin", |_| ());
    *cluster.node(3).args.last_mut().unwrap() = issue(&old, "node3", |_| ()).display().to_string();
    let cas = [&dir, &old].map(|dir| std::fs::read(dir.join("ca.crt")).unwrap());
    for dir in [&dir, &old] {
        std::fs::write(dir.join("ca.crt"), cas.concat()).unwrap();
    }
    cluster.start();
    cluster.whole().await;
    let admin = cluster.client();
    let node = &cluster.nodes[0];
    let thief = impatient(node, &leaked);
    thief.status(&node.client).await.unwrap();

    std::fs::write(dir.join("ca.crt"), &cas[0]).unwrap();
    until(
        "the old certificate to fail",
        || thief.status(&node.client),
        |s| s.as_ref().is_err_and(|e| e.code() == "TLS"),
    )
    .await
    .unwrap_err();
    let is_without = |s: &mainstay_client::StatusResponse| {
        s.peers.iter().all(|p| p.connected == (p.node_id != 3)) && s.tolerated_failures == 0
    };
    until("node 3 to be cut off", || cluster.primary(), is_without).await;
    admin.put("key", "value").await.unwrap();
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn a_node_with_an_expired_certificate_stays_connected_but_no_failover_is_promised() {
    let scratch = Scratch::new();
    let dir = scratch.join("certs");
    let mut cluster = Cluster::with_tls(&scratch, 3);
    cluster.start();
    let id = cluster.whole().await.node_id % 3 + 1;
    let name = format!("node{id}");
    for end in ends().skip(1) {
        // The node looks at its files every few seconds.
        issue(&dir, &name, |p| p.not_after = end.into());
        let is_reported = |s: &mainstay_client::StatusResponse| s.trouble.contains("has expired");
        let is_late = || SystemTime::now() > end + Duration::from_secs(5);
        let lead = until("the expiry", || cluster.primary(), |s| is_reported(s) || is_late()).await;
        // A busy machine can break a connection, and the node cannot open another one.
        if !is_reported(&lead) || !lead.peers.iter().all(|p| p.connected) {
            continue;
        }
        assert!(lead.tolerated_failures == 0 && lead.trouble.contains(&name), "{lead:?}");
        issue(&dir, &name, |_| ());
        until("the renewal", || cluster.whole(), |s| s.tolerated_failures == 1).await;
        return;
    }
    panic!("the primary never reported the expired certificate of a connected node");
}

#[test]
fn the_certificate_of_a_node_needs_both_roles() {
    let scratch = Scratch::new();
    let cluster = Cluster::with_tls(&scratch, 1);
    let node = &cluster.nodes[0];
    for role in [ServerAuth, ClientAuth] {
        let path = issue(&scratch.join("certs"), "node1", |p| p.extended_key_usages = vec![role]);
        refused(node, "a certificate with one role", &["serverAuth and clientAuth"]);
        let files = ["doctor", "--data", node.data.to_str().unwrap(), "--tls-cert", path.to_str().unwrap()];
        let found = json(&[&files[..], &["--listen", &node.client, "--peer-listen", &node.peer]].concat(), &[4]);
        assert!(found.to_string().contains("serverAuth and clientAuth"), "{found}");
    }
}
