//! Leases over HTTP.

use serde_json::json;

use super::forwarding::pair;
use crate::support::Scratch;
use crate::support::api::Api;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_keys_of_a_lease_end_with_it_at_any_node() {
    let scratch = Scratch::new();
    let cluster = pair(&scratch, |_| ()).await;
    for node in &cluster.nodes {
        let api = Api::new(node);
        let granted = api.call("POST /v1/leases?ttl=10m", "").await;
        assert_eq!(granted.header("mainstay-forwarded"), (node.id == 2).then_some("true"));
        let lease = granted.json();
        let id = lease["id"].as_str().unwrap();
        assert_eq!(lease["ttl_ms"], 600_000);
        assert_eq!(api.call(&format!("POST /v1/leases/{id}"), "").await.json(), lease);
        let batch =
            |lease: &str| json!({"operations": [{"op": "put", "key": "b", "value": "", "lease": lease}]}).to_string();
        for (line, body, outcome) in [
            (&*format!("PUT /v1/kv/a?lease={id}"), "", "204"),
            ("POST /v1/batch", &*batch(id), "200"),
            ("GET /v1/kv/a", "", "200"),
            ("GET /v1/kv/b", "", "200"),
            (&format!("PUT /v1/kv/a?lease={id}&ttl=1m"), "", "400 BAD_REQUEST"),
            ("POST /v1/leases", "", "400 BAD_REQUEST"),
            ("POST /v1/leases?ttl=10ms", "", "400 BAD_REQUEST"),
            // The service would take the ID 0 for "no lease", and keep the key forever.
            ("PUT /v1/kv/a?lease=0", "", "400 BAD_REQUEST"),
            ("POST /v1/batch", &batch("0"), "400 BAD_REQUEST"),
            ("POST /v1/leases/0", "", "400 BAD_REQUEST"),
            ("DELETE /v1/leases/0", "", "400 BAD_REQUEST"),
            (&format!("DELETE /v1/leases/{id}"), "", "204"),
            (&format!("DELETE /v1/leases/{id}"), "", "204"),
            (&format!("POST /v1/leases/{id}"), "", "412 LEASE_GONE"),
            (&format!("PUT /v1/kv/a?lease={id}"), "", "412 LEASE_GONE"),
            ("GET /v1/kv/a", "", "404 NOT_FOUND"),
            ("GET /v1/kv/b", "", "404 NOT_FOUND"),
        ] {
            assert_eq!(api.call(line, body).await.outcome(), outcome, "node {}: {line} {body}", node.id);
        }
    }
}
