//! The ports through which the load reaches a cluster: the client library, HTTP and etcd's API.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use mainstay_client::{Cache, Client, ErrorClass, Tls, Write};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use crate::ledger::Outcome;
use crate::node::{CLIENT_PORT, ETCD_PORT, HTTP_PORT};

const TIMEOUT: Duration = Duration::from_secs(2);

/// The credentials of the load. Only HTTP and etcd's API take the password.
#[derive(Clone, Debug)]
pub(crate) struct User {
    pub(crate) name: &'static str,
    pub(crate) token: String,
    pub(crate) password: Option<&'static str>,
}

/// Connections to the members of a cluster.
#[derive(Debug)]
pub(crate) struct ProtocolClients {
    pub(crate) native: Client,
    cache: OnceCell<Cache>,
    ips: Vec<String>,
    /// A client for each node, because all certificates have the same name.
    web: Vec<reqwest::Client>,
    user: Option<User>,
    uses_tls: bool,
}

impl ProtocolClients {
    /// `ca` is the certificate of the CA if the cluster uses TLS.
    pub(crate) fn new(ips: Vec<String>, ca: Option<Vec<u8>>, user: Option<User>) -> anyhow::Result<Self> {
        let mut native =
            Client::builder().endpoints(ips.iter().map(|ip| format!("{ip}:{CLIENT_PORT}"))).timeout(TIMEOUT);
        if let Some(ca) = &ca {
            native = native.tls(Tls::new(ca));
        }
        if let Some(user) = &user {
            native = native.token(&user.token).token_without_tls();
        }
        let web = |ip: &String| {
            let ca = ca.iter().map(|ca| reqwest::Certificate::from_pem(ca)).collect::<Result<Vec<_>, _>>()?;
            let builder = reqwest::Client::builder().no_proxy().timeout(TIMEOUT).tls_certs_only(ca);
            anyhow::Ok(builder.resolve(Tls::NODE_NAME, format!("{ip}:0").parse()?).build()?)
        };
        let web = ips.iter().map(web).collect::<anyhow::Result<_>>()?;
        Ok(Self { native: native.connect()?, cache: OnceCell::new(), ips, web, user, uses_tls: ca.is_some() })
    }

    pub(super) async fn write(&self, write: Write) -> Outcome {
        match self.native.write(write).await {
            Ok(written) => Outcome::acked(&written.level, written.epoch),
            Err(e) if e.class() == ErrorClass::Indeterminate => Outcome::Unknown,
            Err(_) => Outcome::Refused,
        }
    }

    /// Returns the cache of all keys, once it could be loaded.
    pub(super) async fn cache(&self) -> Option<&Cache> {
        self.cache.get_or_try_init(|| self.native.cache(super::PREFIX)).await.ok()
    }

    fn any_member(&self) -> usize {
        fastrand::usize(..self.ips.len())
    }

    fn request(&self, node: usize, method: Method, port: u16, path: &str) -> reqwest::RequestBuilder {
        let (scheme, host) = if self.uses_tls { ("https", Tls::NODE_NAME) } else { ("http", &self.ips[node][..]) };
        self.web[node].request(method, format!("{scheme}://{host}:{port}{path}"))
    }

    pub(super) async fn http_put(&self, key: &str, value: &str) -> Outcome {
        let request = self.request(self.any_member(), Method::PUT, HTTP_PORT, &format!("/v1/kv/{key}"));
        let request = match &self.user {
            Some(User { name, password: Some(password), .. }) => request.basic_auth(name, Some(password)),
            Some(user) => request.bearer_auth(&user.token),
            None => request,
        };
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
        let token = match &self.user {
            Some(User { name, password: Some(password), .. }) => {
                let login = json!({"name": name, "password": password});
                let answer = self.etcd_call("/v3/auth/authenticate", None, &login).await;
                let Some(token) = answer["token"].as_str() else { return Outcome::Refused };
                Some(token.to_owned())
            }
            user => user.as_ref().map(|user| user.token.clone()),
        };
        let answer = self.etcd_call("/v3/kv/txn", token, &json!({"compare": [absent], "success": puts})).await;
        if answer["succeeded"] == true { Outcome::acked("committed", 0) } else { Outcome::Unknown }
    }

    /// Posts `body` to the etcd gateway of any member. Returns null if there is no response.
    async fn etcd_call(&self, path: &str, token: Option<String>, body: &Value) -> Value {
        let request = self.request(self.any_member(), Method::POST, ETCD_PORT, path).body(body.to_string());
        let request = token.into_iter().fold(request, reqwest::RequestBuilder::bearer_auth);
        let answer = async { request.send().await?.text().await };
        answer.await.ok().and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
    }
}
