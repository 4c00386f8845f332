//! Spreads reads that may be stale over the nearest nodes.
//!
//! Each read starts at another one of them. If that node fails, the read moves on to the next one. If it takes longer than 95 % of
//! the recent reads, the read is also sent to a second node. The retry budget limits such hedged reads.

use std::sync::atomic::{AtomicBool, Ordering};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;

use crate::attempt::Attempt;
use crate::breaker::CallHealth;
use crate::client::Client;
use crate::cluster::WRONG_CLUSTER;
use crate::error::{Error, Result};
use crate::nodes::{Answered, CallKind, CircuitReporter};
use crate::route::{SILENCE, plain};

/// One of the nodes that were asked. If the read ends because a later node answered first, this one counts as failed.
struct Contender<'a> {
    reporter: CircuitReporter,
    overtaken: &'a AtomicBool,
}

impl Drop for Contender<'_> {
    fn drop(&mut self) {
        if self.overtaken.load(Ordering::Relaxed) {
            self.reporter.end(CallHealth::Failed);
        }
    }
}

impl Client {
    /// Sends a read to any node. Fails if no node can answer it before `end`.
    pub(crate) async fn at_any<T, F>(
        &self,
        kind: CallKind,
        end: Instant,
        call: impl Fn(Attempt) -> F,
    ) -> Result<Answered<T>>
    where
        F: Future<Output = std::result::Result<T, tonic::Status>>,
    {
        let budget = self.budget();
        let counters = self.counters();
        let latency = self.read_latency();
        let begun = Instant::now();
        budget.earn(self.retry().budget);
        let overtaken = AtomicBool::new(false);
        let ask = |addr: String, is_hedge| {
            let call = &call;
            let overtaken = &overtaken;
            async move { Ok((self.ask(addr, kind, end, overtaken, call).await?, is_hedge)) }
        };
        let mut addrs = self.addrs_to_ask(kind).into_iter().take(self.retry().attempts.max(1) as usize);
        let mut asked = FuturesUnordered::new();
        asked.extend(addrs.next().map(|addr| ask(addr, false)));
        let mut failed: Option<Error> = None;
        let mut patience = latency.get();
        loop {
            let answer: Result<_> = tokio::select! {
                biased;
                Some(answer) = asked.next() => answer,
                () = tokio::time::sleep(patience), if addrs.len() > 0 => {
                    if budget.take() {
                        counters.hedges.add();
                        asked.extend(addrs.next().map(|addr| ask(addr, true)));
                        patience = latency.get();
                    } else {
                        counters.over_budget.add();
                        patience = SILENCE;
                    }
                    continue;
                }
            };
            match answer {
                Ok((done, is_hedge)) => {
                    latency.record(begun.elapsed());
                    if is_hedge {
                        counters.hedges_won.add();
                        overtaken.store(true, Ordering::Relaxed);
                    }
                    return Ok(done);
                }
                // Other nodes may not have this problem, not even if the data of this one is damaged.
                Err(e) => {
                    // Prefer the error of a node that answered.
                    let keep = failed.take_if(|f| !matches!(f.code(), "UNREACHABLE" | "BROKEN" | "TIMEOUT"));
                    let error = keep.unwrap_or(e);
                    match addrs.next() {
                        Some(addr) => asked.push(ask(addr, false)),
                        None if asked.is_empty() => return Err(error),
                        None => {}
                    }
                    failed = Some(error);
                }
            }
        }
    }

    async fn ask<T, F>(
        &self,
        addr: String,
        kind: CallKind,
        end: Instant,
        overtaken: &AtomicBool,
        call: impl Fn(Attempt) -> F,
    ) -> Result<Answered<T>>
    where
        F: Future<Output = std::result::Result<T, tonic::Status>>,
    {
        let permit = self.nodes().enter(&addr, kind, 0, end, &mut self.nodes().queue(kind)).await?;
        let mut contender = Contender { reporter: permit.reporter, overtaken };
        let mut answer = self.at(&addr, kind.writes(), end, &call).await;
        if answer.as_ref().is_err_and(|e| e.code() == WRONG_CLUSTER) {
            // If the node has a newer timeline, the client knows it now.
            answer = self.at(&addr, kind.writes(), end, &call).await;
        }
        match &answer {
            Ok(_) => contender.reporter.end(CallHealth::Answered),
            // This node has no data. Other nodes are a better choice.
            Err(e) if e.code() == "NOT_READY" => contender.reporter.end(CallHealth::Failed),
            Err(e) => contender.reporter.fail(e),
        }
        Ok(Answered { answer: answer?, slot: permit.slot })
    }

    /// Returns the nodes in the order in which the next read asks them. Nodes that failed lately come last.
    fn addrs_to_ask(&self, kind: CallKind) -> Vec<String> {
        let addrs: Vec<String> = self.endpoints().iter().map(|e| plain(e)).collect();
        self.round_trips().refresh(self.route(), &addrs);
        let (mut working, mut failing): (Vec<_>, Vec<_>) =
            addrs.into_iter().partition(|addr| self.nodes().would_admit(addr, kind, 0));
        let turn = self.next_node();
        self.round_trips().order(&mut working, turn);
        self.round_trips().order(&mut failing, turn);
        working.append(&mut failing);
        working
    }
}
