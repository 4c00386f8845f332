//! Starts etcd, and connects to servers of its API.

use std::process::Command;
use std::time::Duration;

use anyhow::{bail, ensure};
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::maintenance_client::MaintenanceClient;
use mainstay_proto::etcd::{PutRequest, RangeRequest, StatusRequest};
use tonic::transport::{Channel, Endpoint};

use super::{Store, start};
use crate::{Nodes, free_addrs};

/// The default of 2 GiB is too little for the old versions of large values.
const QUOTA: &str = "--quota-backend-bytes=8589934592";

/// A client of etcd.
#[derive(Clone, Debug)]
pub struct Etcd(pub Channel);

impl Etcd {
    /// Starts three nodes. Returns them with the primary's address, or `None` if etcd is not installed.
    ///
    /// # Errors
    /// The nodes do not start.
    pub async fn start() -> anyhow::Result<Option<(Nodes, String)>> {
        let mut nodes = Nodes::none()?;
        if Self::spawn(&mut nodes, &[QUOTA])?.is_none() {
            return Ok(None);
        }
        let primary = Self::primary(&nodes.endpoints).await?;
        Ok(Some((nodes, primary)))
    }

    /// Starts three nodes named `n0` to `n2` with additional arguments. Returns their peer URLs, or `None` if etcd is not installed.
    pub(crate) fn spawn(nodes: &mut Nodes, args: &[&str]) -> anyhow::Result<Option<Vec<String>>> {
        let [urls, peers] =
            [free_addrs(3)?, free_addrs(3)?].map(|all| Vec::from_iter(all.iter().map(|addr| format!("http://{addr}"))));
        let all: Vec<_> = peers.iter().enumerate().map(|(node, peer)| format!("n{node}={peer}")).collect();
        for (node, (url, peer)) in urls.into_iter().zip(&peers).enumerate() {
            let mut command = Command::new("etcd");
            command.args(["--name", &format!("n{node}"), "--initial-cluster", &all.join(",")]);
            command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
            command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
            command.arg("--data-dir").arg(nodes.data(node)).args(args);
            if !start(nodes, command, url)? {
                return Ok(None);
            }
        }
        Ok(Some(peers))
    }

    /// Waits until one of these nodes is the primary, and returns its URL.
    pub(crate) async fn primary(urls: &[String]) -> anyhow::Result<String> {
        for _ in 0..600 {
            for url in urls {
                let status = MaintenanceClient::new(Self::connect(url)?.0).status(StatusRequest {}).await;
                if status
                    .map(tonic::Response::into_inner)
                    .is_ok_and(|s| s.header.is_some_and(|h| h.member_id == s.leader))
                {
                    return Ok(url.clone());
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        bail!("the nodes did not elect a primary")
    }

    /// Creates a client with its own connection.
    ///
    /// # Errors
    /// The address is invalid.
    pub fn connect(url: &str) -> anyhow::Result<Self> {
        Ok(Self(Endpoint::from_shared(url.to_owned())?.tcp_nodelay(true).connect_lazy()))
    }

    /// Reads a range of keys in one request. Returns their number.
    pub(crate) async fn scan(&self, start: Vec<u8>, end: Vec<u8>) -> anyhow::Result<usize> {
        let range = RangeRequest { key: start.into(), range_end: end.into(), ..RangeRequest::default() };
        let mut kv = KvClient::new(self.0.clone()).max_decoding_message_size(usize::MAX);
        Ok(kv.range(range).await?.into_inner().kvs.len())
    }
}

impl Store for Etcd {
    async fn put(&self, key: Vec<u8>, value: Vec<u8>) -> anyhow::Result<()> {
        let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
        Ok(KvClient::new(self.0.clone()).put(put).await.map(drop)?)
    }

    async fn get(&self, key: Vec<u8>) -> anyhow::Result<()> {
        let range = RangeRequest { key: key.into(), ..RangeRequest::default() };
        let found = KvClient::new(self.0.clone()).range(range).await?.into_inner();
        ensure!(found.count == 1, "the key is missing");
        Ok(())
    }
}
