//! The history of each register is linearizable, and a lock has one holder. Neither is promised across an accepted loss.

use std::collections::BTreeMap;

use anyhow::ensure;
use todc_utils::{Action, History, Specification, WGLChecker};
use tokio::time::Instant;

use super::broken;
use crate::ledger::{LedgerEntries, RegisterCall, RegisterOp};
use crate::load::{Data, register_value};

struct Register;

impl Specification for Register {
    type State = u64;
    type Operation = RegisterOp;

    fn init() -> u64 {
        0
    }

    fn apply(access: &RegisterOp, state: &u64) -> (bool, u64) {
        match *access {
            RegisterOp::Read(value) => (value == *state, *state),
            RegisterOp::Write(value) => (true, value),
            RegisterOp::Swap { from, to } => (from == *state, to),
        }
    }
}

/// Values are unique, so a write with an unknown outcome has happened if it was read, and changes nothing else if it was not.
fn is_linearizable(visits: &[&RegisterCall]) -> bool {
    let was_read = |value| visits.iter().any(|call| call.access == RegisterOp::Read(value));
    let mut actions = Vec::new();
    for (client, call) in visits.iter().enumerate() {
        let (RegisterOp::Read(value) | RegisterOp::Write(value) | RegisterOp::Swap { to: value, .. }) = call.access;
        if call.answered.is_some() || was_read(value) {
            actions.push(((false, Some(call.sent)), client, Action::Call(call.access)));
            actions.push(((call.answered.is_none(), call.answered), client, Action::Response(call.access)));
        }
    }
    actions.sort_by_key(|(time, ..)| *time);
    let actions: Vec<_> = actions.into_iter().map(|(_, client, action)| (client, action)).collect();
    actions.is_empty() || WGLChecker::<Register>::is_linearizable(History::from_actions(actions))
}

/// `data` was read after `asked`, and is the last read of each register.
pub(super) fn check(entries: &LedgerEntries, cluster: usize, data: &Data, asked: Instant) -> anyhow::Result<()> {
    let is_unknown = |key: &&String| key.contains("/register/") && entries.visits.iter().all(|call| call.key != **key);
    let mut registers: BTreeMap<_, Vec<_>> = data.keys().filter(is_unknown).map(|key| (key, Vec::new())).collect();
    for call in entries.visits.iter().filter(|call| call.cluster == cluster) {
        registers.entry(&call.key).or_default().push(call);
    }
    for (key, visits) in registers {
        let value = register_value(data.get(key).map(String::as_bytes));
        let is_written = |call: &&RegisterCall| matches!(call.access, RegisterOp::Write(to) | RegisterOp::Swap { to, .. } if to == value);
        ensure!(
            value == 0 || visits.iter().any(is_written),
            broken("invented", format!("{key} is {:?}, which was not written", data[key]))
        );
        let last = RegisterCall {
            cluster,
            key: key.clone(),
            access: RegisterOp::Read(value),
            sent: asked,
            answered: Some(Instant::now()),
        };
        let visits: Vec<_> = visits.into_iter().chain([&last]).collect();
        let is_excused = visits.iter().any(|call| entries.is_excused(cluster, call.sent));
        let accesses: Vec<_> = visits.iter().map(|call| (call.access, call.answered.is_some())).collect();
        ensure!(
            is_excused || is_linearizable(&visits),
            broken("order", format!("{key} is not linearizable: {accesses:?}"))
        );
    }
    let is_promised =
        |hold: &&crate::ledger::LockInterval| hold.cluster == cluster && !entries.is_excused(cluster, hold.from);
    let mut holds: Vec<_> = entries.holds.iter().filter(is_promised).collect();
    holds.sort_by_key(|hold| hold.from);
    ensure!(holds.windows(2).all(|two| two[0].to <= two[1].from), broken("lock", "it had two holders".to_owned()));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Plays accesses one after the other, each with whether it was answered. The register has the value `last` at the end.
    fn is_right(accesses: &[(RegisterOp, bool)], last: u64) -> bool {
        let key = "k/eu/register/1".to_owned();
        let now = Instant::now();
        let call = |(&(access, is_answered), ago): (&(RegisterOp, bool), u64)| {
            let sent = now - Duration::from_millis(2 * ago);
            let answered = is_answered.then(|| sent + Duration::from_millis(1));
            RegisterCall { cluster: 0, key: key.clone(), access, sent, answered }
        };
        let entries =
            LedgerEntries { visits: accesses.iter().rev().zip(1..).map(call).collect(), ..LedgerEntries::default() };
        check(&entries, 0, &Data::from_iter((last > 0).then(|| (key.clone(), last.to_string()))), now).is_ok()
    }

    fn write(value: u64, is_answered: bool) -> (RegisterOp, bool) {
        (RegisterOp::Write(value), is_answered)
    }

    #[test]
    fn a_stale_read_and_a_wrong_swap_are_found() {
        let read = |value| (RegisterOp::Read(value), true);
        assert!(is_right(&[write(1, true), write(2, false), read(1), read(2)], 2));
        assert!(!is_right(&[write(1, true), write(2, true), read(1)], 2));
        assert!(!is_right(&[write(1, true), write(2, false), read(2), read(1)], 2));
        assert!(!is_right(&[write(1, true), write(2, true), (RegisterOp::Swap { from: 1, to: 3 }, true)], 3));
    }

    #[test]
    fn a_register_ends_with_its_last_write() {
        let writes = [write(1, true), write(2, true), write(3, false)];
        assert_eq!([0, 1, 2, 3, 4].map(|last| is_right(&writes, last)), [false, false, true, true, false]);
        assert!(!is_right(&[], 1));
    }
}
