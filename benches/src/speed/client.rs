//! One type for the clients of all systems that run in this process.

use anyhow::ensure;
use mainstay_client::{Client, Scan};

use super::http::Http;
use crate::peers::{Etcd, Redis, Store};

#[derive(Clone, Debug)]
pub(super) enum AnyClient {
    Mainstay(Client),
    Http(Http),
    Etcd(Etcd),
    Redis(Redis),
}

impl AnyClient {
    /// Reads these adjacent keys, which must all exist. `end` is the key after them.
    pub(super) async fn scan(&self, keys: &[Vec<u8>], end: &[u8]) -> anyhow::Result<()> {
        let start = &keys[0][..];
        let found = match self {
            Self::Mainstay(client) => count(client, Scan::range(start, end)).await?,
            Self::Http(client) => client.scan(start, end).await?,
            Self::Etcd(client) => client.scan(start.to_vec(), end.to_vec()).await?,
            // Redis does not order its keys, so it gets the easier task of reading keys that it is told.
            Self::Redis(client) => client.get_many(keys).await.map(|()| keys.len())?,
        };
        ensure!(found == keys.len(), "a scan has returned {found} of {} keys", keys.len());
        Ok(())
    }
}

async fn count(client: &Client, scan: Scan) -> anyhow::Result<usize> {
    let mut entries = client.scan(scan).await?;
    let mut count = 0;
    while entries.next().await?.is_some() {
        count += 1;
    }
    Ok(count)
}

impl Store for AnyClient {
    async fn put(&self, key: Vec<u8>, value: Vec<u8>) -> anyhow::Result<()> {
        match self {
            Self::Mainstay(client) => Store::put(client, key, value).await,
            Self::Http(client) => client.put(key, value).await,
            Self::Etcd(client) => client.put(key, value).await,
            Self::Redis(client) => client.put(key, value).await,
        }
    }

    async fn get(&self, key: Vec<u8>) -> anyhow::Result<()> {
        match self {
            Self::Mainstay(client) => Store::get(client, key).await,
            Self::Http(client) => client.get(key).await,
            Self::Etcd(client) => client.get(key).await,
            Self::Redis(client) => client.get(key).await,
        }
    }
}
