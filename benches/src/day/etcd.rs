//! Three nodes of etcd. Its backup is a copy of its file, so a restore lacks the writes after that.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::request_op::Request;
use mainstay_proto::etcd::{PutRequest, RequestOp, TxnRequest};
use serde_json::Value;
use tokio::sync::{Mutex, Semaphore};

use super::data::{Expected, Pairs};
use super::{System, output};
use crate::Nodes;
use crate::peers::{Etcd, Store};

/// Time for a call with its retries, as in Mainstay's client.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of calls in progress. Mainstay's client allows as many reads and writes together.
const CALLS_MAX: usize = 2048;

pub(super) async fn is_installed() -> bool {
    let version = output(tokio::process::Command::new("etcd").arg("--version")).await;
    version.is_ok_and(|text| text.starts_with(b"etcd Version: 3.5.")) && etcdctl(&["version"]).await.is_ok()
}

async fn etcdctl(args: &[&str]) -> anyhow::Result<Vec<u8>> {
    output(tokio::process::Command::new("etcdctl").args(args)).await
}

/// Sends calls to the primary, and looks for it again after an error.
#[derive(Clone)]
pub(super) struct Client {
    urls: Arc<[String]>,
    calls: Arc<Semaphore>,
    primary: Arc<Mutex<Arc<Etcd>>>,
}

impl Client {
    async fn call<F: Future<Output = anyhow::Result<()>>>(&self, call: impl Fn(Etcd) -> F) -> anyhow::Result<()> {
        let attempts = async {
            let _permit = self.calls.acquire().await?;
            loop {
                let tried = Arc::clone(&*self.primary.lock().await);
                if call(Etcd::clone(&tried)).await.is_ok() {
                    return Ok(());
                }
                let mut primary = self.primary.lock().await;
                if Arc::ptr_eq(&primary, &tried) {
                    *primary = Arc::new(Etcd::connect(&Etcd::primary(&self.urls).await?)?);
                }
            }
        };
        tokio::time::timeout(TIMEOUT, attempts).await?
    }
}

impl Store for Client {
    async fn put(&self, key: Vec<u8>, value: Vec<u8>) -> anyhow::Result<()> {
        let key = &key;
        let value = &value;
        self.call(|etcd| async move { etcd.put(key.clone(), value.clone()).await }).await
    }

    async fn get(&self, key: Vec<u8>) -> anyhow::Result<()> {
        let key = &key;
        self.call(|etcd| async move { etcd.get(key.clone()).await }).await
    }
}

pub(super) struct Cluster {
    peers: Vec<String>,
    backup: PathBuf,
    nodes: Nodes,
}

impl System for Cluster {
    const NAME: &str = "etcd";
    type Client = Client;

    async fn start(_: &Path, dir: &Path) -> anyhow::Result<Self> {
        let mut nodes = Nodes::in_dir(dir);
        // It would log each slow request.
        let args = ["--quota-backend-bytes", &(8_u64 << 30).to_string(), "--log-level", "error"];
        let peers = Etcd::spawn(&mut nodes, &args)?.context("etcd is not installed")?;
        Ok(Self { peers, backup: dir.join("backup"), nodes })
    }

    fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    async fn client(&self) -> anyhow::Result<Client> {
        let primary = Arc::new(Etcd::connect(&Etcd::primary(&self.nodes.endpoints).await?)?);
        Ok(Client {
            urls: self.nodes.endpoints.clone().into(),
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            primary: Arc::new(Mutex::new(primary)),
        })
    }

    async fn put_all(client: &Client, pairs: Pairs) -> anyhow::Result<()> {
        let puts = pairs.into_iter().map(|(key, value)| PutRequest {
            key: key.into(),
            value: value.into(),
            ..PutRequest::default()
        });
        let success = puts.map(|put| RequestOp { request: Some(Request::RequestPut(put)) }).collect();
        let txn = &TxnRequest { success, ..TxnRequest::default() };
        client.call(|etcd| async move { Ok(KvClient::new(etcd.0).txn(txn.clone()).await.map(drop)?) }).await
    }

    async fn primary(&self) -> anyhow::Result<usize> {
        let primary = Etcd::primary(&self.nodes.endpoints).await?;
        self.nodes.endpoints.iter().position(|url| *url == primary).context("there is no primary")
    }

    async fn has(&self, node: usize, key: &str) -> bool {
        let get = ["get", key, "--consistency=s", "--command-timeout=1s", "--endpoints", &self.nodes.endpoints[node]];
        etcdctl(&get).await.is_ok_and(|found| !found.is_empty())
    }

    async fn back_up(&self) -> anyhow::Result<()> {
        let primary = Etcd::primary(&self.nodes.endpoints).await?;
        etcdctl(&["snapshot", "save", &self.backup.to_string_lossy(), "--endpoints", &primary]).await.map(drop)
    }

    async fn replace(&self, node: usize) -> anyhow::Result<()> {
        let primary = format!("--endpoints={}", Etcd::primary(&self.nodes.endpoints).await?);
        let name = format!("n{node}");
        let list: Value = serde_json::from_slice(&etcdctl(&["member", "list", "-w=json", &primary]).await?)?;
        let member = list["members"].as_array().into_iter().flatten().find(|member| member["name"] == name);
        let id = member.and_then(|member| member["ID"].as_u64()).context("the node is not a member")?;
        etcdctl(&["member", "remove", &format!("{id:x}"), &primary]).await?;
        etcdctl(&["member", "add", &name, "--peer-urls", &self.peers[node], &primary]).await?;
        self.nodes.add_argument(node, "--initial-cluster-state=existing");
        Ok(())
    }

    async fn restore(&self, to: &Path) -> anyhow::Result<()> {
        etcdctl(&["snapshot", "restore", &self.backup.to_string_lossy(), "--data-dir", &to.to_string_lossy()])
            .await
            .map(drop)
    }

    async fn verify(&self, restored: &Path, expected: Expected) -> anyhow::Result<()> {
        let status =
            etcdctl(&["snapshot", "status", "-w=json", &restored.join("member/snap/db").to_string_lossy()]).await?;
        let found = serde_json::from_slice::<Value>(&status)?["totalKey"].as_u64().unwrap_or(0);
        ensure!(found >= expected.imported, "the restore has only {found} keys");
        println!("the restore has {found} entries, as of the backup");
        Ok(())
    }
}
