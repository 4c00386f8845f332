//! Orders of events that are too rare for random worlds.

use super::rules::{Rule, Rules};
use super::world::{Op, World};

fn catch_up(world: &mut World) {
    (0..10).for_each(|_| world.exchange());
}

fn check(rule: Rule, clusters: usize, scenario: impl Fn(&mut World)) {
    let run = |rules| {
        let mut world = World::new(0, clusters - 2, rules, false);
        (0..3).for_each(|_| world.link());
        catch_up(&mut world);
        scenario(&mut world);
        world.verdict()
    };
    let without = Rules { without: Some(rule) };
    assert_eq!([run(Rules { without: None }), run(without.completed())], [Ok(()), Ok(())]);
    assert!(run(without).is_err(), "{rule:?} is not needed");
}

/// One restored cluster compares with another, which only then learns from the third cluster what was deleted.
#[test]
fn a_deleted_key_stays_deleted_after_two_restores() {
    check(Rule::MissedTombstonesAreCompared, 3, |world| {
        world.write(2, &[(0, Op::Delete)]);
        // The backup of cluster 1 is from before the put, that of cluster 0 from before the delete.
        for (c, op) in [(1, Op::Put(None)), (0, Op::Delete)] {
            catch_up(world);
            world.back_up(c);
            world.write(2, &[(0, op)]);
        }
        catch_up(world);
        world.clusters[2].release_log();
        world.restore(0);
        world.restore(1);
        for (d, s) in [(0, 1), (1, 2), (0, 1)] {
            (0..10).for_each(|_| world.follow(d, s, 1000));
        }
    });
}

/// A restore brings back a put that has lost against a delete, before the comparison of the deleting cluster reaches its key.
#[test]
fn a_tombstone_waits_for_a_comparison() {
    check(Rule::TombstoneWaitsForComparison, 2, |world| {
        world.write(1, &[(4, Op::Put(None))]);
        world.back_up(1);
        world.now += 1000;
        world.write(0, &[(4, Op::Delete)]);
        world.follow(1, 0, 1000);
        world.clusters[1].release_log();
        (0..2).for_each(|_| world.follow(0, 1, 1000));
        world.clean(0);
        world.clusters[0].release_log();
        world.restore(1);
    });
}
