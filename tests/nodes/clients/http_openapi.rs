//! Compares the OpenAPI document that a node serves with what the node accepts and responds.

use std::collections::BTreeSet;

use boon::{Compiler, Schemas};
use reqwest::header::HeaderMap;
use serde_json::{Value, json};

use super::http_keys::started;
use crate::support::api::{Api, Reply};
use crate::support::{Cluster, Scratch, until};

/// The headers that belong to HTTP or to browsers, and not to the API.
const GENERAL_HEADERS: [&str; 8] = [
    "cache-control",
    "content-length",
    "content-security-policy",
    "content-type",
    "date",
    "transfer-encoding",
    "x-accel-buffering",
    "x-content-type-options",
];
const CONSOLE: &str = "mainstay-console: 1";

/// The document. Its parts are named by JSON pointers.
struct Document {
    json: Value,
    compiler: Compiler,
    schemas: Schemas,
    /// The operations that have had a successful response.
    seen: BTreeSet<String>,
}

fn child(pointer: &str, name: &str) -> String {
    format!("{pointer}/{}", name.replace('/', "~1"))
}

fn operation(method: &str, path: &str) -> String {
    child(&child("/paths", path), &method.to_lowercase())
}

impl Document {
    async fn of(api: &Api) -> Self {
        let json = api.call("GET /v1/openapi.json", "").await.json();
        let mut compiler = Compiler::new();
        compiler.add_resource("urn:openapi", json.clone()).unwrap();
        Self { json, compiler, schemas: Schemas::new(), seen: BTreeSet::new() }
    }

    /// Follows a reference. Returns the pointer of the part, and the part.
    fn find(&self, pointer: &str) -> Option<(String, Value)> {
        let part = self.json.pointer(pointer)?;
        match part["$ref"].as_str() {
            Some(target) => self.find(&target[1..]),
            None => Some((pointer.to_owned(), part.clone())),
        }
    }

    fn names(&self, pointer: &str) -> Vec<String> {
        self.json.pointer(pointer).and_then(Value::as_object).into_iter().flat_map(|o| o.keys().cloned()).collect()
    }

    fn methods(&self, path: &str) -> BTreeSet<String> {
        let names = self.names(&child("/paths", path)).into_iter();
        names.filter(|name| name != "parameters").map(|name| name.to_uppercase()).collect()
    }

    /// Returns the names of the parameters in the `query` or the `header`.
    fn parameters(&self, operation: &str, place: &str) -> BTreeSet<String> {
        let all = (0..).map_while(|n| self.find(&format!("{operation}/parameters/{n}")));
        all.filter(|(_, p)| p["in"] == place).map(|(_, p)| p["name"].as_str().unwrap().to_owned()).collect()
    }

    fn validate(&mut self, schema: &str, value: &Value) {
        let location = format!("urn:openapi#{}", schema.replace('{', "%7B").replace('}', "%7D"));
        let compiled = self.compiler.compile(&location, &mut self.schemas).unwrap();
        self.schemas.validate(value, compiled).unwrap_or_else(|e| panic!("{value}: {e:#}"));
    }

    /// Checks the status and the headers of a response. Returns the part that describes its body, if it has one.
    fn check_head(&mut self, operation: &str, status: u16, headers: &HeaderMap) -> Option<String> {
        let listed = self.find(&format!("{operation}/responses/{status}"));
        let response =
            listed.or_else(|| self.find(&format!("{operation}/responses/default")).filter(|_| status >= 400));
        let (response, _) = response.unwrap_or_else(|| panic!("{operation} lacks the status {status}"));
        let documented = self.names(&format!("{response}/headers"));
        for name in headers.keys().map(|name| name.as_str()).filter(|name| !GENERAL_HEADERS.contains(name)) {
            assert!(documented.iter().any(|known| known == name), "{response} lacks the header {name}");
        }
        for name in documented {
            let (pointer, header) = self.find(&format!("{response}/headers/{name}")).unwrap();
            let Some(text) = headers.get(&name).map(|value| value.to_str().unwrap()) else {
                assert_ne!(header["required"], true, "{response} requires the header {name}");
                continue;
            };
            let value = if header["schema"]["type"] == "string" { json!(text) } else { text.parse().unwrap() };
            self.validate(&format!("{pointer}/schema"), &value);
        }
        self.seen.extend((status < 400).then(|| operation.to_owned()));
        let kind = headers.get("content-type").and_then(|kind| kind.to_str().unwrap().split(';').next());
        assert_eq!(self.names(&format!("{response}/content")), kind.as_slice(), "{response}");
        kind.map(|kind| child(&format!("{response}/content"), kind))
    }

