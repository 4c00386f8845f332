//! What the state of a cluster means for its users.
//!
//! [`facts`] turns the answers of the nodes into typed facts. [`judge()`] is the pure function that turns facts into findings, and
//! the only place that decides whether all is well. The other files show facts and findings. No sentence promises more than the
//! facts prove \[I13\].
//!
//! [`traffic`] and [`usage`] have what the commands and the console share about keys. [`tiles`] has the console's figures.
//! [`incident`] and [`period`] judge the past, from [`events`]. [`mod@format`] has the notation of times, sizes and text that the node,
//! the drill and the commands share.

pub mod events;
pub mod facts;
mod failovers;
mod finding;
pub mod format;
pub mod if_lost;
pub mod incident;
mod judge;
pub mod links;
mod loss;
pub mod max_lag;
mod objectives;
mod overview;
pub mod period;
pub mod prediction;
pub mod problems;
pub mod recovery;
mod sentences;
pub mod spares;
pub mod tiles;
pub mod traffic;
pub mod usage;
mod zones;

use mainstay_client::Client;
use mainstay_proto::typed::Role;
use mainstay_proto::v1::StatusResponse;

pub use failovers::failover_loss_text;
pub use finding::{Finding, Kind, Level, attention};
pub use judge::{Verdict, judge, judge_links, judge_node, offset_text};
pub use loss::PotentialLoss;
pub use overview::{ClusterOverview, NodeRow};

/// Says why the hook for a new primary waits, and names the way out.
pub const HOOK_WAITS: &str = "the hook for a new primary waits for the repository, which must show that no other cluster has taken \
                              over. If none has, run `mainstay cluster promote --accept-loss --node ADDRESS` with this node";

/// An endpoint and its answer.
pub type EndpointResponse = (String, Result<StatusResponse, String>);

/// Requests the status of all members of the cluster.
pub async fn ask(client: &Client) -> Vec<EndpointResponse> {
    in_words(client.status_all().await)
}

/// Replaces the errors among the results of [`Client::status_all`] by their descriptions.
#[must_use]
pub fn in_words(results: Vec<(String, mainstay_client::Result<StatusResponse>)>) -> Vec<EndpointResponse> {
    results.into_iter().map(|(endpoint, result)| (endpoint, result.map_err(|e| chain(&e)))).collect()
}

fn chain(e: &dyn std::error::Error) -> String {
    let mut out = e.to_string();
    let mut cause = e.source();
    while let Some(c) = cause {
        let text = c.to_string();
        if !out.contains(&text) {
            out = format!("{out}: {text}");
        }
        cause = c.source();
    }
    out
}

/// Returns the reachable primary with the highest epoch.
#[must_use]
pub fn primary(answers: &[EndpointResponse]) -> Option<(&str, &StatusResponse)> {
    let up = answers.iter().filter_map(|(e, r)| Some((e.as_str(), r.as_ref().ok()?)));
    up.filter(|(_, s)| s.role() == Role::Primary).max_by_key(|(_, s)| s.epoch)
}
