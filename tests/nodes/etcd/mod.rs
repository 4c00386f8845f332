//! Tests of the etcd API.

mod calls;
mod etcdctl;
mod forwarding;
mod gateway;
mod import;
mod leases;
mod locks;
mod model;
mod port;
mod prefixes;
mod range;
mod same_txn;
mod txn;
mod watch;

use std::process::{Child, Command, Stdio};
use std::time::Instant;

use bytes::Bytes;
use mainstay_engine::KeyRange;
use mainstay_proto::etcd::RangeRequest;
use tonic::transport::Channel;

use crate::support::{Cluster, PATIENCE, Scratch, TestNode, free_port};

/// Turns on the etcd port of a node that is not running.
pub(crate) fn enable(node: &mut TestNode) {
    node.args.extend(["--etcd-listen".to_owned(), format!("127.0.0.1:{}", free_port())]);
}

pub(crate) fn cluster(scratch: &Scratch, n: u64) -> Cluster {
    let mut cluster = Cluster::new(scratch, n, "quorum", &[]);
    cluster.nodes.iter_mut().for_each(enable);
    cluster.start();
    cluster
}

pub(crate) fn url(node: &TestNode) -> String {
    let scheme = if node.args.iter().any(|arg| arg == "--tls-cert") { "https" } else { "http" };
    format!("{scheme}://{}", node.args.iter().skip_while(|arg| *arg != "--etcd-listen").nth(1).unwrap())
}

/// Returns a connection without TLS. It connects again after a restart of the node.
pub(crate) fn channel(node: &TestNode) -> Channel {
    Channel::from_shared(url(node)).unwrap().connect_lazy()
}

pub(crate) fn bytes(text: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(text.as_ref())
}

pub(crate) fn prefix(prefix: &str) -> RangeRequest {
    let range_end = KeyRange::prefix(prefix.as_bytes()).end.into_encoded().into();
    RangeRequest { key: bytes(prefix), range_end, ..RangeRequest::default() }
}

/// The version of `etcd` and `etcdctl` that the tests compare with. Other versions have other answers and flags.
const VERSION: &str = "3.5";

/// Returns `etcd` or `etcdctl` from `PATH`. It must have the right version.
pub(crate) fn program(name: &str) -> Command {
    let out = Command::new(name).arg(if name == "etcd" { "--version" } else { "version" }).output();
    let printed = out.map(|out| String::from_utf8_lossy(&out.stdout).into_owned()).unwrap_or_default();
    // The first line is like "etcd Version: 3.5.16".
    let found = printed.lines().next().and_then(|line| line.split_whitespace().last()).unwrap_or("none");
    assert!(found.starts_with(&format!("{VERSION}.")), "this test needs {name} {VERSION} in PATH, and found {found}");
    Command::new(name)
}

/// A real etcd with one member.
pub(crate) struct RealEtcd {
    pub(crate) url: String,
    child: Child,
}

impl RealEtcd {
    pub(crate) fn start(scratch: &Scratch) -> Self {
        Self::start_with(scratch, |_| Vec::new())
    }

    /// Starts it with more flags, which may depend on its URL.
    pub(crate) fn start_with(scratch: &Scratch, flags: impl FnOnce(&str) -> Vec<String>) -> Self {
        let mut health = program("etcdctl");
        let url = format!("http://127.0.0.1:{}", free_port());
        let peer = format!("http://127.0.0.1:{}", free_port());
        let child = program("etcd")
            .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &format!("default={peer}"), "--data-dir"])
            .arg(scratch.join("etcd"))
            .args(flags(&url))
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(scratch.join("etcd.log")).unwrap())
            .spawn()
            .unwrap();
        let etcd = Self { url, child };
        health.args(["--endpoints", &etcd.url, "endpoint", "health"]);
        let end = Instant::now() + PATIENCE;
        while !health.output().unwrap().status.success() {
            assert!(Instant::now() < end, "etcd did not start");
        }
        etcd
    }
}

impl Drop for RealEtcd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
