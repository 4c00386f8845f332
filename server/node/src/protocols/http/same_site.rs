//! Protects this port from other web pages in the browser of an administrator.
//!
//! A page from another site can send requests to any address that the browser reaches. It cannot set headers without the
//! consent of this server, which never gives it. But a site can let its own name point to this node, and then the browser
//! treats both as the same site. So without TLS, a request must also use a name that cannot belong to such a site.

use std::net::IpAddr;

use axum::extract::{Request, State};
use axum::http::header::{HOST, ORIGIN};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::Next;
use axum::response::Response;

use super::failure::refuse;
use crate::admin::Node;
use crate::service::Code;

/// The header that the console sends with each request. A change needs it.
pub(crate) const CONSOLE_HEADER: &str = "mainstay-console";
/// Endings of names that nobody can register on the internet.
const PRIVATE_ENDINGS: [&str; 4] = [".localhost", ".local", ".internal", ".svc"];

/// Rejects requests that another web page may have caused.
pub(crate) async fn check(State(node): State<Node>, request: Request, next: Next) -> Response {
    let uses_tls = node.tls.is_some();
    match problem(request.method(), request.headers(), uses_tls, &member_names(&node)) {
        None => next.run(request).await,
        Some(problem) => refuse(StatusCode::FORBIDDEN, Code::PermissionDenied.as_str(), problem),
    }
}

/// Whether a request uses a name that another site could control.
pub(crate) fn has_foreign_name(node: &Node, headers: &HeaderMap) -> bool {
    problem(&Method::GET, headers, node.tls.is_some(), &member_names(node)).is_some()
}

/// Rejects changes that do not come from the console.
pub(crate) async fn only_console(request: Request, next: Next) -> Response {
    if request.method() != Method::GET && !request.headers().contains_key(CONSOLE_HEADER) {
        let text = format!("a change needs the header {CONSOLE_HEADER}: 1");
        return refuse(StatusCode::FORBIDDEN, Code::PermissionDenied.as_str(), text);
    }
    next.run(request).await
}

fn problem(method: &Method, headers: &HeaderMap, uses_tls: bool, members: &[String]) -> Option<String> {
    let text = |name| headers.get(name).and_then(|v| v.to_str().ok());
    // Only programs that are not browsers send no host.
    let host = text(HOST)?;
    let origin = text(ORIGIN).map(|o| o.split_once("://").map_or(o, |(_, host)| host));
    if method != Method::GET && method != Method::HEAD && origin.is_some_and(|o| !o.eq_ignore_ascii_case(host)) {
        return Some("this request comes from a page of another site".to_owned());
    }
    if uses_tls || is_trusted(name(host), members) {
        return None;
    }
    Some(format!("this node is not known as {host}; use its IP address, or the name in its configuration"))
}

/// Returns a host without its port.
fn name(host: &str) -> &str {
    match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, _)) => address,
        None => host.rsplit_once(':').map_or(host, |(name, _)| name),
    }
}

fn is_trusted(name: &str, members: &[String]) -> bool {
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    let is_private = !name.contains('.') || PRIVATE_ENDINGS.iter().any(|ending| name.ends_with(ending));
    is_private || name.parse::<IpAddr>().is_ok() || members.iter().any(|m| m.eq_ignore_ascii_case(&name))
}

fn member_names(node: &Node) -> Vec<String> {
    let cluster = node.service.cluster();
    let members = cluster.configuration.iter().flat_map(|c| &c.rule.members);
    members.map(|m| name(&m.client_addr).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_allowed(method: Method, host: &str, origin: Option<&str>, uses_tls: bool) -> bool {
        let mut headers = HeaderMap::new();
        headers.insert(HOST, host.parse().unwrap());
        if let Some(origin) = origin {
            headers.insert(ORIGIN, origin.parse().unwrap());
        }
        problem(&method, &headers, uses_tls, &["db1.example.com".to_owned()]).is_none()
    }

    #[test]
    fn pages_of_other_sites_are_rejected() {
        for host in ["127.0.0.1:7402", "[::1]:7402", "localhost:7402", "db1.example.com", "node1:7402", "a.ns.svc:1"] {
            assert!(is_allowed(Method::GET, host, None, false), "{host}");
            assert!(is_allowed(Method::POST, host, Some(&format!("http://{host}")), false), "{host}");
            assert!(!is_allowed(Method::POST, host, Some("http://evil.example"), false), "{host}");
            assert!(!is_allowed(Method::PUT, host, Some("null"), true), "{host}");
        }
        // The name of another site that points to this node.
        assert!(!is_allowed(Method::GET, "evil.example:7402", None, false));
        assert!(!is_allowed(Method::GET, "127.0.0.1.evil.example", None, false));
        // With TLS, the browser has compared the name with the certificate.
        assert!(is_allowed(Method::GET, "db.example.org", None, true));
    }
}
