//! What a primary learns about the connections between the other nodes, and what that costs (R42).

use super::timing::{cluster_without, primary};
use super::world::{World, ms};
use crate::core::{Effect, Message};
use crate::rule::Mode;

/// Node 1 is the primary.
fn cluster(voters: u64) -> World {
    let mut w = cluster_without(None, 1, (voters, 0), Mode::Quorum);
    assert_eq!(w.run(ms(1000), |_| false), Ok(false));
    assert_eq!(primary(&w), 0);
    w
}

/// The tolerated failures, and the broken connections.
fn promise(w: &World) -> (usize, Vec<[u64; 2]>) {
    let survival = w.core(0).unwrap().survival().unwrap();
    (survival.tolerated_failures(), survival.broken_connections.iter().map(|pair| pair.map(|node| node.0)).collect())
}

#[test]
fn a_cut_in_either_direction_is_named_until_it_heals() {
    for cut in [(1, 2), (2, 1)] {
        let mut w = cluster(3);
        w.network.cuts.insert(cut);
        assert_eq!(w.run(ms(10_000), |w| promise(w) == (0, vec![[2, 3]])), Ok(true), "{cut:?}");
        w.network.cuts.clear();
        assert_eq!(w.run(ms(500), |w| promise(w) == (1, vec![])), Ok(true), "{cut:?}");
    }
}

#[test]
fn restarts_and_pauses_break_no_connection() {
    let mut w = cluster(3);
    assert_eq!(w.run(ms(10_000), |w| promise(w) != (1, vec![])), Ok(false));
    w.crash(2);
    w.after(ms(10_000), |w| w.start(2));
    w.after(ms(13_000), |w| w.pause(1, ms(10_000)));
    assert_eq!(w.run(ms(26_000), |w| !promise(w).1.is_empty()), Ok(false));
    assert_eq!(promise(&w).0, 1);
}

#[test]
fn probes_add_at_most_a_twentieth_to_the_heartbeats() {
    let mut w = cluster(5);
    w.effects = Some(Vec::new());
    assert_eq!(w.run(ms(10_000), |_| false), Ok(false));
    let count = |is_one: fn(&Message) -> bool| {
        let effects = w.effects.iter().flatten();
        effects
            .filter(|(_, effect)| matches!(effect, Effect::Send { envelope, .. } if is_one(&envelope.message)))
            .count()
    };
    let probes = count(|m| *m == Message::Probe);
    let heartbeats = count(|m| matches!(m, Message::Heartbeat { .. }));
    assert!((1..=heartbeats / 20).contains(&probes), "{probes} probes, {heartbeats} heartbeats");
}
