//! Writes for commands that change many keys, so that a failover cannot leave a hole in what they report as done.
//!
//! In mode `async` with a bound, the first writes are acknowledged before their commit. All later ones then wait for the replicas, and
//! the client repeats them at the next primary. The other modes, and `--ack local`, wait no longer than usual.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;
use mainstay_client::{Client, Error, InDoubt, Write, Written};
use mainstay_node::codes::Exit;
use mainstay_proto::typed::Level;

use super::put::AckLevel;
use crate::failure::Hint;

/// Sends the writes of one command. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct BulkWriter {
    pub(super) client: Client,
    ack: AckLevel,
    is_acknowledged_early: Arc<AtomicBool>,
}

/// The result of one write.
pub(super) struct BulkWritten {
    pub(super) written: Written,
    /// The numbers of the rewrites that were skipped, because their lease has ended.
    pub(super) skipped: Vec<usize>,
}

impl BulkWriter {
    pub(super) fn new(client: Client, ack: AckLevel) -> Self {
        Self { client, ack, is_acknowledged_early: Arc::default() }
    }

    pub(super) async fn write(&self, write: Write) -> Result<BulkWritten, Error> {
        let is_early = self.is_acknowledged_early.load(Ordering::Relaxed);
        let write = if is_early { write.replicated() } else { self.ack.apply(write) };
        let (written, skipped) = self.client.write_skipping(write).await?;
        if written.level() == Level::Local && self.ack == AckLevel::Committed {
            self.is_acknowledged_early.store(true, Ordering::Relaxed);
        }
        Ok(BulkWritten { written, skipped })
    }

    /// Fails unless all acknowledged writes are as safe as the user has asked for.
    pub(super) async fn confirm(&self) -> anyhow::Result<()> {
        if self.ack == AckLevel::Local {
            return self.check();
        }
        report(&self.client.confirm_writes().await.context("the last writes may not have reached the replicas")?)
    }

    /// Fails if acknowledged writes are in doubt already.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        report(&self.client.take_writes_in_doubt())
    }
}

fn report(in_doubt: &[InDoubt]) -> anyhow::Result<()> {
    let Some((first, last)) = in_doubt.first().zip(in_doubt.last()) else { return Ok(()) };
    let what = format!(
        "another node became the primary, so the writes from LSN {} to {} may be lost",
        first.first_lsn, last.last_lsn
    );
    Err(Hint { what, next: "run the command again".to_owned(), exit: Exit::Unknown }.into())
}
