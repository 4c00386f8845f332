//! When a node tells systemd, Kubernetes and load balancers that it is ready.

use std::os::unix::net::UnixDatagram;

use crate::support::web::get;
use crate::support::{Cluster, Node, PATIENCE, Scratch, succeed, until};

/// The socket on which systemd receives the reports of a service.
struct Systemd(UnixDatagram);

impl Systemd {
    fn supervise(scratch: &Scratch, node: &mut Node) -> Self {
        let path = scratch.join(&format!("notify{}", node.id));
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        node.env.push(("NOTIFY_SOCKET".into(), path.display().to_string()));
        Self(socket)
    }

    fn wait_for(&self, expected: &str) {
        let mut message = [0; 100];
        loop {
            let length = self.0.recv(&mut message).unwrap_or_else(|e| panic!("no {expected}: {e}"));
            if String::from_utf8_lossy(&message[..length]).trim() == expected {
                return;
            }
        }
    }
}

async fn until_status(node: &Node, path: &str, expected: u16) {
    until(&format!("{expected} from {path}"), async || get(node, path), |(code, _)| *code == expected).await;
}

/// Starts a node whose repository has a base backup.
fn backed_up(scratch: &Scratch) -> Node {
    let mut node = Node::new(scratch, 9, &["--repository", &scratch.bucket()]);
    node.start();
    succeed(&["put", "a", "1", "--ack", "archived", "--endpoints", &node.client]);
    succeed(&["backup", "create", "--endpoints", &node.client]);
    node
}

#[test]
fn a_node_reports_to_systemd() {
    let scratch = Scratch::new();
    let mut node = Node::new(&scratch, 1, &[]);
    let systemd = Systemd::supervise(&scratch, &mut node);
    node.env.push(("WATCHDOG_USEC".into(), "300000".into()));
    node.start();
    systemd.wait_for("READY=1");
    systemd.wait_for("WATCHDOG=1");
    systemd.wait_for("WATCHDOG=1");
    node.stop();
    systemd.wait_for("STOPPING=1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_node_that_others_joined_reports_to_systemd_without_leading() {
    let scratch = Scratch::new();
    backed_up(&scratch).stop();
    let mut first = Node::new(&scratch, 1, &[]);
    succeed(&["restore", "--to-latest", "--repository", &scratch.bucket(), "--data", first.data.to_str().unwrap()]);
    let systemd = Systemd::supervise(&scratch, &mut first);
    first.start();
    systemd.wait_for("READY=1");
    let mut cluster = Cluster { nodes: vec![first], certificate: None };
    for (id, part) in [(2, "voter"), (3, "witness"), (4, "learner")] {
        cluster.newcomer(&scratch, id, part).start();
        until_status(cluster.node(id), "/readyz", 200).await;
    }
    cluster.whole().await;
    cluster.node(1).kill();
    cluster.node(2).kill();
    for without_primary in [3, 4] {
        until_status(cluster.node(without_primary), "/readyz", 503).await;
    }
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.node(1).start();
    systemd.wait_for("READY=1");
    assert_eq!(get(cluster.node(1), "/readyz").0, 503);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_is_ready_only_when_it_has_caught_up() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "sync", &[]);
    cluster.start();
    let id = cluster.whole().await.node_id % 3 + 1;
    let client = cluster.client();
    for loses_disk in [false, true] {
        cluster.node(id).kill();
        for n in 0..16 {
            client.put(format!("key{n}"), vec![n; 1 << 20]).await.unwrap();
        }
        let committed = cluster.primary().await.commit_lsn;
        let node = cluster.node(id);
        if loses_disk {
            std::fs::remove_dir_all(&node.data).unwrap();
        }
        node.start();
        until_status(node, "/readyz", 200).await;
        let status = until("the status", || client.status(&node.client), Result::is_ok).await.unwrap();
        assert!(status.applied_lsn >= committed, "{committed}: {status:?}");
        assert!(status.members.iter().any(|m| m.node_id == id && m.part == "voter"), "{status:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_is_ready_and_reports_its_lag() {
    let scratch = Scratch::new();
    backed_up(&scratch).stop();
    let mut standby = Node::new(&scratch, 1, &["--repository", &scratch.bucket(), "--standby"]);
    let systemd = Systemd::supervise(&scratch, &mut standby);
    standby.start();
    systemd.wait_for("READY=1");
    until_status(&standby, "/readyz", 200).await;
    until_status(&standby, "/replica?max_lag=3s", 200).await;
    assert_eq!(get(&standby, "/primary").0, 503);

    std::fs::rename(scratch.join("bucket"), scratch.join("gone")).unwrap();
    until_status(&standby, "/replica?max_lag=3s", 503).await;
    assert_eq!(get(&standby, "/readyz").0, 200, "it has caught up once");
    standby.kill();
    standby.start();
    assert_eq!(get(&standby, "/readyz").0, 503);
}
