//! The fields of an event that programs read. Its sentence is only for people, and may change.

use serde::{Deserialize, Serialize};

use super::Kind;

/// Why a primary has handed over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HandOverCause {
    /// An operator has asked for a switchover.
    Switchover,
    /// An operator stops the node.
    Stop,
    /// Another node is in a preferred zone.
    PreferredZone,
    /// A cause of a later release.
    #[serde(other)]
    Other,
}

/// The fields that only some kinds of events have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventDetails {
    /// If the event ends a time in which clients could not write: the maximum length of that time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interrupted_ms: Option<u64>,
    /// The epoch of a new role, or of the primary whose end the event explains.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// With a new role: the primary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub primary: Option<u64>,
    /// With a handover: its cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<HandOverCause>,
    /// With a range delete: its LSN.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lsn: Option<u64>,
    /// With a test restore or a drill: how long the restore took.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub took_ms: Option<u64>,
    /// With a drill: the age of the oldest write that the restore lacked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loss_ms: Option<u64>,
    /// With a drill: it has restored another repository than the first one, or could not start.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_only_listed: bool,
}

impl EventDetails {
    /// Returns the details of a handover.
    #[must_use]
    pub fn of_hand_over(cause: HandOverCause) -> Self {
        Self { cause: Some(cause), ..Self::default() }
    }

    /// Adds the fields to an event of `node` that a release up to 0.4.0 has written. Those had them only in their sentences, which
    /// are therefore a fixed format. Later events are left as they are.
    pub(super) fn complete_older(&mut self, kind: Kind, node: u64, text: &str) {
        if self.epoch.is_some() || self.cause.is_some() {
            return;
        }
        let number_after = |words| text.rsplit_once(words)?.1.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok();
        match kind {
            Kind::RoleChanged => {
                self.epoch = number_after("(epoch ");
                self.primary =
                    if text.starts_with("this node is the primary") { Some(node) } else { number_after(" of node ") };
            }
            Kind::DiskStuck | Kind::Paused | Kind::CutOff | Kind::PrimaryGone | Kind::AskedToTakeOver => {
                self.epoch = number_after("(epoch ");
            }
            Kind::HandedOver => {
                let causes = [
                    ("as an operator requested", HandOverCause::Switchover),
                    ("because this node stops", HandOverCause::Stop),
                    ("in a preferred zone", HandOverCause::PreferredZone),
                ];
                self.cause = causes.into_iter().find(|(words, _)| text.contains(words)).map(|(_, cause)| cause);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::events::Event;

    #[test]
    fn only_events_of_older_releases_get_their_fields_from_their_sentences() {
        let replica = "this node is a replica of node 2 now (epoch 5)";
        for (event, text, stored, expected) in [
            ("role_changed", "this node is the primary now (epoch 4)", json!({}), json!({"epoch": 4, "primary": 7})),
            ("role_changed", replica, json!({}), json!({"epoch": 5, "primary": 2})),
            ("role_changed", replica, json!({"epoch": 9, "primary": 3}), json!({"epoch": 9, "primary": 3})),
            (
                "primary_gone",
                "the port of the primary, node 1, refuses connections (epoch 4)",
                json!({}),
                json!({"epoch": 4}),
            ),
            ("handed_over", "handed over to node 2, because this node stops", json!({}), json!({"cause": "stop"})),
            ("handed_over", "as an operator requested", json!({"cause": "new"}), json!({"cause": "other"})),
            ("trouble", replica, json!({"interrupted_ms": 3}), json!({"interrupted_ms": 3})),
        ] {
            let mut line = json!({"time_us": 1, "node": 7, "event": event, "level": "info", "text": text});
            line.as_object_mut().unwrap().extend(stored.as_object().unwrap().clone());
            let details = Event::parse(line.to_string().as_bytes()).unwrap().details;
            assert_eq!(serde_json::to_value(details).unwrap(), expected, "{line}");
        }
    }
}
