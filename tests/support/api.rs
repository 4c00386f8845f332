//! A caller of the HTTP API. It retries what a real client would retry, because a busy machine can cause a failover at any time.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use mainstay_client::Tls;
use reqwest::header::HeaderMap;
use reqwest::{Certificate, Client, ClientBuilder, Response};
use serde_json::Value;
use tokio::time::timeout;

use super::{PATIENCE, TestNode, until};

/// Sends requests such as `GET /v1/scan` to one node, each on a new connection.
#[derive(Clone, Debug)]
pub struct Api {
    client: Client,
    url: String,
    token: Option<String>,
}

/// A complete response.
#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    pub headers: HeaderMap,
    pub text: String,
}

impl Reply {
    async fn of(response: Response) -> Self {
        let status = response.status().as_u16();
        let headers = response.headers().clone();
        Self { status, headers, text: timeout(PATIENCE, response.text()).await.unwrap().unwrap() }
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|e| panic!("{e}: {self:?}"))
    }

    /// Returns the status and the error code, such as `412 LEASE_GONE`, or only the status of a success.
    pub fn outcome(&self) -> String {
        match self.status {
            ..400 => self.status.to_string(),
            _ => format!("{} {}", self.status, self.json()["code"].as_str().unwrap()),
        }
    }

    /// Returns the LSN of a successful read or write.
    pub fn lsn(&self) -> u64 {
        assert!(self.status < 300, "{self:?}");
        self.header("mainstay-lsn").unwrap().parse().unwrap()
    }
}

impl Api {
    pub fn new(node: &TestNode) -> Self {
        Self::build(ClientBuilder::new().tls_certs_only([]), format!("http://{}", node.http), None)
    }

    /// Returns a caller with a token, for a node whose CA is in the directory `certs`.
    pub fn with_token(node: &TestNode, certs: &Path, token: &str) -> Self {
        let ca = Certificate::from_pem(&std::fs::read(certs.join("ca.crt")).unwrap()).unwrap();
        let address: SocketAddr = node.http.parse().unwrap();
        let client = ClientBuilder::new().tls_certs_only([ca]).resolve(Tls::NODE_NAME, address);
        Self::build(client, format!("https://{}:{}", Tls::NODE_NAME, address.port()), Some(token.to_owned()))
    }

    fn build(client: ClientBuilder, url: String, token: Option<String>) -> Self {
        let _ = mainstay_node::net::crypto_provider().install_default();
        Self { client: client.no_proxy().http1_only().pool_max_idle_per_host(0).build().unwrap(), url, token }
    }

    async fn begin(&self, line: &str, headers: &[&str], body: &str) -> Response {
        let (method, path) = line.split_once(' ').unwrap();
        let mut request = self.client.request(method.parse().unwrap(), format!("{}{path}", self.url));
        for (name, value) in headers.iter().map(|header| header.split_once(':').unwrap()) {
            request = request.header(name, value.trim());
        }
        let request = self.token.iter().fold(request, |request, token| request.bearer_auth(token));
        timeout(PATIENCE, request.body(body.to_owned()).send()).await.unwrap().unwrap()
    }

    /// Makes one attempt.
    pub async fn once(&self, line: &str, headers: &[&str], body: &str) -> Reply {
        Reply::of(self.begin(line, headers, body).await).await
    }

    /// Sends a request until its outcome is known. A write must be safe to repeat.
    pub async fn send(&self, line: &str, headers: &[&str], body: &str) -> Reply {
        until(line, || self.once(line, headers, body), |reply| !matches!(reply.status, 503 | 504)).await
    }

    /// Sends a request with a new idempotency key until its outcome is known.
    pub async fn call(&self, line: &str, body: &str) -> Reply {
        static CALLS: AtomicU64 = AtomicU64::new(0);
        self.send(line, &[&format!("idempotency-key: call-{}", CALLS.fetch_add(1, Relaxed))], body).await
    }

