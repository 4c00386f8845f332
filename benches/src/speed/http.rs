//! A client of the HTTP API, with one connection.

use std::sync::Arc;

use anyhow::{Context, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use mainstay_status::format::text::unbase64;
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use crate::peers::Store;

#[derive(Clone, Debug)]
pub(super) struct Http(Arc<Mutex<SendRequest<Full<Bytes>>>>);

#[derive(Deserialize)]
struct Page<'a> {
    #[serde(borrow)]
    entries: Vec<Entry<'a>>,
    next_page: Option<String>,
}

#[derive(Deserialize)]
struct Entry<'a> {
    /// Random values are never text.
    value_base64: &'a str,
}

impl Http {
    pub(super) async fn connect(addr: &str) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(addr).await?;
        stream.set_nodelay(true)?;
        let (requests, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(Self(Arc::new(Mutex::new(requests))))
    }

    /// Returns the address of the node that is the primary now.
    pub(super) async fn primary(addrs: &[String]) -> anyhow::Result<String> {
        for addr in addrs {
            if Self::connect(addr).await?.call(Method::GET, "/primary", Vec::new()).await.is_ok() {
                return Ok(addr.clone());
            }
        }
        anyhow::bail!("no node is the primary")
    }

    /// Returns the body of a successful response.
    async fn call(&self, method: Method, path: &str, body: Vec<u8>) -> anyhow::Result<Bytes> {
        let request = Request::builder().method(method).uri(path).header("host", "localhost").body(body.into())?;
        let mut requests = self.0.lock().await;
        requests.ready().await?;
        let (head, body) = requests.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        ensure!(head.status.is_success(), "{path}: {}", String::from_utf8_lossy(&body));
        Ok(body)
    }

    /// Reads and decodes all pages of a range. Returns the number of entries.
    pub(super) async fn scan(&self, start: &[u8], end: &[u8]) -> anyhow::Result<usize> {
        let mut next = Some(format!("/v1/scan?start={}&end={}", str::from_utf8(start)?, str::from_utf8(end)?));
        let mut count = 0;
        while let Some(path) = next {
            let body = self.call(Method::GET, &path, Vec::new()).await?;
            let page: Page<'_> = serde_json::from_slice(&body).context("reading a page")?;
            for entry in page.entries {
                unbase64(entry.value_base64).context("a value is not base64")?;
                count += 1;
            }
            next = page.next_page;
        }
        Ok(count)
    }
}

fn path(key: &[u8]) -> anyhow::Result<String> {
    Ok(format!("/v1/kv/{}", str::from_utf8(key)?))
}

impl Store for Http {
    async fn put(&self, key: Vec<u8>, value: Vec<u8>) -> anyhow::Result<()> {
        self.call(Method::PUT, &path(&key)?, value).await.map(drop)
    }

    async fn get(&self, key: Vec<u8>) -> anyhow::Result<()> {
        self.call(Method::GET, &path(&key)?, Vec::new()).await.map(drop)
    }
}
