//! Decides which other callers an answer may name. On a shared cluster, their names and their load belong to other tenants.

use mainstay_proto::v1::DiagnoseResponse;

use super::Caller;
use crate::events::{Event, Kind};
use crate::metrics::callers::caller_of;

/// The callers that the receiver of an answer may see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VisibleCallers {
    /// Every caller.
    All,
    /// Only the user with this name, who is the receiver.
    Own(String),
    /// No caller.
    None,
}

impl Caller {
    /// Returns which callers this one may see. A user who is restricted to prefixes sees no others.
    #[must_use]
    pub fn visible_callers(&self) -> VisibleCallers {
        match (self.find_permissions(), self.user()) {
            // A restore may have brought back a user that an administrator had deleted.
            _ if self.is_suspended() => VisibleCallers::None,
            (Ok(permissions), _) if permissions.prefixes.is_empty() => VisibleCallers::All,
            (Ok(_), Some(user)) => VisibleCallers::Own(user.to_owned()),
            _ => VisibleCallers::None,
        }
    }
}

impl VisibleCallers {
    /// Whether the caller with this label in the metrics is visible.
    #[must_use]
    pub fn contains(&self, caller: &str) -> bool {
        match self {
            Self::All => true,
            Self::Own(user) => user == caller,
            Self::None => false,
        }
    }

    /// Removes the samples of hidden callers from the text of the metrics.
    #[must_use]
    pub fn filter_metrics(&self, metrics: String) -> String {
        if *self == Self::All {
            return metrics;
        }
        metrics
            .split_inclusive('\n')
            .filter(|line| caller_of(line).is_none_or(|caller| self.contains(caller)))
            .collect()
    }

    /// Removes the hidden callers from the metrics and the events of a node.
    #[must_use]
    pub fn filter(&self, mut diagnosis: DiagnoseResponse) -> DiagnoseResponse {
        if *self != Self::All {
            let names_nobody = |event: Event| event.event != Kind::RangeDeleted.as_str();
            diagnosis.events.retain(|json| Event::parse(json.as_bytes()).is_some_and(names_nobody));
        }
        DiagnoseResponse { metrics: self.filter_metrics(diagnosis.metrics), ..diagnosis }
    }
}
