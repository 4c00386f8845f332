//! Measures what a replication mode costs and what it loses. Each mode gets a new cluster, the same network and load.
//!
//! Node 1 is the primary, node 2 is near, and the others are far. First the near replica is slow for a while. Then the
//! primary is destroyed with its disk. On one machine, it would have sent nearly all its records by then, so the
//! network holds back its data before that, in every mode.

#![expect(clippy::disallowed_methods, reason = "the drill is an outside observer; damage is its task")]

use std::time::Duration;

use anyhow::Context;
use mainstay_replication::policy::MaxLag;
use rustix::process::Signal;

use super::at_risk::{self, HOLD_TIME};
use super::bounded_loss::set_bound;
use super::{ReadBackData, ScenarioRun, StartedCluster};
use crate::busy;
use crate::measure::{SampleKind, call_latency, first};
use crate::network::{CutDirection, Network, SiteCut};
use crate::report::ModeCosts;
use crate::scratch::ScratchCluster;
use crate::system::CpuTicks;
use crate::workload::RunningLoad;

/// The default round-trip times to the near replica and to the far ones.
pub const DELAY: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(20)];
/// The longest round trip. Longer ones need zones, which lengthen the timeouts of a cluster.
pub const DELAY_MAX: Duration = Duration::from_millis(100);
/// How much longer than a far replica the near one takes while it is slow.
const SLOWER_BY: Duration = Duration::from_millis(80);
/// The bound of `async`, unless the user gives one.
const MAX_LAG: MaxLag = MaxLag::Time(Duration::from_millis(100));
const PRIMARY: u32 = 1;
const NEAR: u32 = 2;

/// The mode of a run, and its bound.
pub(crate) struct RunMode<'a> {
    pub(crate) mode: &'a str,
    pub(crate) max_lag: Option<MaxLag>,
}

/// Returns the modes to compare and their bounds, from the safest to the fastest.
pub(crate) fn compared(max_lag: Option<MaxLag>) -> Vec<RunMode<'static>> {
    let bound = max_lag.or(Some(MAX_LAG));
    let modes = [("sync", None), ("semi-sync:1", None), ("quorum", None), ("async", bound), ("async", None)];
    modes.map(|(mode, max_lag)| RunMode { mode, max_lag }).into()
}

pub(super) async fn execute(run: &mut ScenarioRun<'_>) -> anyhow::Result<ReadBackData> {
    let StartedCluster { mut cluster, client } = run.create_cluster().await?;
    let network = cluster.network.take().context("this cluster's network cannot be delayed")?;
    if let Some(max_lag) = run.options.max_lag {
        set_bound(run, &client, max_lag).await?;
    }
    let epoch = run.make_primary(&client, PRIMARY).await?;
    let load = measure_latency(run, &cluster, &network).await?;

    let held_us = run.fault("the network holds back the data of the primary").await?;
    run.rto.basis = "from the moment when the network holds back the data";
    network.cut(Some(SiteCut { site: PRIMARY, direction: CutDirection::From }));
    run.add_writes_at_risk(at_risk::await_writes(&cluster, &client, &[PRIMARY], HOLD_TIME).await);
    let primary = cluster.node(PRIMARY)?;
    primary.signal(Signal::KILL)?;
    let destroyed_us = run.mark("SIGKILL to the primary; its directory is deleted");
    run.destroyed_us.push(destroyed_us);
    run.end_step("hold back the data", destroyed_us);
    primary.wait_for_exit().await?;
    std::fs::remove_dir_all(&primary.data).with_context(|| format!("cannot remove {}", primary.data.display()))?;
    cluster.nodes.retain(|node| node.id != PRIMARY);

    if needs_operator(run) {
        run.promote(&cluster, &client, &[PRIMARY.into()]).await?;
    }
    run.await_sustained(destroyed_us, epoch).await;
    let samples = run.work.samples_since(held_us);
    run.rto.first_read_s = first(&samples, SampleKind::Read, destroyed_us).map(|at| run.since_fault(at));
    run.conclude(&mut cluster, &client, load).await
}

fn needs_operator(run: &ScenarioRun<'_>) -> bool {
    run.is_async() && run.options.max_lag.is_none()
}

/// Starts the load, and measures its latency with all replicas healthy, and with a slow one.
async fn measure_latency(
    run: &mut ScenarioRun<'_>,
    cluster: &ScratchCluster,
    network: &Network,
) -> anyhow::Result<RunningLoad> {
    let [near, far] = run.options.delay;
    let slow = far + SLOWER_BY;
    for node in cluster.nodes.iter().filter(|node| node.id != PRIMARY) {
        network.set_round_trip(node.id, if node.id == NEAR { near } else { far });
    }
    let begun_us = run.clock.us();
    let ticks = CpuTicks::now();
    let load = run.measure_baseline(&cluster.endpoints(), run.options.duration / 2).await?;

    let idle = ticks.zip(CpuTicks::now()).map(|(before, now)| now.idle_since(before));
    let too_busy = busy::why(idle, &run.work.samples_since(begun_us));
    let slow_us = run.mark(format!("the near replica is slow: {slow:?} away"));
    network.set_round_trip(NEAR, slow);
    tokio::time::sleep(run.options.duration / 4).await;
    let healed_us = run.mark("the near replica is fast again");
    network.set_round_trip(NEAR, near);
    // Let the network drain, so that the slow phase does not add to the loss.
    tokio::time::sleep(3 * slow).await;

    let samples = run.work.samples();
    let ms = |time: Duration| time.as_secs_f64() * 1e3;
    run.costs = Some(ModeCosts {
        near_ms: ms(near),
        far_ms: ms(far),
        slow_ms: ms(slow),
        held_back_ms: ms(HOLD_TIME),
        // The first quarter is warm-up, as for the rate.
        latency: call_latency(&samples, begun_us + (slow_us - begun_us) / 4, slow_us),
        latency_with_slow_replica: call_latency(&samples, slow_us, healed_us),
        needs_operator: needs_operator(run),
        too_busy,
    });
    Ok(load)
}
