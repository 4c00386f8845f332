//! Reads and scans. All results of one call are from the same position in the log.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};

use futures::future::{Either, select};
use futures::{Stream, StreamExt};
use mainstay_proto::typed::time;
use mainstay_proto::v1;
use tokio::time::Instant;
use tonic::Streaming;

use crate::attempt::Attempt;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::fallback::Side;
use crate::nodes::{Answered, CallKind, CallSlot};
use crate::range::KeyRange;
use crate::route::KnownPrimary;

/// Time after which [`Client::get_or_stale`] also asks the other nodes. A failover usually takes less.
const FALLBACK_AFTER: Duration = Duration::from_millis(500);

/// The consistency of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The primary answers. The read sees all writes that were acknowledged before.
    #[default]
    Primary,
    /// Any node answers. The read may miss recent writes.
    Stale,
    /// Any node answers that can prove that it misses no write which was acknowledged this long ago or earlier. Bounds below
    /// 300 ms are often met only by the primary.
    MaxLag(Duration),
}

/// Options of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// The consistency of the read.
    pub consistency: Consistency,
    /// Read the data as of this LSN. 0 means the newest data.
    pub at_lsn: u64,
}

impl ReadOptions {
    /// Reads the newest data with this consistency.
    #[must_use]
    pub const fn new(consistency: Consistency) -> Self {
        Self { consistency, at_lsn: 0 }
    }
}

impl Consistency {
    const fn wire(self) -> v1::Consistency {
        match self {
            Self::Primary => v1::Consistency::Primary,
            Self::Stale | Self::MaxLag(_) => v1::Consistency::Stale,
        }
    }

    /// Returns the maximum lag as a request has it.
    fn max_lag_ms(self) -> u64 {
        match self {
            Self::Primary | Self::Stale => 0,
            // At least 1, because 0 means any lag.
            Self::MaxLag(lag) => u64::try_from(lag.as_millis()).unwrap_or(u64::MAX).max(1),
        }
    }
}

/// The result of a read that may be stale.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    /// The key and its value, or `None` if the key does not exist.
    pub entry: Option<Entry>,
    /// LSN of the data.
    pub lsn: u64,
    /// Upper bound for the age of the data: no write is missing that was acknowledged earlier. `None` if the node could not
    /// prove any bound.
    pub age: Option<Duration>,
}

/// A key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: Vec<u8>,
    /// The value. Empty in a scan with [`Scan::keys_only`].
    pub value: Vec<u8>,
    /// LSN of the write that set the value.
    pub version: u64,
    /// Expiry in microseconds since the Unix epoch, or 0 if the key does not expire.
    pub expiry_us: u64,
}

impl Entry {
    /// When the key expires, by the clock of the cluster.
    #[must_use]
    pub fn expires_at(&self) -> Option<SystemTime> {
        time(self.expiry_us)
    }
}

impl From<v1::KeyValue> for Entry {
    fn from(e: v1::KeyValue) -> Self {
        Self { key: e.key.into(), value: e.value.into(), version: e.version, expiry_us: e.expiry_us }
    }
}

/// Returns a read whose LSN covers all acknowledged writes. In mode `async`, an ordinary read waits only for those of its keys.
pub(crate) fn newest_lsn() -> v1::GetRequest {
    v1::GetRequest { settled: true, ..v1::GetRequest::default() }
}

/// The range and the options of a scan.
#[derive(Clone, Debug, Default)]
pub struct Scan {
    pub(crate) request: v1::ScanRequest,
    pub(crate) options: ReadOptions,
}

impl Scan {
    /// Scans all keys.
    #[must_use]
    pub fn all() -> Self {
        Self::default()
    }

    /// Scans the keys from `start` up to, but not including, `end`. If `end` is empty, scans up to the last key.
    #[must_use]
    pub fn range(start: impl Into<Vec<u8>>, end: impl Into<Vec<u8>>) -> Self {
        let request =
            v1::ScanRequest { start: start.into().into(), end: end.into().into(), ..v1::ScanRequest::default() };
        Self { request, options: ReadOptions::default() }
    }

