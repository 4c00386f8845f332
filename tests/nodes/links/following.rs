//! Clusters join, follow each other and leave.

use std::time::Duration;

use mainstay_client::{Client, Tls, Write};
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::{DeleteRangeRequest, PutRequest};
use mainstay_proto::v1;

use super::{Region, cut, data, link, reconnect, settle};
use crate::etcd;
use crate::support::{Cluster, succeed, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clusters_with_tls_follow_each_other_through_failovers() {
    let mut eu = Region::start("eu", |scratch| Cluster::with_tls(scratch, 3)).await;
    let mut us = Region::start("us", |scratch| Cluster::with_tls(scratch, 3)).await;
    // The links use the addresses of the members.
    eu.proxies = Vec::new();
    us.proxies = Vec::new();
    let mut expected = data(&[("old", "from before the link")]);
    eu.client.put("old", "from before the link").await.unwrap();
    link(&eu, &us).await;
    for round in 0..3 {
        for region in [&eu, &us] {
            for n in 0..10 {
                let key = format!("{}/{round}/{n}", region.name);
                region.client.write(Write::new().put(&*key, "value").increment("count", 1)).await.unwrap();
                expected.insert(key, "value".into());
            }
        }
        if let Some(region) = [&mut eu, &mut us].into_iter().nth(round) {
            let primary = region.cluster.primary().await.node_id;
            region.cluster.node(primary).kill();
        }
    }
    expected.insert("count".into(), "60".into());
    eu.has(&expected).await;
    us.has(&expected).await;
    assert_eq!(eu.lost().await, []);

    // The user of a link can do nothing else, and the link needs its token.
    let token = eu.client.create_token("link-us").await.unwrap().token;
    let ca = Tls::new(std::fs::read(eu.scratch.join("certs/ca.crt")).unwrap());
    let as_link = Client::builder().endpoints(eu.cluster.endpoints()).tls(ca).token(token).connect().unwrap();
    // A replica may not know the new token yet.
    let refusal = || async { as_link.put("old", "changed").await.unwrap_err().code().to_owned() };
    until("the refusal of a write", refusal, |code| code == "PERMISSION_DENIED").await;
    eu.client.revoke_tokens("link-us").await.unwrap();
    until("the refusal", || us.list(), |list| list.links[0].last_error.contains("revoked")).await;
    assert!(us.join(&eu.invite().await, false).await.unwrap().kept_data);
    eu.client.delete("old").await.unwrap();
    expected.remove("old");
    us.has(&expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_way_of_writing_is_pulled() {
    let with_etcd = |scratch: &_| {
        let mut cluster = Cluster::new(scratch, 1, "quorum", &[]);
        cluster.nodes.iter_mut().for_each(etcd::enable);
        cluster
    };
    let eu = Region::start("eu", with_etcd).await;
    let us = Region::single("us").await;
    let old_lease = eu.client.lease(Duration::from_secs(600)).await.unwrap();
    let old = Write::new().put("range/old", "1").put("number", "40").put_leased("old lock", "eu", &old_lease);
    eu.client.write(old).await.unwrap();
    link(&eu, &us).await;
    us.has(&data(&[("range/old", "1"), ("number", "40")])).await;

    let mut kv = KvClient::new(etcd::channel(&eu.cluster.nodes[0]));
    for key in ["etcd/kept", "etcd/deleted"] {
        kv.put(PutRequest { key: etcd::bytes(key), value: etcd::bytes("2"), ..PutRequest::default() }).await.unwrap();
    }
    let key = etcd::bytes("etcd/d");
    let range_end = etcd::bytes("etcd/e");
    kv.delete_range(DeleteRangeRequest { key, range_end, ..DeleteRangeRequest::default() }).await.unwrap();
    let range = Write::new().put("range/before", "3").delete_range("range/", "range0").put("range/after", "4");
    eu.client.write(range.increment("number", 1).increment("number", 1)).await.unwrap();
    let good = eu.client.put("undone", "good").await.unwrap().lsn;
    eu.client.put("undone", "bad").await.unwrap();
    let lsn = good.to_string();
    let endpoints = eu.cluster.endpoint_list();
    succeed(&["undo", "undone", "--to", &lsn, "--yes", "--endpoints", &endpoints]);
    let expiring = Write::new().put_ttl("short", "5", Duration::from_millis(300));
    eu.client.write(expiring.put_ttl("long", "6", Duration::from_secs(3600))).await.unwrap();
    let mut expected =
        data(&[("etcd/kept", "2"), ("range/after", "4"), ("number", "42"), ("undone", "good"), ("long", "6")]);
    us.has(&expected).await;
    assert!(us.client.get("long").await.unwrap().unwrap().expiry_us > 0);

    // Each cluster has its own locks. The end of one leaves the other one alone.
    let leases = [eu.client.lease(Duration::from_secs(600)).await, us.client.lease(Duration::from_secs(600)).await];
    let [here, there] = leases.map(Result::unwrap);
    eu.client.write(Write::new().put_leased("lock", "eu", &here)).await.unwrap();
    us.client.write(Write::new().put_leased("lock", "us", &there)).await.unwrap();
    us.client.revoke(there).await.unwrap();
    settle(&[&eu, &us]).await;
    eu.compare(&us).await;
    us.compare(&eu).await;
    us.has(&expected).await;
    expected.extend(data(&[("lock", "eu"), ("old lock", "eu")]));
    eu.has(&expected).await;
    assert_eq!(eu.lost().await, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_joins_without_its_data_also_after_it_has_left() {
    let eu = Region::single("eu").await;
    let us = Region::single("us").await;
    eu.client.write(Write::new().put("kept", "eu").put("deleted", "eu")).await.unwrap();
    us.client.write(Write::new().put("kept", "us").put("own", "us")).await.unwrap();
    let invitation = eu.invite().await;
    assert!(eu.join(&invitation, false).await.unwrap_err().contains("cannot be linked to itself"));
    assert!(us.join(&invitation, false).await.unwrap_err().contains("has 2 keys"));
    let forged = v1::Invitation { secret: "guessed".into(), ..invitation.clone() };
    assert!(us.join(&forged, true).await.unwrap_err().contains("was used or has expired"));
    assert!(!us.join(&invitation, true).await.unwrap().kept_data);
    // No read succeeds until the cluster has all data.
    assert_eq!(until("a read", || us.data(), Result::is_ok).await.unwrap(), data(&[("kept", "eu"), ("deleted", "eu")]));
    assert!(us.join(&invitation, true).await.unwrap_err().contains("was used or has expired"));
    settle(&[&eu, &us]).await;

    // The tombstone of a delete waits for the other cluster, until the link is removed.
    cut(&[&eu]).await;
    eu.client.delete("deleted").await.unwrap();
    let list = until("a tombstone", || eu.list(), |list| list.markers == 1).await;
    assert_eq!(list.links[0].rpo_records, Some(1));
    eu.call(async |mut links| links.remove_link(v1::RemoveLinkRequest { name: "us".into() }).await).await.unwrap();
    until("no tombstone", || eu.list(), |list| list.markers == 0 && list.links.is_empty()).await;
    reconnect(&[&eu]);
    until("the refusal", || us.list(), |list| list.links[0].last_error.contains("does not have this link")).await;
    us.client.put("later", "us").await.unwrap();
    assert!(!us.join(&eu.invite().await, true).await.unwrap().kept_data);
    settle(&[&eu, &us]).await;
    for region in [&eu, &us] {
        region.has(&data(&[("kept", "eu")])).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_the_group_has_removed_brings_no_deleted_key_back() {
    let remove = async |region: &Region, name: &str| {
        let request = v1::RemoveLinkRequest { name: name.into() };
        region.call(async |mut links| links.remove_link(request.clone()).await).await.unwrap();
    };
    let eu = Region::single("eu").await;
    let us = Region::single("us").await;
    let asia = Region::single("asia").await;
    link(&us, &eu).await;
    link(&us, &asia).await;
    // Now neither eu nor a cluster that it reads from has a link to us.
    remove(&eu, "us").await;
    us.client.put("deleted", "us").await.unwrap();
    eu.client.write(Write::new().put("kept", "eu").delete("deleted")).await.unwrap();

    let invitation = eu.invite().await;
    assert!(us.join(&invitation, true).await.unwrap_err().contains("knows of no link to this one"));
    remove(&us, "asia").await;
    assert!(!us.join(&invitation, true).await.unwrap().kept_data);
    for region in [&us, &eu] {
        region.has(&data(&[("kept", "eu")])).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn a_restart_keeps_the_log_that_a_linked_cluster_has_not_read() {
    let mut eu = Region::single("eu").await;
    let us = Region::single("us").await;
    link(&eu, &us).await;
    // A cluster stores how far the other one has read together with that one's writes.
    us.client.put("from us", "v").await.unwrap();
    settle(&[&eu, &us]).await;
    cut(&[&eu, &us]).await;
    let unread = eu.client.put("unread", "v").await.unwrap().lsn;
    for n in 0..60 {
        eu.client.put("busy", vec![n; 1 << 20]).await.unwrap();
    }
    for _ in 0..3 {
        eu.node().stop();
        eu.cluster.start();
        eu.client.put("busy", "v").await.unwrap();
        assert!(eu.cluster.primary().await.storage.unwrap().oldest_log_lsn <= unread);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_waits_for_the_later_writes_of_a_linked_cluster() {
    let (eu, us) = tokio::join!(Region::single("eu"), Region::single("us"));
    link(&eu, &us).await;
    eu.client.write(Write::new().put("k/1", "good").put("k/2", "good").put("k/3", "good")).await.unwrap();
    let bad =
        eu.client.write(Write::new().put("k/1", "bad").put("k/2", "bad").delete("k/3")).await.unwrap().lsn.to_string();
    settle(&[&eu, &us]).await;
    cut(&[&us]).await;
    // The delete finds no key in either cluster.
    us.client.write(Write::new().put("k/2", "later").delete("k/3")).await.unwrap();
    let undo = |timeout| eu.cluster.nodes[0].run(&["undo", "--write", &bad, "--yes", "--timeout", timeout]);
    crate::support::check_refusal(&undo("3s"), "a link that is down", 1, &["the link to us is behind"]);
    reconnect(&[&us]);
    assert_eq!(undo("60s").status.code(), Some(3));
    us.has(&data(&[("k/1", "good"), ("k/2", "later")])).await;
}
