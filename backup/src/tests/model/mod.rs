//! Compares restores with a model that remembers every state of every timeline.
//!
//! For every kind of target, from both repositories, for all keys or a prefix, after objects were lost, emptied or changed: a restore gives exactly the state of
//! the model, or it says why not. It fails only if the target is ambiguous, or if the intact objects do not suffice. If the end of
//! the archive is lost without a trace, the last state that remains is right.

mod judge;
mod remains;
mod world;

use std::collections::BTreeMap;
use std::path::Path;

use mainstay_engine::clock::SimClock;
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::rng::Rng;
use mainstay_engine::{CommitTs, Env, Options, Position};
use mainstay_tasks::sim::seeds;

use super::prefixes::data_of;
use super::proof::{DIR, content};
use crate::restore::Followed;
use crate::restore::plan::TargetMatch;
use crate::testing::repository_with;
use crate::{Error, RestoreOptions, RestorePlan, Result, Target, plan_keys, restore, restore_keys};
use judge::Judge;
use remains::RemainingObjects;
use world::{Data, KEYS, Moment, POINTS, World};

/// Number of histories that every run plays. It then tries new ones for `MAINSTAY_SIM_SECONDS`.
const HISTORIES: u64 = if cfg!(feature = "slow-tests") { 50 } else { 30 };
/// Number of restores from each repository of a history.
const RESTORES: usize = 8;

/// How often each kind of target had each outcome.
type Tally = BTreeMap<(&'static str, &'static str), u64>;

#[tokio::test]
async fn a_restore_is_exact_or_says_why_not() {
    let mut tally = Tally::new();
    let mut histories = 0;
    for seed in seeds::chosen(0..HISTORIES) {
        histories += 1;
        println!("MAINSTAY_SEED={seed}");
        let mut world = World::play(seed).await;
        for side in 0..2 {
            let mut remains = RemainingObjects::read(&world.stores[side]).await;
            for _ in 0..world.pick(&[0, 1, 1, 2, 4]) {
                remains.harm(&mut world, side).await;
            }
            for _ in 0..if remains.objects.is_empty() { 0 } else { RESTORES } {
                let prefix = (world.below(2) == 0).then(|| world.pick(&["", "a", "a/", "a/", "a/2", "b"]));
                try_target(&Judge { world: &world, remains: &remains, is_copy: side == 1, prefix }, &mut tally).await;
            }
        }
    }
    println!("{histories} histories: {tally:?}");
    for kind in ["latest", "LSN", "time", "true time", "point", "before"].into_iter().filter(|_| !seeds::is_given()) {
        for outcome in ["exact", "warns", "fails"] {
            assert!(tally.contains_key(&(kind, outcome)), "no restore to a target of the kind {kind:?} {outcome}");
        }
    }
    assert!(seeds::is_given() || tally.contains_key(&("true time", "refuses")));
}