    /// Scans the keys with this prefix.
    #[must_use]
    pub fn prefix(prefix: impl Into<Vec<u8>>) -> Self {
        let KeyRange { start, end } = KeyRange::prefix(prefix.into());
        Self::range(start, end)
    }

    /// Sets the maximum number of entries. 0 means all.
    #[must_use]
    pub const fn limit(mut self, limit: u64) -> Self {
        self.request.limit = limit;
        self
    }

    /// Scans from the last key to the first.
    #[must_use]
    pub const fn reverse(mut self) -> Self {
        self.request.reverse = true;
        self
    }

    /// Returns only the keys. The values are empty.
    #[must_use]
    pub const fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Sets the consistency and the position of the scan.
    #[must_use]
    pub const fn read(mut self, options: ReadOptions) -> Self {
        self.options = options;
        self
    }
}

/// The entries of a scan, as they arrive. It is a [`Stream`], but its own [`next`](Entries::next) works like `try_next`.
#[derive(Debug)]
pub struct Entries {
    pages: Streaming<v1::ScanPage>,
    page: std::vec::IntoIter<v1::KeyValue>,
    endpoint: String,
    lsn: u64,
    side: Side,
    _permit: CallSlot,
}

impl Entries {
    /// Returns the next entry, or `None` at the end.
    ///
    /// # Errors
    /// The read failed, or the connection broke. Start the scan again.
    pub async fn next(&mut self) -> Result<Option<Entry>> {
        Ok(self.next_with_metadata().await?.map(|(entry, _)| entry))
    }

    /// The same as [`Entries::next`], with what a [rewrite](crate::Write::rewrite) needs.
    ///
    /// # Errors
    /// The same as [`Entries::next`].
    pub async fn next_with_metadata(&mut self) -> Result<Option<(Entry, crate::Metadata)>> {
        let with_metadata = |e: v1::KeyValue| {
            let metadata = crate::Metadata { lease: e.lease, fields: e.metadata.to_vec() };
            (e.into(), metadata)
        };
        Ok(poll_fn(|cx| self.poll_entry(cx)).await.transpose()?.map(with_metadata))
    }

    fn poll_entry(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<v1::KeyValue>>> {
        loop {
            if let Some(e) = self.page.next() {
                return Poll::Ready(Some(Ok(v1::KeyValue { version: self.side.convert(e.version), ..e })));
            }
            if !ready!(self.poll_page(cx))? {
                return Poll::Ready(None);
            }
        }
    }

    /// Returns false at the end.
    fn poll_page(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool>> {
        let page = ready!(self.pages.poll_next_unpin(cx)).transpose();
        let page = page.map_err(|status| Error::from_status(&self.endpoint, &status, false))?;
        let Some(page) = page else { return Poll::Ready(Ok(false)) };
        self.lsn = self.side.convert(page.lsn);
        self.page = page.entries.into_iter();
        Poll::Ready(Ok(true))
    }

    /// Returns the LSN of the scanned data, also before the first entry is read. To see every later change, watch
    /// [after](crate::Watch::after) it.
    ///
    /// # Errors
    /// The same as [`Entries::next`].
    pub async fn position(&mut self) -> Result<u64> {
        if self.lsn == 0 && self.page.len() == 0 {
            poll_fn(|cx| self.poll_page(cx)).await?;
        }
        Ok(self.lsn)
    }

    /// [`Entries::position`] without waiting. It is 0 before the first call of that, or of [`Entries::next`].
    #[must_use]
    pub const fn lsn(&self) -> u64 {
        self.lsn
    }
}

impl Stream for Entries {
    type Item = Result<Entry>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_entry(cx).map_ok(Entry::from)
    }
}

impl Client {
    /// Reads a key from the primary.
    ///
    /// # Errors
    /// No primary could serve the read in time, or reading the data failed. An absent key is not an error.
    pub async fn get(&self, key: impl Into<Vec<u8>>) -> Result<Option<Entry>> {
        self.get_with(key, ReadOptions::default()).await
    }

