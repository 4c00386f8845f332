//! Compares keys with the ledger: nothing is lost, nothing is invented, batches are whole, and the counter is exact.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use tokio::time::Instant;

use super::{broken, history};
use crate::catalog::NAMES;
use crate::ledger::{Attempt, Change, LedgerEntries, Outcome};
use crate::load::{COUNTER, Data, SHARED, pair};

/// A key with a short TTL is gone after this time.
const EXPIRED_AFTER: Duration = Duration::from_secs(10);

/// Whether the ledger has the writes of a key as attempts.
fn is_tracked(key: &str) -> bool {
    key != COUNTER && !key.contains("/register/") && !key.ends_with("-pair")
}

/// Names a key in which two states differ. Each has its own time, so expiring keys do not count.
pub(super) fn difference(a: &Data, b: &Data) -> Option<String> {
    let differing: Vec<_> =
        a.keys().chain(b.keys()).filter(|key| !key.contains("/ttl/") && a.get(*key) != b.get(*key)).collect();
    let key = differing.first()?;
    Some(format!("{key}, which is {} and {}", show(a.get(*key)), show(b.get(*key))))
}

fn show(value: Option<&String>) -> String {
    value.map_or("missing".to_owned(), |value| format!("{:?}", value.get(..20).unwrap_or(value)))
}

fn leads_to(attempt: &Attempt, value: Option<&String>) -> bool {
    attempt.outcome != Outcome::Refused
        && match &attempt.change {
            Change::Put(put) => value == Some(put),
            Change::Delete | Change::Increment => value.is_none(),
        }
}

fn by_key(entries: &LedgerEntries) -> BTreeMap<&str, Vec<&Attempt>> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for attempt in &entries.attempts {
        attempt.keys.iter().filter(|key| is_tracked(key)).for_each(|key| all.entry(&**key).or_default().push(attempt));
    }
    all
}

/// Returns the keys that are older than a write that `data` must have, each with that write.
pub(super) fn lost<'a>(
    entries: &'a LedgerEntries,
    data: &Data,
    must_have: impl Fn(&Attempt) -> bool,
) -> Vec<(&'a str, &'a Attempt)> {
    let may_expire = |key: &str| key.contains("/ttl/short/") || key.contains("/ttl/") && entries.time_may_jump;
    let check = |(key, attempts): (&'a str, Vec<&'a Attempt>)| {
        let last = attempts.iter().rposition(|attempt| must_have(attempt))?;
        let is_replaced = key.starts_with(SHARED) && data.contains_key(key);
        let is_kept =
            is_replaced || may_expire(key) || attempts[last..].iter().any(|attempt| leads_to(attempt, data.get(key)));
        (!is_kept).then(|| (key, attempts[last]))
    };
    by_key(entries).into_iter().filter_map(check).collect()
}

/// Describes lost writes, if there are any.
pub(super) fn describe(lost: &[(&str, &Attempt)]) -> Option<String> {
    let (key, attempt) = lost.iter().min_by_key(|(_, attempt)| attempt.sent)?;
    let answer = match &attempt.outcome {
        Outcome::Acked { level, epoch, .. } => format!("acknowledged as {level} in epoch {epoch}"),
        _ => "read in a linked cluster".to_owned(),
    };
    let what = if attempt.change == Change::Delete { "delete" } else { "put" };
    Some(format!("{} keys, first the {what} of {key}, {answer} {:.1?} ago", lost.len(), attempt.sent.elapsed()))
}

/// Checks the keys of a cluster or its repository, which were read after `now`. `group` has the clusters whose increments it must have.
pub(super) fn check_keys(
    entries: &LedgerEntries,
    cluster: usize,
    group: &[usize],
    data: &Data,
    now: Instant,
) -> anyhow::Result<()> {
    if let Some(what) = describe(&lost(entries, data, |attempt| entries.is_binding(attempt, cluster, now))) {
        return Err(broken("lost", format!("cluster {} lacks {what}", cluster + 1)));
    }
    let attempts = by_key(entries);
    for (key, value) in data.iter().filter(|(key, _)| is_tracked(key)) {
        let source = attempts.get(&**key).into_iter().flatten().find(|attempt| leads_to(attempt, Some(value)));
        let Some(source) = source else {
            return Err(broken(
                "invented",
                format!("{key} is {}, which was not written or was refused", show(Some(value))),
            ));
        };
        let missing = source.keys.iter().find(|key| !data.contains_key(*key));
        ensure!(
            missing.is_none(),
            broken("batch", format!("{key} exists, but {missing:?} of the same batch does not"))
        );
    }
    if let Some([first, last]) = NAMES.map(pair).iter().find(|[first, last]| data.get(first) != data.get(last)) {
        let [a, z] = [first, last].map(|key| show(data.get(key)));
        return Err(broken("batch", format!("{first} is {a}, and {last} of the same batch is {z}")));
    }
    let increments = || entries.attempts.iter().filter(|attempt| attempt.change == Change::Increment);
    let least = increments().filter(|a| group.contains(&a.cluster) && entries.is_binding(a, a.cluster, now)).count();
    let most = increments().filter(|attempt| attempt.outcome != Outcome::Refused).count();
    let counter = data.get(COUNTER).map_or(Ok(0), |number| number.parse());
    let is_exact = counter.as_ref().is_ok_and(|counter| (least..=most).contains(counter));
    ensure!(is_exact, broken("counter", format!("it is {} and must be {least} to {most}", show(data.get(COUNTER)))));
    history::check(entries, cluster, data, now)
}

