//! The history of each register is linearizable, and a lock has one holder. Neither is promised across an accepted loss.

use std::collections::BTreeMap;

use anyhow::ensure;
use todc_utils::{Action, History, Specification, WGLChecker};

use super::broken;
use crate::ledger::{Access, Entries, Visit};

struct Register;

impl Specification for Register {
    type State = u64;
    type Operation = Access;

    fn init() -> u64 {
        0
    }

    fn apply(access: &Access, state: &u64) -> (bool, u64) {
        match *access {
            Access::Read(value) => (value == *state, *state),
            Access::Write(value) => (true, value),
            Access::Swap { from, to } => (from == *state, to),
        }
    }
}

/// Values are unique, so a write with an unknown outcome has happened if it was read, and changes nothing else if it was not.
fn is_linearizable(visits: &[&Visit]) -> bool {
    let was_read = |value| visits.iter().any(|visit| visit.access == Access::Read(value));
    let mut actions = Vec::new();
    for (client, visit) in visits.iter().enumerate() {
        let (Access::Read(value) | Access::Write(value) | Access::Swap { to: value, .. }) = visit.access;
        if visit.answered.is_some() || was_read(value) {
            actions.push(((false, Some(visit.sent)), client, Action::Call(visit.access)));
            actions.push(((visit.answered.is_none(), visit.answered), client, Action::Response(visit.access)));
        }
    }
    actions.sort_by_key(|(time, ..)| *time);
    let actions: Vec<_> = actions.into_iter().map(|(_, client, action)| (client, action)).collect();
    actions.is_empty() || WGLChecker::<Register>::is_linearizable(History::from_actions(actions))
}

pub(super) fn check(entries: &Entries, cluster: usize) -> anyhow::Result<()> {
    let mut registers: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for visit in entries.visits.iter().filter(|visit| visit.cluster == cluster) {
        registers.entry(&visit.key).or_default().push(visit);
    }
    for (key, visits) in registers {
        let is_excused = visits.iter().any(|visit| entries.is_excused(cluster, visit.sent, false));
        let accesses: Vec<_> = visits.iter().map(|visit| (visit.access, visit.answered.is_some())).collect();
        ensure!(
            is_excused || is_linearizable(&visits),
            broken("order", format!("{key} is not linearizable: {accesses:?}"))
        );
    }
    let is_promised =
        |hold: &&crate::ledger::Hold| hold.cluster == cluster && !entries.is_excused(cluster, hold.from, false);
    let mut holds: Vec<_> = entries.holds.iter().filter(is_promised).collect();
    holds.sort_by_key(|hold| hold.from);
    ensure!(holds.windows(2).all(|two| two[0].to <= two[1].from), broken("lock", "it had two holders".to_owned()));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;

    /// Plays accesses one after the other, each with whether it was answered.
    fn is_right(accesses: &[(Access, bool)]) -> bool {
        let start = Instant::now();
        let visit = |(&(access, is_answered), second): (&(Access, bool), u64)| {
            let sent = start + Duration::from_secs(2 * second);
            Visit {
                cluster: 0,
                key: String::new(),
                access,
                sent,
                answered: is_answered.then(|| sent + Duration::from_secs(1)),
            }
        };
        check(&Entries { visits: accesses.iter().zip(0..).map(visit).collect(), ..Entries::default() }, 0).is_ok()
    }

    #[test]
    fn a_stale_read_and_a_wrong_swap_are_found() {
        let (read, write) =
            (|value| (Access::Read(value), true), |value, is_answered| (Access::Write(value), is_answered));
        assert!(is_right(&[write(1, true), write(2, false), read(1), read(2)]));
        assert!(!is_right(&[write(1, true), write(2, true), read(1)]));
        assert!(!is_right(&[write(1, true), write(2, false), read(2), read(1)]));
        assert!(!is_right(&[write(1, true), write(2, true), (Access::Swap { from: 1, to: 3 }, true)]));
    }
}