    /// Reads a key from any node. The result may be stale. Of two reads, the second may return older data.
    ///
    /// # Errors
    /// No node answered in time, or reading the data failed.
    pub async fn get_stale(&self, key: impl Into<Vec<u8>>) -> Result<Read> {
        self.read_one(key.into(), Consistency::Stale, self.end()).await
    }

    /// Reads a key from the primary. If the primary fails or does not answer within half a second, reads the key from any
    /// node. [`Read::age`] tells how old the result can be.
    ///
    /// # Errors
    /// No node answered in time, or reading the data failed.
    pub async fn get_or_stale(&self, key: impl Into<Vec<u8>>) -> Result<Read> {
        let key = key.into();
        let end = self.end();
        let patience = self.patience();
        let mut fresh = pin!(self.read_one(key.clone(), Consistency::Primary, end));
        let stale = self.read_one(key.clone(), Consistency::Stale, end);
        match tokio::time::timeout(patience, &mut fresh).await {
            Ok(Ok(read)) => return Ok(read),
            Ok(Err(e)) => return stale.await.map_err(|_| e),
            Err(_) => {}
        }
        match select(fresh, pin!(stale)).await {
            Either::Left((Ok(read), _)) | Either::Right((Ok(read), _)) => Ok(read),
            Either::Left((Err(e), stale)) => stale.await.map_err(|_| e),
            Either::Right((Err(_), fresh)) => fresh.await,
        }
    }

    /// Returns how long a read waits for the primary if older data will do.
    pub(crate) fn patience(&self) -> Duration {
        let in_use = self.in_use();
        let is_failing = |p: KnownPrimary| !in_use.nodes().would_admit(&p.addr, CallKind::Read, p.rank);
        // The other nodes need time, too.
        if in_use.route().known().is_some_and(is_failing) {
            Duration::ZERO
        } else {
            FALLBACK_AFTER.min(self.timeout() / 2)
        }
    }

    /// Reads a key with the given options.
    ///
    /// # Errors
    /// The same as [`Client::get`].
    pub async fn get_with(&self, key: impl Into<Vec<u8>>, options: ReadOptions) -> Result<Option<Entry>> {
        Ok(self.read_key(key.into(), options, self.end()).await?.entry)
    }

    /// Reads several keys at the same position. Returns those that exist, in the order of `keys`.
    ///
    /// # Errors
    /// The same as [`Client::get`].
    pub async fn get_many<K: Into<Vec<u8>>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        options: ReadOptions,
    ) -> Result<Vec<Entry>> {
        let keys = keys.into_iter().map(|k| k.into().into()).collect();
        let mut request = v1::GetRequest { keys, at_lsn: options.at_lsn, ..v1::GetRequest::default() };
        Ok(self.read(&mut request, options.consistency, self.end()).await?.found.into_iter().map(Entry::from).collect())
    }

    /// Returns the writes that a read has to settle. Only a read of the newest data can do that.
    fn unsettled(&self, consistency: Consistency, at_lsn: u64) -> Option<u64> {
        self.outcomes().unsettled().filter(|_| consistency == Consistency::Primary && at_lsn == 0)
    }

    pub(crate) async fn read(
        &self,
        request: &mut v1::GetRequest,
        consistency: Consistency,
        end: Instant,
    ) -> Result<v1::GetResponse> {
        let Some(fallback) = self.fallback() else { return self.read_here(request, consistency, end).await };
        let request = &*request;
        Box::pin(fallback.repeat(end, |client, period| async move {
            let side = period.side;
            let mut request = v1::GetRequest { at_lsn: side.position(request.at_lsn)?, ..request.clone() };
            let mut read = client.read_here(&mut request, consistency, end).await?;
            read.found.iter_mut().for_each(|entry| entry.version = side.convert(entry.version));
            Ok(v1::GetResponse { lsn: side.convert(read.lsn), ..read })
        }))
        .await
    }

