//! Health checks for supervisors and load balancers. The status code is the answer; the text is for people.

use std::time::Duration;

use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, Uri};
use mainstay_replication::driver::RoleName;

use crate::admin::{Node, ReadinessCheck};
use crate::protocols::http::query::QueryParameters;
use crate::service::Failure;

/// Maximum wait for the proof that this node is still the primary.
const PROOF_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether the process should keep running. It exits by itself if it cannot continue.
pub(super) async fn live() -> &'static str {
    "ok\n"
}

/// Whether this node can do its part in the cluster. If not, says what it is doing. With `?verbose`, lists the checks.
/// `?exclude=NAME` leaves one out.
pub(super) async fn ready(State(node): State<Node>, RawQuery(query): RawQuery) -> (StatusCode, String) {
    let words: Vec<_> = query.iter().flat_map(|query| query.split('&')).collect();
    let mut checks = Vec::from(node.checks().await);
    checks.retain(|check| !words.iter().any(|word| word.strip_prefix("exclude=") == Some(check.name)));
    let is_ready = checks.iter().all(|check| check.problem.is_none());
    let mut text = String::new();
    for ReadinessCheck { name, problem } in checks {
        match problem {
            Some(problem) => text.push_str(&format!("[-]{name}: {problem}\n")),
            None if words.iter().any(|word| word.starts_with("verbose")) => text.push_str(&format!("[+]{name} ok\n")),
            None => {}
        }
    }
    if let Some(activity) = node.activity().filter(|_| !is_ready) {
        text.push_str(&format!("{activity}\n"));
    }
    text.push_str(if is_ready { "ready\n" } else { "not ready\n" });
    (if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, text)
}

/// Whether this node is the primary. A node that can no longer prove it says no.
pub(super) async fn primary(State(node): State<Node>) -> (StatusCode, String) {
    let role = node.service.role().borrow().clone();
    let is_proved = || tokio::time::timeout(PROOF_TIMEOUT, node.service.until_confirmed());
    if role.role == RoleName::Primary && is_proved().await.is_ok() {
        return (StatusCode::OK, "primary\n".to_owned());
    }
    let known = role.primary_client_addr.filter(|_| role.role != RoleName::Primary);
    let known = known.map_or_else(String::new, |addr| format!("; the primary is at {addr}"));
    (StatusCode::SERVICE_UNAVAILABLE, format!("not the primary{known}\n"))
}

/// Whether this node is a replica that can serve reads. With `?max_lag=5s`, its data must provably be at most that old.
pub(super) async fn replica(State(node): State<Node>, uri: Uri) -> Result<(StatusCode, String), Failure> {
    let max_lag = QueryParameters::new(&uri, &["max_lag"])?.duration("max_lag")?;
    if let Some(standby) = node.archive.standby() {
        return Ok(of_standby(standby.status().lag_ms.map(Duration::from_millis), max_lag));
    }
    let role = node.service.role().borrow().clone();
    let age = node.service.data_age();
    let problem = match (role.role, age) {
        (RoleName::Replica, _) if role.primary.is_none() => "it knows no primary".to_owned(),
        (RoleName::Replica, None) => "the age of its data is unknown".to_owned(),
        (RoleName::Replica, Some(age)) if max_lag.is_some_and(|max| age > max) => {
            format!("its data may be {} ms old", age.as_millis())
        }
        (RoleName::Replica, Some(_)) => return Ok((StatusCode::OK, "replica\n".to_owned())),
        (other, _) => format!("its role is {}", other.as_str()),
    };
    Ok((StatusCode::SERVICE_UNAVAILABLE, format!("this node cannot serve reads as a replica: {problem}\n")))
}

/// A standby knows only the archive, so its lag does not include writes that the cluster has not archived.
fn of_standby(lag: Option<Duration>, max_lag: Option<Duration>) -> (StatusCode, String) {
    let Some(lag) = lag else {
        return (StatusCode::SERVICE_UNAVAILABLE, "this standby has not caught up with the archive yet\n".to_owned());
    };
    let code = if max_lag.is_some_and(|max| lag > max) { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    (code, format!("standby, at most {} ms behind the archive\n", lag.as_millis()))
}
