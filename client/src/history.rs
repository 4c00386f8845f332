//! Reads of the past: which changes a key had, and which LSN belongs to a time.

use mainstay_proto::v1::{GetRequest, HistoryRequest, HistoryResponse};
use tokio::time::Instant;

use crate::attempt::Attempt;
use crate::client::Client;
use crate::error::Result;
use crate::nodes::Kind;

impl Client {
    /// Returns the changes of the keys from `start` up to, but not including, `end`, from new to old. An empty `end` means
    /// the last key. Only returns changes since `since_us`, in microseconds since the Unix epoch, and at most `limit` of
    /// them. 0 means the default of 1000, and 10,000 is the maximum.
    ///
    /// # Errors
    /// The same as [`Client::get`].
    pub async fn history(
        &self,
        start: impl Into<Vec<u8>>,
        end: impl Into<Vec<u8>>,
        since_us: u64,
        limit: u32,
    ) -> Result<HistoryResponse> {
        let (start, end) = (start.into().into(), end.into().into());
        self.changes(&HistoryRequest { start, end, since_us, limit, group_deletes: false }).await
    }

    /// Does the same as [`Client::history`], but all deletes of one write are one change, with `more_keys` and `last_key`. So a
    /// large range delete does not hide the changes before it. Nodes up to release 0.4.0 still return each key.
    ///
    /// # Errors
    /// The same as [`Client::get`].
    pub async fn grouped_history(
        &self,
        start: impl Into<Vec<u8>>,
        end: impl Into<Vec<u8>>,
        since_us: u64,
        limit: u32,
    ) -> Result<HistoryResponse> {
        let (start, end) = (start.into().into(), end.into().into());
        self.changes(&HistoryRequest { start, end, since_us, limit, group_deletes: true }).await
    }

    async fn changes(&self, request: &HistoryRequest) -> Result<HistoryResponse> {
        let call = |a: Attempt| async move { a.kv().history(a.request(request.clone())).await };
        let end = self.end();
        let Some(fallback) = self.fallback() else { return Ok(self.at_primary(Kind::Read, call).await?.into_inner()) };
        Box::pin(fallback.repeat(end, |client, period| async move {
            let mut history = client.at_primary_until(Kind::Read, end, call).await?.into_inner();
            history.changes.iter_mut().for_each(|change| change.lsn = period.side.convert(change.lsn));
            Ok(history)
        }))
        .await
    }

    /// Returns the LSN of the last write at or before a time, in microseconds since the Unix epoch, or 0 if there
    /// was none. Time 0 means now. With the LSN, several reads see the same data.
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

    async fn lsn_here_at(&self, time_us: u64, end: Instant) -> Result<u64> {
        let request = &GetRequest { at_time_us: time_us, ..GetRequest::default() };
        let call = |a: Attempt| async move { a.kv().get(a.request(request.clone())).await };
        Ok(self.at_primary_until(Kind::Read, end, call).await?.into_inner().lsn)
    }
}
