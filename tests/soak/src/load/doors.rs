//! The ports through which the load reaches a cluster: the client library, HTTP and etcd's API.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use mainstay_client::{Client, ErrorClass, Tls, Write};
use serde_json::{Value, json};

use crate::ledger::Outcome;
use crate::node::{CLIENT_PORT, ETCD_PORT, HTTP_PORT};

const TIMEOUT: Duration = Duration::from_secs(2);

/// Connections to the members of a cluster.
#[derive(Debug)]
pub(crate) struct Doors {
    pub(crate) native: Client,
    ips: Vec<String>,
    /// A client for each node, because all certificates have the same name.
    web: Vec<reqwest::Client>,
    token: Option<String>,
    uses_tls: bool,
}

impl Doors {
    /// `ca` is the certificate of the CA if the cluster uses TLS, and `token` that of a user if it has users.
    pub(crate) fn new(ips: Vec<String>, ca: Option<Vec<u8>>, token: Option<String>) -> anyhow::Result<Self> {
        let mut native =
            Client::builder().endpoints(ips.iter().map(|ip| format!("{ip}:{CLIENT_PORT}"))).timeout(TIMEOUT);
        if let Some(ca) = &ca {
            native = native.tls(Tls::new(ca));
        }
        if let Some(token) = &token {
            native = native.token(token).token_without_tls();
        }
        let web = |ip: &String| {
            let ca = ca.iter().map(|ca| reqwest::Certificate::from_pem(ca)).collect::<Result<Vec<_>, _>>()?;
            let builder = reqwest::Client::builder().no_proxy().timeout(TIMEOUT).tls_certs_only(ca);
            anyhow::Ok(builder.resolve(Tls::NODE_NAME, format!("{ip}:0").parse()?).build()?)
        };
        let web = ips.iter().map(web).collect::<anyhow::Result<_>>()?;
        Ok(Self { native: native.connect()?, ips, web, token, uses_tls: ca.is_some() })
    }

    pub(super) async fn write(&self, write: Write) -> Outcome {
        match self.native.write(write).await {
            Ok(written) => Outcome::acked(&written.level, written.epoch),
            Err(e) if e.class() == ErrorClass::Indeterminate => Outcome::Unknown,
            Err(_) => Outcome::Refused,
        }
    }

    /// Prepares a request to any member.
    fn request(&self, method: reqwest::Method, port: u16, path: &str) -> reqwest::RequestBuilder {
        let node = fastrand::usize(..self.ips.len());
        let (scheme, host) = if self.uses_tls { ("https", Tls::NODE_NAME) } else { ("http", &self.ips[node][..]) };
        let request = self.web[node].request(method, format!("{scheme}://{host}:{port}{path}"));
        self.token.iter().fold(request, reqwest::RequestBuilder::bearer_auth)
    }

    pub(super) async fn http_put(&self, key: &str, value: &str) -> Outcome {
        let request = self.request(reqwest::Method::PUT, HTTP_PORT, &format!("/v1/kv/{key}"));
        let Ok(response) = request.body(value.to_owned()).send().await else { return Outcome::Unknown };
        let header = |name| response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        match response.status().as_u16() {
            200..300 => Outcome::acked(header("mainstay-ack"), header("mainstay-epoch").parse().unwrap_or(0)),
            400..500 | 503 | 507 => Outcome::Refused,
            _ => Outcome::Unknown,
        }
    }

    /// Creates keys in a transaction of etcd, if the first one does not exist.
    pub(super) async fn etcd_create(&self, keys: &[String], value: &str) -> Outcome {
        let encode = |text: &str| BASE64_STANDARD.encode(text);
        let puts: Vec<_> =
            keys.iter().map(|key| json!({"request_put": {"key": encode(key), "value": encode(value)}})).collect();
        let absent = json!({"key": encode(&keys[0]), "target": "CREATE", "result": "EQUAL", "create_revision": "0"});
        let body = json!({"compare": [absent], "success": puts}).to_string();
        let answer = async {
            self.request(reqwest::Method::POST, ETCD_PORT, "/v3/kv/txn").body(body).send().await?.text().await
        };
        let answer: Value = answer.await.ok().and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
        if answer["succeeded"] == true { Outcome::acked("committed", 0) } else { Outcome::Unknown }
    }
}