    /// Makes one attempt to start a watch. An empty `last_id` starts a new one.
    pub async fn watch_once(&self, query: &str, last_id: &str) -> Result<Watch, Reply> {
        let response = self.begin(&format!("GET /v1/watch?{query}"), &[&format!("last-event-id: {last_id}")], "").await;
        if response.status() != 200 {
            return Err(Reply::of(response).await);
        }
        let api = self.clone();
        let query = query.to_owned();
        let last_id = last_id.to_owned();
        Ok(Watch { api, query, last_id, response, unread: Vec::new() })
    }

    /// Starts a watch after an event, or returns why that will never work.
    pub async fn resume(&self, query: &str, last_id: &str) -> Result<Watch, Reply> {
        let is_final = |watch: &Result<Watch, Reply>| !watch.as_ref().is_err_and(|reply| reply.status == 503);
        until("a watch", || self.watch_once(query, last_id), is_final).await
    }

    /// Starts a watch, and takes the first event, which has its position.
    pub async fn watch(&self, query: &str) -> Watch {
        let mut watch = self.resume(query, "").await.unwrap();
        assert_eq!(watch.next("progress").await.name, "progress");
        watch
    }
}

/// A server-sent event. A comment has the name `heartbeat`.
#[derive(Debug)]
pub struct Event {
    pub name: String,
    pub data: Value,
}

/// An open watch.
#[derive(Debug)]
pub struct Watch {
    api: Api,
    query: String,
    /// The ID of the last event that had one.
    pub last_id: String,
    response: Response,
    unread: Vec<u8>,
}

impl Watch {
    pub fn headers(&self) -> &HeaderMap {
        self.response.headers()
    }

    /// Returns the next event of this connection.
    async fn read(&mut self) -> Event {
        let end = loop {
            match self.unread.windows(2).position(|pair| pair == b"\n\n") {
                Some(end) => break end + 2,
                None => self.unread.extend(self.response.chunk().await.unwrap().expect("the stream has ended")),
            }
        };
        let mut event = Event { name: "message".to_owned(), data: Value::Null };
        for line in String::from_utf8(self.unread.drain(..end).collect()).unwrap().trim_end().lines() {
            match line.split_once(": ") {
                Some(("event", name)) => name.clone_into(&mut event.name),
                Some(("id", id)) => id.clone_into(&mut self.last_id),
                Some(("data", data)) => event.data = serde_json::from_str(data).unwrap(),
                None if line == ":" => "heartbeat".clone_into(&mut event.name),
                _ => panic!("{line:?} is not a line of an event"),
            }
        }
        event
    }

    /// Skips heartbeats and progress until an event has this name. Also returns any write, and any failure that is final.
    /// After a temporary failure, the watch resumes at the same node, unless `name` is `failure`.
    pub async fn next(&mut self, name: &str) -> Event {
        let next = async {
            loop {
                let event = self.read().await;
                let is_temporary = event.data["code"] == "NOT_READY" || event.data["code"] == "NOT_PRIMARY";
                if is_temporary && event.name != name {
                    *self = self.api.resume(&self.query, &self.last_id).await.unwrap();
                } else if [name, "message", "failure"].contains(&&*event.name) {
                    return event;
                }
            }
        };
        timeout(PATIENCE, next).await.unwrap_or_else(|_| panic!("the watch sends no {name}"))
    }

    /// Returns the next write.
    pub async fn change(&mut self) -> Value {
        let event = self.next("message").await;
        assert_eq!(event.name, "message", "{event:?}");
        event.data
    }

    /// Returns the error that ends the stream. No write may come before it.
    pub async fn failure(mut self) -> Value {
        let event = self.next("failure").await;
        assert_eq!(event.name, "failure", "{event:?}");
        let rest = timeout(PATIENCE, self.response.chunk()).await.unwrap().unwrap();
        assert!(rest.is_none() && self.unread.is_empty(), "the stream continues: {rest:?}");
        event.data
    }
}
