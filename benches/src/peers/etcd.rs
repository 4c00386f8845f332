//! Starts etcd, and connects to servers of its API.

use std::time::Duration;

use anyhow::{bail, ensure};
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::maintenance_client::MaintenanceClient;
use mainstay_proto::etcd::{PutRequest, RangeRequest, StatusRequest};
use tonic::transport::{Channel, Endpoint};

use super::{Store, port, start};
use crate::Nodes;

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
        let ports = (0..3).map(|_| Ok((port()?, port()?))).collect::<anyhow::Result<Vec<_>>>()?;
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let all: Vec<String> = ports.iter().map(|(_, peer)| format!("n{peer}={}", url(*peer))).collect();
        for (client, peer) in &ports {
            let dir = nodes.dir.path().join(peer.to_string()).display().to_string();
            let args = [
                ("--name", format!("n{peer}")),
                ("--data-dir", dir),
                ("--listen-client-urls", url(*client)),
                ("--advertise-client-urls", url(*client)),
                ("--listen-peer-urls", url(*peer)),
                ("--initial-advertise-peer-urls", url(*peer)),
                ("--initial-cluster", all.join(",")),
            ];
            let args: Vec<String> = args.into_iter().flat_map(|(name, value)| [name.to_owned(), value]).collect();
            if start(&mut nodes, "etcd", &args)?.is_none() {
                return Ok(None);
            }
        }
        let urls: Vec<_> = ports.iter().map(|(client, _)| url(*client)).collect();
        Ok(Some((nodes, Self::primary(&urls).await?)))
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