/// Checks the keys of a running cluster, and what its clients have seen. `group` has the clusters that are linked to it, and itself.
pub(super) fn check(
    entries: &LedgerEntries,
    cluster: usize,
    group: &[usize],
    data: &Data,
    now: Instant,
) -> anyhow::Result<()> {
    check_keys(entries, cluster, group, data, now)?;
    let is_overdue = |attempt: &&Attempt| {
        let key = &attempt.keys[0];
        let is_old = matches!(attempt.outcome, Outcome::Acked { at, .. } if at + EXPIRED_AFTER < now);
        is_old && key.contains("/ttl/short/") && data.contains_key(key) && !entries.had_wrong_clock
    };
    if let Some(attempt) = entries.attempts.iter().find(is_overdue) {
        return Err(broken("expiry", format!("{} has not expired", attempt.keys[0])));
    }
    if let Some((_, what)) = entries.torn.iter().find(|(by, _)| *by == cluster) {
        return Err(broken("batch", format!("a read has seen half of a batch: {what}")));
    }
    let uncached = entries.uncached.iter().map(|number| &entries.attempts[*number]);
    let stale = uncached.filter(|a| a.cluster == cluster && entries.is_binding(a, cluster, now));
    if let Some(what) = describe(&stale.map(|attempt| (&*attempt.keys[0], attempt)).collect::<Vec<_>>()) {
        return Err(broken("cache", format!("a cache was older than it said, and lacked {what}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::judge::Violation;
    use crate::ledger::Ledger;

    fn write(ledger: &Ledger, keys: &[&str], change: Change, outcome: Outcome) {
        ledger.answer(ledger.send(0, keys.iter().map(|key| (*key).to_owned()).collect(), change), outcome);
    }

    fn verdict(ledger: &Ledger, data: &[(&str, &str)]) -> &'static str {
        let data = data.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        check(&ledger.entries(), 0, &[0], &data, Instant::now())
            .map_or_else(|e| e.downcast::<Violation>().unwrap().kind, |()| "")
    }

    fn put() -> Change {
        Change::Put("1".to_owned())
    }

    #[test]
    fn only_an_announced_loss_is_accepted() {
        for (level, is_handed_over, keeps_archived, expected) in [
            ("committed", false, None, "lost"),
            ("committed", false, Some(true), ""),
            ("archived", false, Some(true), "lost"),
            ("archived", false, Some(false), ""),
            ("local", false, None, ""),
            ("local", true, None, "lost"),
        ] {
            let ledger = Ledger::default();
            write(&ledger, &["a"], put(), Outcome::acked(level, 1));
            ledger.entries().handed_over.extend(is_handed_over.then_some((0, 1)));
            keeps_archived.into_iter().for_each(|keeps| ledger.excuse(0, Instant::now(), keeps));
            assert_eq!(verdict(&ledger, &[]), expected, "{level} {is_handed_over} {keeps_archived:?}");
            assert_eq!(verdict(&ledger, &[("a", "1")]), "");
        }
    }

    #[test]
    fn disks_that_are_set_back_keep_what_they_had() {
        let ledger = Ledger::default();
        write(&ledger, &["before"], put(), Outcome::acked("committed", 1));
        let saved_at = Instant::now() + Duration::from_secs(1);
        let later = Outcome::Acked { at: saved_at, level: "committed".to_owned(), epoch: 1 };
        write(&ledger, &["after"], put(), later);
        ledger.excuse_since(0, Some(saved_at), saved_at);
        let entries = ledger.entries();
        let binding: Vec<_> = entries.attempts.iter().map(|a| entries.is_binding(a, 0, saved_at)).collect();
        assert_eq!(binding, [true, false]);
    }

    #[test]
    fn wrong_keys_are_found() {
        let ledger = Ledger::default();
        write(&ledger, &["deleted"], put(), Outcome::acked("committed", 1));
        write(&ledger, &["deleted"], Change::Delete, Outcome::acked("committed", 1));
        write(&ledger, &["refused"], put(), Outcome::Refused);
        write(&ledger, &["a", "b"], put(), Outcome::Unknown);
        write(&ledger, &[COUNTER], Change::Increment, Outcome::Unknown);
        assert_eq!(verdict(&ledger, &[]), "");
        assert_eq!(verdict(&ledger, &[("a", "1"), ("b", "1"), (COUNTER, "1")]), "");
        assert_eq!(verdict(&ledger, &[("deleted", "1")]), "lost");
        assert_eq!(verdict(&ledger, &[("refused", "1")]), "invented");
        assert_eq!(verdict(&ledger, &[("a", "1")]), "batch");
        assert_eq!(verdict(&ledger, &[(&pair("eu")[1], "1")]), "batch");
        assert_eq!(verdict(&ledger, &[(COUNTER, "2")]), "counter");
        ledger.entries().uncached.insert(0);
        assert_eq!(verdict(&ledger, &[]), "cache");
    }
}
