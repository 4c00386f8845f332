//! When a node tells systemd, Kubernetes and load balancers that it is ready.

use std::io::Write;
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::ExitStatusExt;
use std::sync::{Arc, Condvar, Mutex, mpsc};

use mainstay_bucket::{Answer, Behavior, Bucket};

use crate::support::web::{get, http};
use crate::support::{
    Cluster, PATIENCE, Scratch, Signal, TestNode, check_refusal, json, kill_together, succeed, system, until,
};

/// The reports that systemd receives from a service.
struct Systemd(mpsc::Receiver<String>);

impl Systemd {
    fn supervise(scratch: &Scratch, node: &mut TestNode) -> Self {
        let path = scratch.join(&format!("notify{}", node.id));
        let socket = UnixDatagram::bind(&path).unwrap();
        node.env.push(("NOTIFY_SOCKET".into(), path.display().to_string()));
        let (reports, received) = mpsc::channel();
        // The node would block if the socket were full.
        std::thread::spawn(move || -> Option<()> {
            let mut message = [0; 1000];
            loop {
                let length = socket.recv(&mut message).ok()?;
                reports.send(String::from_utf8_lossy(&message[..length]).into_owned()).ok()?;
            }
        });
        Self(received)
    }

    /// Waits for a report that starts with this text.
    fn wait_for(&self, expected: &str) {
        let end = std::time::Instant::now() + PATIENCE;
        let next = || self.0.recv_timeout(end.saturating_duration_since(std::time::Instant::now()));
        while !next().unwrap_or_else(|e| panic!("no {expected}: {e}")).starts_with(expected) {}
    }
}

/// Makes a bucket hold back the requests for the objects whose names start with a prefix.
#[derive(Clone, Default)]
struct Hold(Arc<(Mutex<Option<String>>, Condvar)>);

impl Hold {
    fn new(bucket: &Bucket) -> Self {
        let hold = Self::default();
        let shared = Arc::clone(&hold.0);
        bucket.answer(move |request| {
            let is_held =
                |prefix: &mut Option<String>| prefix.as_ref().is_some_and(|p| request.object().starts_with(p));
            drop(shared.1.wait_while(shared.0.lock().unwrap(), is_held).unwrap());
            None
        });
        hold
    }

    fn set(&self, prefix: Option<&str>) {
        *self.0.0.lock().unwrap() = prefix.map(str::to_owned);
        self.0.1.notify_all();
    }
}

/// Checks that a node is alive and not ready, and that it tells systemd and `/readyz` what it is doing.
fn check_busy(node: &TestNode, systemd: &Systemd, step: &str) {
    systemd.wait_for(&format!("STATUS={step}"));
    assert_eq!(get(node, "/livez").0, 200);
    let (code, text) = get(node, "/readyz");
    assert!(code == 503 && text.contains(step), "{code} {text}");
}

async fn until_status(node: &TestNode, path: &str, expected: u16) {
    until(&format!("{expected} from {path}"), async || get(node, path), |(code, _)| *code == expected).await;
}

/// Starts a node whose repository has a base backup.
fn backed_up(scratch: &Scratch) -> TestNode {
    let mut node = TestNode::new(scratch, 9, &["--repository", &scratch.bucket()]);
    node.start();
    succeed(&["put", "a", "1", "--ack", "archived", "--endpoints", &node.client]);
    succeed(&["backup", "create", "--endpoints", &node.client]);
    node
}

#[test]
fn a_node_reports_to_systemd() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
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
    let mut first = TestNode::new(&scratch, 1, &[]);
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
    kill_together(&mut cluster.nodes[..2]);
    for without_primary in [3, 4] {
        until_status(cluster.node(without_primary), "/readyz", 503).await;
    }
    kill_together(&mut cluster.nodes);
    cluster.node(1).start();
    systemd.wait_for("READY=1");
    assert_eq!(get(cluster.node(1), "/readyz").0, 503);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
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
    let mut standby = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket(), "--standby"]);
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