    /// Sends a request until it has this status. Checks that response, and the request if it is meant to succeed.
    async fn exchange(&mut self, api: &Api, line: &str, headers: &[&str], body: &str, status: u16) -> Reply {
        let (method, path) = line.split('?').next().unwrap().split_once(' ').unwrap();
        let matches =
            |known: &String| known.split_once('{').map_or(known == path, |(start, _)| path.starts_with(start));
        let operation = operation(method, &self.names("/paths").into_iter().find(matches).unwrap());
        let known = self.parameters(&operation, "header");
        assert!(headers.iter().all(|h| known.contains(h.split(':').next().unwrap())), "{line}: {headers:?}");
        let schema = format!("{operation}/requestBody/content/application~1json/schema");
        if status < 400 && self.find(&schema).is_some() {
            self.validate(&schema, &body.parse().unwrap());
        }
        let reply = until(line, || api.once(line, headers, body), |reply| reply.status == status).await;
        match self.check_head(&operation, reply.status, &reply.headers) {
            Some(content) if content.ends_with("json") => self.validate(&format!("{content}/schema"), &reply.json()),
            Some(content) if content.ends_with("plain") => {
                self.validate(&format!("{content}/schema"), &json!(reply.text))
            }
            _ => {}
        }
        reply
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_document_has_exactly_the_methods_and_the_parameters_that_a_node_accepts() {
    let scratch = Scratch::new();
    let node = started(&scratch);
    let api = Api::new(&node);
    let document = Document::of(&api).await;
    let list = |text: &str| BTreeSet::from_iter(text.split(',').map(|word| word.trim().to_owned()));
    for path in document.names("/paths") {
        let url = path.split_once('{').map_or(path.clone(), |(start, _)| format!("{start}1"));
        let refused = api.send(&format!("PATCH {url}"), &[CONSOLE], "").await;
        let mut allowed = list(refused.header("allow").unwrap_or_else(|| panic!("{path}: {refused:?}")));
        allowed.remove("HEAD");
        assert_eq!(document.methods(&path), allowed, "{path}");
        // `/readyz` has parameters, but it ignores unknown ones.
        for method in allowed.iter().filter(|_| path != "/readyz") {
            let line = format!("{method} {url}?unknown");
            // A health check may fail with 503 for as long as the node runs.
            let reply = match path.starts_with("/v1/") {
                true => api.send(&line, &[CONSOLE], "").await,
                false => api.once(&line, &[], "").await,
            };
            let error = (reply.status == 400).then(|| reply.json()["error"].as_str().unwrap().to_owned());
            let accepted = error.and_then(|error| Some(list(error.split_once("; expected ")?.1)));
            assert_eq!(document.parameters(&operation(method, &path), "query"), accepted.unwrap_or_default(), "{line}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_operation_responds_as_the_document_says() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &["--repository", &scratch.bucket()]);
    cluster.start();
    let primary = cluster.settled().await.node_id;
    let api = Api::new(cluster.node(primary % 3 + 1));
    let mut document = Document::of(&api).await;
    let before = api.call("PUT /v1/kv/first", "").await.lsn();
    check_keys(&mut document, &api).await;
    for path in ["cluster", "trend", "events", "traffic", "backups", "openapi.json"] {
        document.exchange(&api, &format!("GET /v1/{path}"), &[], "", 200).await;
    }
    for path in ["livez", "readyz?verbose", "metrics", "", "console.css", "console.js", "runbooks/no-primary"] {
        document.exchange(&api, &format!("GET /{path}"), &[], "", 200).await;
    }
    for (line, headers, status) in [
        ("GET /runbooks/none", &[][..], 404),
        ("GET /replica?max_lag=1us", &[], 503),
        ("GET /v1/watch?key=a&after=1", &["last-event-id: 1/1/"], 410),
        ("POST /v1/backups", &[], 403),
        ("POST /v1/backups", &[CONSOLE], 200),
        ("POST /v1/switchover", &[CONSOLE], 200),
    ] {
        document.exchange(&api, line, headers, "", status).await;
    }
    for line in ["GET /primary", "GET /replica"] {
        let replies =
            || futures::future::join_all(cluster.nodes.iter().map(async |n| Api::new(n).once(line, &[], "").await));
        for reply in until(line, replies, |replies| replies.iter().any(|reply| reply.status == 200)).await {
            document.check_head(&operation("GET", &line[4..]), reply.status, &reply.headers);
        }
    }

    let last = api.call("PUT /v1/kv/last", "").await.lsn();
    let mut watch = api.watch(&format!("prefix=&after={before}")).await;
    let events = document.check_head(&operation("GET", "/v1/watch"), 200, watch.headers()).unwrap() + "/x-events";
    let mut reached = before;
    while reached < last {
        let change = watch.change().await;
        document.validate(&format!("{events}/message"), &change);
        document.validate("/components/schemas/EventId", &json!(watch.last_id));
        reached = change["lsn"].as_u64().unwrap();
    }
    let mut watch = api.resume("key=none", "").await.unwrap();
    document.validate(&format!("{events}/progress"), &watch.next("progress").await.data);
    cluster.node(primary % 3 + 1).stop();
    document.validate(&format!("{events}/failure"), &watch.failure().await);

    for path in document.names("/paths") {
        for method in document.methods(&path) {
            assert!(document.seen.contains(&operation(&method, &path)), "add {method} {path} to this test");
        }
    }
}

/// Sends the requests for keys and leases, with every optional field of their responses.
async fn check_keys(document: &mut Document, api: &Api) {
    let lease = document.exchange(api, "POST /v1/leases?ttl=10m", &[], "", 200).await.json();
    let id = lease["id"].as_str().unwrap();
    let batch = json!({
        "conditions": [{"key": "a", "exists": true}, {"key": "none", "version": 0}, {"key": "a", "value_base64": "MQ=="}],
        "operations": [
            {"op": "put", "key_base64": "/w==", "value_base64": "AAE=", "ttl": "1h"},
            {"op": "put", "key": "b", "value": "", "lease": id},
            {"op": "increment", "key": "n", "by": 2},
            {"op": "delete", "key": "first"},
            {"op": "delete_prefix", "key_base64": "/g=="},
        ],
    });
    let conflict =
        r#"{"conditions": [{"range": {"lsn": 1, "keys": 0}}], "operations": [{"op": "delete", "key": "a"}]}"#;
    for (line, headers, body, status) in [
        ("PUT /v1/kv/a?ttl=1h", &["idempotency-key: 1", "mainstay-ack: replicated"][..], "1", 204),
        ("PUT /v1/kv/a", &["idempotency-key: 1"], "2", 422),
        ("PUT /v1/kv/a", &["idempotency-key: 2", "if-none-match: *", "mainstay-unanswered: 1"], "2", 412),
        ("PUT /v1/kv/a?ttl=never", &[], "", 400),
        ("POST /v1/kv/n?increment=-7", &[], "", 200),
        ("POST /v1/batch", &[], &batch.to_string(), 200),
        ("POST /v1/batch", &[], conflict, 412),
        ("GET /v1/kv/a", &[], "", 200),
        ("GET /v1/kv/a", &["mainstay-cluster: 1/1/1"], "", 409),
        ("GET /v1/kv/none", &[], "", 404),
        ("POST /v1/get?transaction=true", &[], r#"{"keys": ["a", "none"]}"#, 200),
        ("POST /v1/get?transaction=true", &[], r#"{"keys_base64": ["/w=="]}"#, 200),
        ("GET /v1/scan", &[], "", 200),
        ("GET /v1/scan?limit=1&keys_only=true&transaction=true", &[], "", 200),
        ("GET /v1/history?prefix=", &[], "", 200),
        ("GET /v1/usage", &[], "", 200),
        ("DELETE /v1/kv/a", &["idempotency-key: 3", "if-match: *"], "", 204),
        (&format!("POST /v1/leases/{id}"), &[], "", 200),
        (&format!("DELETE /v1/leases/{id}"), &[], "", 204),
        (&format!("POST /v1/leases/{id}"), &[], "", 412),
    ] {
        document.exchange(api, line, headers, body, status).await;
    }
}
