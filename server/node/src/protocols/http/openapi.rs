//! `GET /v1/openapi.json`: the description of the HTTP port.
//!
//! The tests here compare it with the routes. `clients::http_openapi` in the server's tests compares it with a real node.

use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::response::IntoResponse;

pub(crate) const PATH: &str = "/v1/openapi.json";
const DOCUMENT: &str = include_str!("openapi.json");

pub(super) async fn document() -> impl IntoResponse {
    ([(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-cache"), (X_CONTENT_TYPE_OPTIONS, "nosniff")], DOCUMENT)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::Value;

    use super::*;
    use crate::protocols::http::routes::ROUTES;
    use crate::service::Code;

    #[test]
    fn the_document_has_exactly_the_paths_of_the_port() {
        // A router cannot list its paths.
        let console = include_str!("../../console/mod.rs").split(".route(").skip(1);
        let console = console.map(|call| call.split('"').nth(1).unwrap());
        let paths = ROUTES.iter().map(|route| route.path).chain(console).chain([PATH]);
        let served: BTreeSet<_> = paths.map(|path| path.replace("{*", "{")).collect();
        let document: Value = serde_json::from_str(DOCUMENT).unwrap();
        assert_eq!(BTreeSet::from_iter(document["paths"].as_object().unwrap().keys().cloned()), served);
    }

    #[test]
    fn the_document_has_the_version_and_the_error_codes_of_this_release() {
        let document: Value = serde_json::from_str(DOCUMENT).unwrap();
        assert_eq!(document["info"]["version"], env!("CARGO_PKG_VERSION"), "update openapi.json");
        let codes: Value = Code::ALL.iter().map(|code| code.as_str()).chain(["NOT_FOUND"]).collect();
        assert_eq!(document["components"]["schemas"]["Error"]["properties"]["code"]["enum"], codes);
    }
}
