//! Combines the events of several nodes into one list.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::{Event, EventDetails, Level};

/// Nodes that report the same text within this time report the same change.
const SAME_WITHIN_US: u64 = 10_000_000;

/// An event of the cluster. Several nodes may have reported it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MergedEvent {
    /// When the first node reported the event, by that node's clock, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// The nodes that reported the event.
    pub nodes: BTreeSet<u64>,
    /// When each node reported the event.
    #[serde(skip)]
    pub times_us: BTreeMap<u64, u64>,
    /// Name of the [`Kind`](super::Kind).
    pub event: String,
    /// How urgent the event is.
    pub level: Level,
    /// What happened, as a sentence.
    pub text: String,
    /// The fields for programs.
    #[serde(flatten)]
    pub details: EventDetails,
}

/// Orders events by time. If several nodes report the same change, it is listed once.
#[must_use]
pub fn merge(mut events: Vec<Event>) -> Vec<MergedEvent> {
    events.sort_by_key(|e| (e.time_us, e.node));
    let mut merged: Vec<MergedEvent> = Vec::new();
    for e in events {
        let recent = merged.partition_point(|m| m.time_us + SAME_WITHIN_US < e.time_us);
        let is_same = |m: &MergedEvent| {
            let is_equal = m.event == e.event && m.text == e.text && m.details == e.details;
            is_equal && !m.nodes.contains(&e.node)
        };
        let same = merged.iter().skip(recent).position(is_same);
        match same.and_then(|i| merged.get_mut(recent + i)) {
            Some(same) => {
                same.nodes.insert(e.node);
                same.times_us.insert(e.node, e.time_us);
            }
            None => merged.push(MergedEvent {
                time_us: e.time_us,
                nodes: BTreeSet::from([e.node]),
                times_us: BTreeMap::from([(e.node, e.time_us)]),
                event: e.event,
                level: e.level,
                text: e.text,
                details: e.details,
            }),
        }
    }
    for m in &mut merged {
        name_reporters(m);
    }
    merged
}

/// Replaces "this node" by the node that reported the event, because a reader of the list does not know it.
fn name_reporters(m: &mut MergedEvent) {
    let reporters: Vec<_> = m.nodes.iter().collect();
    let subject = match reporters[..] {
        [one] => format!("node {one}"),
        _ => "each of these nodes".to_owned(),
    };
    m.text = m.text.replace("this node", &subject);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(seconds: u64, node: u64, event: &str, text: &str) -> Event {
        Event {
            time_us: seconds * 1_000_000,
            node,
            event: event.to_owned(),
            level: Level::Info,
            text: text.to_owned(),
            details: EventDetails::default(),
        }
    }

    #[test]
    fn a_change_that_several_nodes_report_is_listed_once() {
        let follows = "this node is a replica of node 2 now (epoch 2)";
        let merged = merge(vec![
            event(5, 1, "role_changed", follows),
            event(4, 2, "role_changed", "this node is the primary now (epoch 2)"),
            event(6, 3, "role_changed", follows),
            event(7, 3, "role_changed", follows),
            event(60, 1, "role_changed", follows),
        ]);
        let found: Vec<_> =
            merged.iter().map(|m| (m.time_us / 1_000_000, Vec::from_iter(m.nodes.clone()), m.text.as_str())).collect();
        let each = "each of these nodes is a replica of node 2 now (epoch 2)";
        assert_eq!(
            found,
            [
                (4, vec![2], "node 2 is the primary now (epoch 2)"),
                (5, vec![1, 3], each),
                (7, vec![3], "node 3 is a replica of node 2 now (epoch 2)"),
                (60, vec![1], "node 1 is a replica of node 2 now (epoch 2)"),
            ]
        );
    }
}