    async fn read_here(
        &self,
        request: &mut v1::GetRequest,
        consistency: Consistency,
        end: Instant,
    ) -> Result<v1::GetResponse> {
        request.consistency = consistency.wire().into();
        request.max_lag_ms = consistency.max_lag_ms();
        let unsettled = self.unsettled(consistency, request.at_lsn);
        request.settled |= unsettled.is_some();
        let request = &*request;
        let call = |a: Attempt| async move { a.get(request).await };
        let Answered { answer: found, .. } = match consistency {
            Consistency::Primary => self.open_at_primary(CallKind::Read, end, call).await?,
            Consistency::Stale | Consistency::MaxLag(_) => Box::pin(self.at_any(CallKind::Read, end, call)).await?,
        };
        self.outcomes().settle(unsettled);
        Ok(found)
    }

    pub(crate) async fn read_one(&self, key: Vec<u8>, consistency: Consistency, end: Instant) -> Result<Read> {
        self.read_key(key, ReadOptions::new(consistency), end).await
    }

    async fn read_key(&self, key: Vec<u8>, options: ReadOptions, end: Instant) -> Result<Read> {
        let mut request =
            v1::GetRequest { keys: vec![key.into()], at_lsn: options.at_lsn, ..v1::GetRequest::default() };
        let mut found = self.read(&mut request, options.consistency, end).await?;
        // The entry gets the memory of the caller's key.
        let entry = found.found.pop().zip(request.keys.pop()).map(|(entry, key)| v1::KeyValue { key, ..entry }.into());
        let age = match options.consistency {
            Consistency::Primary => Some(Duration::ZERO),
            _ => found.age_ms.map(Duration::from_millis),
        };
        Ok(Read { entry, lsn: found.lsn, age })
    }

    /// Scans a range at one position, in key order.
    ///
    /// # Errors
    /// The same as [`Client::get`]. [`Entries::next`] returns later errors.
    pub async fn scan(&self, scan: Scan) -> Result<Entries> {
        let end = self.end();
        let Some(fallback) = self.fallback() else { return self.scan_here(scan, end).await };
        let scan = &scan;
        Box::pin(fallback.repeat(end, |client, period| async move {
            let mut scan = scan.clone();
            scan.options.at_lsn = period.side.position(scan.options.at_lsn)?;
            Ok(Entries { side: period.side, ..client.scan_here(scan, end).await? })
        }))
        .await
    }

    async fn scan_here(&self, scan: Scan, end: Instant) -> Result<Entries> {
        let mut request = scan.request;
        request.consistency = scan.options.consistency.wire().into();
        request.max_lag_ms = scan.options.consistency.max_lag_ms();
        request.at_lsn = scan.options.at_lsn;
        let unsettled = self.unsettled(scan.options.consistency, request.at_lsn);
        request.settled = unsettled.is_some();
        let request = &request;
        // The timeout covers only the start of the scan. Reading the entries may take longer.
        let call = |a: Attempt| async move { Ok((a.scan(request.clone()).await?, a.primary.addr.to_string())) };
        let Answered { answer: (pages, endpoint), slot } = match scan.options.consistency {
            Consistency::Primary => self.open_at_primary(CallKind::Scan, end, call).await?,
            Consistency::Stale | Consistency::MaxLag(_) => self.at_any(CallKind::Scan, end, call).await?,
        };
        self.outcomes().settle(unsettled);
        Ok(Entries { pages, page: Vec::new().into_iter(), endpoint, lsn: 0, side: Side::First, _permit: slot })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_before_the_first_key_without_it() {
        let end = |p: &[u8]| Scan::prefix(p).request.end.to_vec();
        assert_eq!(end(b"ab"), b"ac");
        assert_eq!(end(&[1, 0xff]), [2]);
        assert_eq!(end(&[0xff, 0xff]), Vec::<u8>::new());
        assert_eq!(end(b""), Vec::<u8>::new());
    }
}