#[test]
fn a_new_node_says_that_it_waits_for_its_bucket_and_stops_at_a_signal() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    Hold::new(&bucket).set(Some(""));
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket.url()]);
    let systemd = Systemd::supervise(&scratch, &mut node);
    node.spawn();
    check_busy(&node, &systemd, "waiting for the other nodes or the repository");
    systemd.wait_for("EXTEND_TIMEOUT_USEC=");
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_standby_that_may_only_read_reports_each_step_and_continues_after_a_signal() {
    let scratch = Scratch::new();
    let bucket = Bucket::start();
    let mut primary = TestNode::new(&scratch, 9, &["--repository", &bucket.url(), "--archive-interval-ms", "50"]);
    primary.start();
    primary.archived("old").await;
    succeed(&["backup", "create", "--endpoints", &primary.client]);
    primary.archived("a").await;
    let early = bucket.names("wal/");
    primary.archived("b").await;
    primary.stop();
    let last = bucket.names("wal/").pop().unwrap();
    let port = bucket.another_port();
    port.set(Behavior { read_only: true, ..Behavior::default() });
    let hold = Hold::new(&port);
    let mut standby = TestNode::new(&scratch, 1, &["--repository", &port.url(), "--standby"]);
    let systemd = Systemd::supervise(&scratch, &mut standby);

    for (held, step) in [("", "looking for the newest base backup"), ("manifest/", "restoring the newest base backup")]
    {
        hold.set(Some(held));
        standby.spawn();
        check_busy(&standby, &systemd, step);
        systemd.wait_for("EXTEND_TIMEOUT_USEC=");
        standby.stop();
    }

    // The ports open without the log. The plan reads only the header of the last object.
    let is_last = move |r: &mainstay_bucket::Request| r.object() == last && !r.headers.contains_key("range");
    port.answer(move |request| is_last(request).then(|| Answer::refusal(403, "AccessDenied", "Not now.")));
    standby.start();
    check_busy(&standby, &systemd, "cannot follow the archive");
    let status = json(&["status", "--endpoints", &standby.client], &[3]);
    assert!(status["sentences"][1].as_str().unwrap().contains("does not have everything"), "{status}");
    let promote = standby.run(&["cluster", "promote", "--accept-loss", "--yes", "--node", &standby.client]);
    let says = ["because it cannot read ", " archived record", "warning: ", "It has the writes up to"];
    check_refusal(&promote, "a standby that is behind", 1, &says);
    standby.stop();

    port.answer(|_| None);
    let before = port.requests().len();
    standby.start();
    until_status(&standby, "/readyz", 200).await;
    assert_eq!(standby.run(&["get", "b", "--stale"]).stdout, b"1");
    assert!(!port.requests()[before..].iter().any(|r| early.contains(&r.object())), "it reads the log again");
    // Each attempt at the restore says that it has no pin, and the last one that it has no restore point.
    // The usage of the disk depends on the machine.
    let log = standby.log();
    let warnings = log.lines().filter(|line| line.contains("WARN") && !line.contains("event=\"disk_filling\""));
    assert!(warnings.count() <= 4, "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signal_ends_a_node_that_is_about_to_restart() {
    let scratch = Scratch::new();
    backed_up(&scratch).stop();
    let mut standby = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket(), "--standby"]);
    standby.start();
    // The node waits two seconds for this request before it restarts.
    let mut unfinished = TcpStream::connect(http(&standby)).unwrap();
    unfinished.write_all(b"GET /livez HTTP/1.1\r\n").unwrap();
    standby.promote("--exercise");
    standby.signal(Signal::TERM);
    until("the end of the process", async || system::has_ended(standby.pid()), |ended| *ended).await;
    // On a busy machine, the signal may reach the new process before that can handle it.
    let end = standby.ended();
    assert!(end.success() || end.signal() == Some(15), "{end}: {}", standby.log());
}
