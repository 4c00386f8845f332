//! Events about the links of a primary.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_proto::v1::{LinkStatus, StatusResponse};

use super::{Alarm, Events, MISSING_AFTER};
use crate::events::Kind;
use crate::overview::links::{compared_keys, name};

/// What was reported about each link: that it is down, and that it compares.
#[derive(Debug, Default)]
pub(super) struct Links(BTreeMap<String, [Alarm; 2]>);

impl Links {
    pub(super) fn compare(&mut self, s: &StatusResponse, now: Duration, out: &mut Events) {
        if s.role != "primary" {
            self.0.clear();
        }
        let Some(all) = &s.links else { return };
        self.0.retain(|known, _| all.links.iter().any(|link| name(link.cluster.as_ref()) == known));
        for link @ LinkStatus { state, last_error, comparison, .. } in &all.links {
            let there = name(link.cluster.as_ref());
            let [down, compares] = self.0.entry(there.to_owned()).or_default();
            match down.update(state == "down", now, MISSING_AFTER) {
                Some(true) => out.push((Kind::LinkLost, format!("the link to {there} is down: {last_error}"))),
                Some(false) => out.push((Kind::LinkReturned, format!("the link to {there} works again"))),
                None => {}
            }
            match compares.update(compared_keys(link).is_some(), now, Duration::ZERO) {
                Some(true) => out.push((Kind::LinkCompares, format!("this cluster compares its keys with {there}"))),
                Some(false) => {
                    let c = comparison.unwrap_or_default();
                    let text = format!("compared {} keys with {there}; {} differed", c.keys, c.differences);
                    out.push((Kind::LinkCompared, text));
                }
                None => {}
            }
        }
    }
}
