//! A write that loses a conflict is listed. Each write of a shared key requires that the key is absent, so two that succeed conflict.

use tokio::time::Instant;

use super::{CATCH_UP_TIMEOUT, broken};
use crate::ledger::{Attempt, Change};
use crate::load::{Data, SHARED};
use crate::play::World;
use crate::until;

pub(super) async fn check(world: &World, all: &[Data]) -> anyhow::Result<()> {
    // The list is lost together with the data.
    if world.was_unlinked || !world.ledger.entries().excuses.is_empty() {
        return Ok(());
    }
    for (cluster, data) in world.clusters.iter().zip(all) {
        let mut losers: Vec<_> = {
            let entries = world.ledger.entries();
            let loser = |attempt: &Attempt| match (&attempt.keys[0], &attempt.change) {
                (key, Change::Put(value)) if key.starts_with(SHARED) && data.get(key) != Some(value) => {
                    let counts = entries.is_binding(attempt, cluster.index, Instant::now());
                    (counts && !world.taken.contains(key)).then(|| (key.clone(), value.clone()))
                }
                _ => None,
            };
            entries.attempts.iter().filter_map(loser).collect()
        };
        until(CATCH_UP_TIMEOUT, async || {
            for listed in if losers.is_empty() { Vec::new() } else { cluster.conflicts().await? } {
                let start = listed["lost"].as_str().unwrap_or("?");
                losers.retain(|(key, value)| listed["key"] != **key || !value.starts_with(start));
            }
            Ok(losers.is_empty())
        })
        .await?;
        if let Some((key, _)) = losers.first() {
            return Err(broken("lost", format!("{} lists no conflict for its write of {key}", cluster.name())));
        }
    }
    Ok(())
}
