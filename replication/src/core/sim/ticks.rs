//! When a node needs ticks. All other simulations also leave out the ticks that a node does not ask for.

use super::scenario::{ANYTHING, FaultMix, create};
use super::world::{World, ms};
use crate::rule::Mode;

/// Returns how many of the next 50 ticks a node asks for.
fn wanted_ticks(w: &mut World, i: usize) -> usize {
    let mut is_wanted = || {
        assert_eq!(w.run(ms(10), |_| false), Ok(false));
        w.core(i).unwrap().quiet_until() <= w.clock(i) + ms(10)
    };
    (0..50).filter(|_| is_wanted()).count()
}

#[test]
fn ticks_pause_only_while_all_nodes_answer() {
    let mut w = World::new(1, None);
    create(&mut w, &FaultMix { nodes: Some((3, 0)), mode: Some(Mode::Quorum), ..ANYTHING });
    assert_eq!(w.run(ms(3000), |_| false), Ok(false));
    let primary = (0..3).find(|i| w.core(*i).unwrap().leads().is_some()).unwrap();
    let replica = (primary + 1) % 3;
    assert!(wanted_ticks(&mut w, primary) <= 11);
    assert_eq!(wanted_ticks(&mut w, replica), 0);
    for (silent, waiting) in [(replica, primary), (primary, replica)] {
        w.pause(silent, ms(900));
        assert_eq!(w.run(ms(300), |_| false), Ok(false));
        assert_eq!(wanted_ticks(&mut w, waiting), 50);
        assert_eq!(w.run(ms(1000), |_| false), Ok(false));
    }
}
