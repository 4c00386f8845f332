//! The table of the HTTP requests for keys and leases. The router, the gate, the quotas, the metrics and the forwarding all read it,
//! so none of them can miss a request. A new entry also belongs in `openapi.json`.

use axum::http::Method;
use axum::routing::{MethodFilter, MethodRouter, on};

use super::{batch, get, history, kv, lease, scan, usage, watch};
use crate::access::{Action, CallKind};
use crate::admin::Node;
use crate::metrics::RequestKind;
use crate::protocols::forward::RequestEffect;

/// A method with its path.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) method: Method,
    /// Only its last part can be a parameter.
    pub(crate) path: &'static str,
    pub(crate) rules: RouteRules,
    pub(super) handler: fn(MethodFilter) -> MethodRouter<Node>,
}

/// How the layers before the handler treat a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RouteRules {
    /// What the caller's role must allow. The handler checks the keys.
    pub(crate) action: Action,
    pub(crate) counts_as: RequestKind,
    pub(crate) quota: CallKind,
    /// `None` if each node serves the request itself.
    pub(super) forwarded_as: Option<RequestEffect>,
}

const GET: RouteRules = RouteRules {
    action: Action::Read,
    counts_as: RequestKind::Get,
    quota: CallKind::Single,
    forwarded_as: Some(RequestEffect::Read),
};
const SCAN: RouteRules = RouteRules { counts_as: RequestKind::Scan, ..GET };
const OTHER_READ: RouteRules = RouteRules { counts_as: RequestKind::Other, ..GET };
const WATCH: RouteRules =
    RouteRules { counts_as: RequestKind::Watch, quota: CallKind::Watch, forwarded_as: None, ..GET };
const WRITE: RouteRules = RouteRules {
    action: Action::Write,
    counts_as: RequestKind::Write,
    quota: CallKind::Single,
    forwarded_as: Some(RequestEffect::Write),
};
/// A second grant leaves only an empty lease, which ends by itself.
const LEASE: RouteRules =
    RouteRules { counts_as: RequestKind::Other, forwarded_as: Some(RequestEffect::RepeatableWrite), ..WRITE };
/// A renewal writes nothing to the log.
const RENEWAL: RouteRules = RouteRules { quota: CallKind::KeepAlive, forwarded_as: Some(RequestEffect::Read), ..LEASE };

const KEY: &str = "/v1/kv/{*key}";
const LEASE_ID: &str = "/v1/leases/{id}";

pub(crate) static ROUTES: [Route; 13] = [
    Route { method: Method::GET, path: KEY, rules: GET, handler: |m| on(m, kv::read) },
    Route { method: Method::PUT, path: KEY, rules: WRITE, handler: |m| on(m, kv::put) },
    Route { method: Method::DELETE, path: KEY, rules: WRITE, handler: |m| on(m, kv::delete) },
    Route { method: Method::POST, path: KEY, rules: WRITE, handler: |m| on(m, kv::increment) },
    Route { method: Method::POST, path: "/v1/get", rules: GET, handler: |m| on(m, get::get) },
    Route { method: Method::POST, path: "/v1/batch", rules: WRITE, handler: |m| on(m, batch::batch) },
    Route { method: Method::GET, path: scan::PATH, rules: SCAN, handler: |m| on(m, scan::scan) },
    Route { method: Method::GET, path: "/v1/watch", rules: WATCH, handler: |m| on(m, watch::watch) },
    Route { method: Method::GET, path: "/v1/history", rules: OTHER_READ, handler: |m| on(m, history::history) },
    Route { method: Method::GET, path: "/v1/usage", rules: OTHER_READ, handler: |m| on(m, usage::usage) },
    Route { method: Method::POST, path: "/v1/leases", rules: LEASE, handler: |m| on(m, lease::grant) },
    Route { method: Method::POST, path: LEASE_ID, rules: RENEWAL, handler: |m| on(m, lease::renew) },
    Route { method: Method::DELETE, path: LEASE_ID, rules: LEASE, handler: |m| on(m, lease::revoke) },
];

impl Route {
    /// Returns the route of a request. If its path lacks the method, another route of the path stands in until the router refuses it.
    pub(crate) fn find(method: &Method, path: &str) -> Option<&'static Self> {
        let method = if method == Method::HEAD { &Method::GET } else { method };
        let of_path = || ROUTES.iter().filter(|route| route.matches(path));
        of_path().find(|route| route.method == method).or_else(|| of_path().next_back())
    }

    /// Returns the path without its parameter, which a caller can choose freely.
    pub(crate) fn name(&self) -> &'static str {
        self.path.split_once('{').map_or(self.path, |(name, _)| name)
    }

    fn matches(&self, path: &str) -> bool {
        if self.path.ends_with('}') { path.starts_with(self.name()) } else { path == self.path }
    }
}
