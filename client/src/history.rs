//! Reads of the past: which changes a key had, and which LSN belongs to a time. Also reads the time of the cluster.

use std::time::SystemTime;

use mainstay_proto::v1::{GetRequest, HistoryRequest, HistoryResponse};
use tokio::time::Instant;

use crate::attempt::Attempt;
use crate::client::Client;
use crate::error::Result;
use crate::nodes::CallKind;
use crate::range::KeyRange;

/// Which changes [`Client::history_with`] returns.
#[derive(Clone, Debug, Default)]
pub struct History {
    request: HistoryRequest,
    limit: Option<u32>,
}

impl History {
    /// Selects the changes of one key.
    #[must_use]
    pub fn key(key: impl Into<Vec<u8>>) -> Self {
        let key = key.into();
        Self::range(key.clone(), [key, vec![0]].concat())
    }

    /// Selects the changes of the keys with this prefix.
    #[must_use]
    pub fn prefix(prefix: impl Into<Vec<u8>>) -> Self {
        let KeyRange { start, end } = KeyRange::prefix(prefix.into());
        Self::range(start, end)
    }

    /// Selects the changes of the keys from `start` up to, but not including, `end`. An empty `end` means the last key.
    #[must_use]
    pub fn range(start: impl Into<Vec<u8>>, end: impl Into<Vec<u8>>) -> Self {
        let request = HistoryRequest { start: start.into().into(), end: end.into().into(), ..Default::default() };
        Self { request, limit: None }
    }

    /// Leaves out older changes.
    #[must_use]
    pub fn since(mut self, time: SystemTime) -> Self {
        self.request.since_us = micros(time);
        self
    }

    /// Returns only this many of the newest changes, instead of 1000. The maximum is 10,000.
    #[must_use]
    pub const fn limit(mut self, changes: u32) -> Self {
        self.limit = Some(changes);
        self
    }

    /// Returns all deletes of one write as one change, with `more_keys` and `last_key`. So a large range delete does not hide
    /// the changes before it.
    #[must_use]
    pub const fn group_deletes(mut self) -> Self {
        self.request.group_deletes = true;
        self
    }
}

/// Returns microseconds since the Unix epoch. At least 1, because 0 stands for no time.
fn micros(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX).max(1)
}

impl Client {
    /// Returns the recent changes of keys, from new to old.
    ///
    /// # Errors
    /// The same as [`Client::get`].
    pub async fn history_with(&self, History { request, limit }: History) -> Result<HistoryResponse> {
        let mut history = self.changes(&HistoryRequest { limit: limit.map_or(0, |n| n.max(1)), ..request }).await?;
        if limit == Some(0) {
            history.more |= history.changes.pop().is_some();
        }
        Ok(history)
    }

    async fn changes(&self, request: &HistoryRequest) -> Result<HistoryResponse> {
        let call = |a: Attempt| async move { a.kv().history(a.request(request.clone())).await };
        let end = self.end();
        let Some(fallback) = self.fallback() else {
            return Ok(self.at_primary(CallKind::Read, call).await?.into_inner());
        };
        Box::pin(fallback.repeat(end, |client, period| async move {
            let mut history = client.at_primary_until(CallKind::Read, end, call).await?.into_inner();
            history.changes.iter_mut().for_each(|change| change.lsn = period.side.convert(change.lsn));
            Ok(history)
        }))
        .await
    }

    /// Returns the LSN of the last write at or before a time, in microseconds since the Unix epoch. With the LSN, several reads see
    /// the same data. Time 0 means now, and LSN 0 that there was no write.
    ///
    /// # Errors
    /// `HISTORY_GONE` if the data of that time can no longer be read. Otherwise the same as [`Client::get`].
    pub async fn lsn_at(&self, time_us: u64) -> Result<u64> {
        let end = self.end();
        let Some(fallback) = self.fallback() else { return self.lsn_here_at(time_us, end).await };
        Box::pin(fallback.repeat(end, |client, period| async move {
            Ok(period.side.convert(client.lsn_here_at(time_us, end).await?))
        }))
        .await
    }

    /// Returns the time of the cluster, which decides when keys expire, in microseconds since the Unix epoch. It can differ from the
    /// clock of this machine. Returns `None` if the release of the primary is older than 0.9.0.
    ///
    /// # Errors
    /// The same as [`Client::get`].
    pub async fn cluster_time_us(&self) -> Result<Option<u64>> {
        let end = self.end();
        let Some(fallback) = self.fallback() else { return self.time_here(end).await };
        Box::pin(fallback.repeat(end, |client, _| client.time_here(end))).await
    }

    async fn time_here(&self, end: Instant) -> Result<Option<u64>> {
        let call = |a: Attempt| async move { a.kv().get(a.request(GetRequest::default())).await };
        let time_us = self.at_primary_until(CallKind::Read, end, call).await?.into_inner().time_us;
        Ok((time_us != 0).then_some(time_us))
    }

    async fn lsn_here_at(&self, time_us: u64, end: Instant) -> Result<u64> {
        let request = &GetRequest { at_time_us: time_us, ..GetRequest::default() };
        let call = |a: Attempt| async move { a.kv().get(a.request(request.clone())).await };
        Ok(self.at_primary_until(CallKind::Read, end, call).await?.into_inner().lsn)
    }
}
