//! Notices that this machine is too busy to measure latencies. Then they show the wait for a processor, and not the cluster.

use mainstay_status::format::plural::counted;

use super::measure::{CallSample, SampleKind};

/// The processors must be idle for at least this share of the time.
const IDLE_MIN: f64 = 0.15;
/// Nine of ten writes must be sent at most this late. That also notices a container that gets only a part of the machine.
const LATE_US_MAX: u64 = 5_000;

/// Says why the machine was too busy while these samples were taken. `idle` is the share of that time in which its processors were idle.
pub(super) fn why(idle: Option<f64>, samples: &[CallSample]) -> Option<String> {
    if let Some(idle) = idle.filter(|idle| *idle < IDLE_MIN) {
        return Some(format!("its processors were {:.0} % busy", 100.0 * (1.0 - idle)));
    }
    let writes = samples.iter().filter(|s| s.kind == SampleKind::Write);
    let mut late_us: Vec<_> = writes.map(|s| s.sent_us.saturating_sub(s.intended_us)).collect();
    late_us.sort_unstable();
    let late_us = late_us.get(late_us.len() * 9 / 10).filter(|us| **us > LATE_US_MAX)?;
    Some(format!("a tenth of the writes were sent at least {} ms late", late_us / 1000))
}

/// Sums up [`why`] for all runs of a comparison. `report.json` has the reason of each.
pub(super) fn warning(runs: &[Option<&str>]) -> Option<String> {
    let first = runs.iter().flatten().next()?;
    let busy = runs.iter().flatten().count();
    let all = counted(runs.len(), "run");
    let example = if busy > 1 { "for example, " } else { "" };
    Some(format!("This machine was too busy in {busy} of {all}, so do not compare the latencies: {example}{first}."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::system::CpuTicks;

    #[test]
    fn full_processors_and_late_writes_are_too_busy() {
        let late = |sent_us| {
            [CallSample { kind: SampleKind::Write, intended_us: 0, sent_us, done_us: 0, ledger_us: 0, epoch: None }]
        };
        let idle = |percent: u64| {
            Some(CpuTicks { total: 200, idle: 50 + percent }.idle_since(CpuTicks { total: 100, idle: 50 }))
        };
        assert_eq!(why(idle(40), &late(1_000)), None);
        assert_eq!(why(idle(5), &late(1_000)).unwrap(), "its processors were 95 % busy");
        assert!(why(None, &late(9_000)).unwrap().contains("9 ms late"));
    }

    #[test]
    fn the_warning_gives_one_reason() {
        assert_eq!(warning(&[None, None]), None);
        assert_eq!(
            warning(&[None, Some("a"), Some("b")]).unwrap(),
            "This machine was too busy in 2 of 3 runs, so do not compare the latencies: for example, a."
        );
    }
}
