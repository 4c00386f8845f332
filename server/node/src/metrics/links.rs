//! Metrics of a primary's links to other clusters.

use mainstay_proto::typed::LinkState;
use mainstay_proto::v1::{LinkStatus, StatusResponse};
use mainstay_status::links::{compared_keys, name};

use super::samples::SampleWriter;

pub(super) fn add(m: &mut SampleWriter<'_>, s: &StatusResponse) {
    let Some(all) = s.links.as_ref().filter(|all| !all.links.is_empty()) else { return };
    let each = |value: fn(&LinkStatus) -> Option<f64>| {
        all.links.iter().filter_map(move |l| Some((vec![("link", name(l.cluster.as_ref()).to_owned())], value(l)?)))
    };
    m.gauges(
        "link_up",
        "1 if this cluster reads from the other one",
        each(|l| Some(f64::from(l.state() != LinkState::Down))),
    );
    m.gauges(
        "link_rpo_seconds",
        "Age of the oldest write that the other cluster has not confirmed",
        each(|l| l.rpo_ms.map(seconds)),
    );
    m.gauges(
        "link_rpo_records",
        "Upper bound for the number of writes that the other cluster lacks",
        each(|l| l.rpo_records.map(|n| n as f64)),
    );
    m.gauge("link_rpo_objective_seconds", "The objective link.rpo", seconds(s.link_rpo_ms));
    m.gauges(
        "link_behind_seconds",
        "Time since this cluster had everything of the other one",
        each(|l| l.behind_ms.map(seconds)),
    );
    m.gauges(
        "link_compared_keys",
        "Keys that a running comparison has reached",
        each(|l| Some(compared_keys(l)? as f64)),
    );
    m.counters("link_copied", "Changes that this node has pulled as the primary", each(|l| Some(l.copied as f64)));
    m.counters(
        "link_conflicts",
        "Conflicts that this node has listed as the primary",
        each(|l| Some(l.conflicts as f64)),
    );
    m.gauge("link_markers", "Deletes that a linked cluster has not seen yet", all.markers as f64);
    m.gauges(
        "link_clock_difference_seconds",
        "Difference between the times of the two clusters",
        each(|l| Some(seconds(l.clock_difference_ms?.unsigned_abs()))),
    );
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}