/// Restores to a random target, and judges the result.
async fn try_target(judge: &Judge<'_>, tally: &mut Tally) {
    let world = judge.world;
    // Mostly choose what the repository may have.
    let known = (0..4).map(|_| world.below(world.lines.len())).find(|line| judge.remains.knows(&world.lines, *line));
    let line = known.unwrap_or_default();
    let point = (0..4).map(|_| world.pick(&POINTS)).find(|name| world.points.contains_key(name));
    let moments = &world.lines[line].moments;
    let moment = &moments[world.below(moments.len()).max(world.below(moments.len()))];
    // Two records are a millisecond apart, and may be days.
    let later = world.pick(&[0, 500, 1000 * 1_000_000]);
    let (kind, target) = match world.below(8) {
        0 => ("latest", Target::Latest),
        1 => ("LSN", Target::Lsn(moment.at.lsn)),
        2 | 3 => ("time", Target::Time(CommitTs(moment.at.ts.0 + later))),
        4 => ("true time", Target::Time(CommitTs(moment.true_us.cast_unsigned() + later))),
        5 if point.is_some() => ("point", Target::Point(point.unwrap_or_default())),
        _ => ("before", Target::Before(world.pick(&[KEYS[0], KEYS[1], KEYS[2], KEYS[4], "a/", "b"]))),
    };
    let named = (kind == "true time" || world.below(2) == 0).then_some(line);
    let result = restore_to(judge, target, named).await;
    let expected = judge.expect(target, named);
    let report = |what: &str| {
        let result = result.as_ref().map_or_else(|e| format!("error: {e}"), |(plan, _)| plan.to_string());
        let Judge { is_copy, prefix, .. } = judge;
        let story = world.story.join("\n");
        let timeline = named.map(|line| world.lines[line].id);
        format!(
            "{story}\nrestore to {target} on {timeline:?}, copy: {is_copy}, prefix: {prefix:?}\n{expected:?}\n{result}\n{what}"
        )
    };
    let outcome = match &result {
        Err(Error::WrongClock { by_cluster, by_store, .. }) => {
            let is_ahead = |moment: &Moment| moment.at.ts.0.cast_signed() > moment.true_us;
            assert!(
                world.lines.iter().flat_map(|line| &line.moments).any(is_ahead),
                "{}",
                report("no clock was ahead")
            );
            assert!(by_cluster < by_store, "{}", report("the readings agree"));
            "refuses"
        }
        Err(_) => {
            assert!(expected.as_ref().is_none_or(|e| !e.must_succeed), "{}", report("it should succeed"));
            "fails"
        }
        Ok((plan, data)) => {
            let line = world.lines.iter().position(|line| line.id == plan.timeline).unwrap();
            let is_landing = |at: &Position| (at.lsn, at.ts) == (plan.landing_lsn, plan.landing_ts);
            let moment = world.lines[line].moments.iter().find(|moment| is_landing(&moment.at));
            let mut wanted = moment.map(|moment| moment.data.clone());
            wanted.iter_mut().for_each(|data| data.retain(|key, _| key.starts_with(judge.prefix.unwrap_or_default())));
            assert_eq!(wanted.as_ref(), Some(data), "{}", report("it has other data"));
            // Whichever timeline it has chosen, it must be right there.
            let in_chosen = || judge.expect(target, Some(line)).unwrap();
            let expected_there = expected.is_none().then(in_chosen);
            let is_at_end = expected.is_none() && plan.answer == TargetMatch::EndOfArchive;
            let expected = expected.as_ref().or(expected_there.as_ref()).unwrap();
            assert!(is_at_end || expected.right.iter().any(is_landing), "{}", report("it ends at another record"));
            assert!(!expected.must_warn || !plan.problems.is_empty(), "{}", report("it should warn"));
            if let (Target::Time(ts), "true time") = (target, kind) {
                assert!(judge.is_true_time(line, ts.0.cast_signed(), plan), "{}", report("it is another moment"));
            }
            let is_clean = judge.remains.is_unharmed() && named.is_some() && matches!(kind, "LSN" | "time" | "point");
            assert!(!is_clean || plan.problems.is_empty(), "{}", report("it should not warn"));
            if plan.problems.is_empty() && plan.time_offset_us.is_none() { "exact" } else { "warns" }
        }
    };
    *tally.entry((kind, outcome)).or_default() += 1;
}

/// Restores to a simulated disk. Returns the plan that succeeded, and the data.
async fn restore_to(judge: &Judge<'_>, target: Target<'_>, line: Option<usize>) -> Result<(RestorePlan, Data)> {
    let World { rng, stores, lines, .. } = judge.world;
    let env = Env::sim(SimFs::new(1), SimClock::new(CommitTs(1)), rng.next_u64()).0;
    let repository = repository_with(&stores[usize::from(judge.is_copy)], env.clone());
    let plan = plan_keys(&repository, target, line.map(|line| lines[line].id), judge.prefix).await?;
    let options = RestoreOptions { engine: Options::tiny(), read_only: true, ..RestoreOptions::default() };
    if judge.prefix.is_some() {
        let Followed { plan, restored: keys } = restore_keys(&repository, &plan, Path::new(DIR), &options).await?;
        return Ok((plan, data_of(&keys)));
    }
    let (plan, _) = restore(&repository, &plan, Path::new(DIR), &options).await?;
    Ok((plan, content(&env)))
}
