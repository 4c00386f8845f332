//! Reports what this node knows about the end of a primary as events. `incident report` finds the cause with them.

use std::time::Duration;

use mainstay_replication::driver::{EpochEnd, FailoverCause};
use mainstay_status::format::size::millis;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio_util::sync::CancellationToken;

use crate::events::{EventDetails, EventLog, HandOverCause, Kind};

/// Reports if the last process of this node has ended without an orderly stop. Call it before the events `started` and `role_changed`.
pub(super) fn report_crash(events: &EventLog) {
    let kinds = [Kind::Started, Kind::Stopping, Kind::CrashDetected].map(Kind::as_str);
    let last = events.since(0).into_iter().rfind(|e| kinds.contains(&e.event.as_str()));
    if last.is_some_and(|e| e.event == Kind::Started.as_str()) {
        // A node that refuses its data must not change the directory.
        let text = "the previous process of this node has ended without an orderly stop";
        events.emit_before_next(Kind::CrashDetected, text);
    }
}

/// Emits an event for each cause of a failover until `end` is canceled.
pub(super) async fn report(mut causes: broadcast::Receiver<EpochEnd>, events: EventLog, end: CancellationToken) {
    loop {
        let received = tokio::select! {
            received = causes.recv() => received,
            () = end.cancelled() => return,
        };
        match received {
            Ok(ended) => emit(&events, ended),
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}

fn emit(events: &EventLog, EpochEnd { epoch, cause }: EpochEnd) {
    let time = |time: Duration| millis(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    let (kind, text) = match cause {
        FailoverCause::DiskStuck(t) => {
            (Kind::DiskStuck, format!("this node stepped down, because its disk made no progress for {}", time(t)))
        }
        FailoverCause::Paused(t) => {
            (Kind::Paused, format!("this node stepped down, because it did not run for {}", time(t)))
        }
        FailoverCause::CutOff => {
            (Kind::CutOff, "this node stepped down, because it reached too few other nodes".to_owned())
        }
        FailoverCause::Returned(node) => {
            (Kind::HandedOver, format!("handed over to node {node}, which is in a preferred zone"))
        }
        FailoverCause::PrimaryGone(node) => {
            (Kind::PrimaryGone, format!("the port of the primary, node {node}, refuses connections"))
        }
        FailoverCause::AskedToTakeOver(node) => {
            (Kind::AskedToTakeOver, format!("node {node} asked this node to take over"))
        }
    };
    let cause = matches!(cause, FailoverCause::Returned(_)).then_some(HandOverCause::PreferredZone);
    let details = EventDetails { epoch: Some(epoch.0), cause, ..EventDetails::default() };
    events.emit_with(kind, format!("{text} (epoch {epoch})"), details);
}
