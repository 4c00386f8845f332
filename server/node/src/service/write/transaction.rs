//! Transactions: a function reads the newest state and fills a batch, and no other write comes in between.
//!
//! The newest state includes records that are not committed yet, so transactions on one key do not wait for each other. But
//! no client may learn of such a record, because a failover could remove it \[I2\]. So a result or a refusal leaves only when all that
//! it depends on is committed.
//!
//! In the node, a *transaction* is always such a function. Three things are built on it: a write with conditions or increments
//! (`execute.rs`), etcd's `Txn` request, and the commit of a client library's transaction, which is one write with conditions.

use mainstay_engine::batch::{Batch, Keyspace, LimitError};
use mainstay_engine::codec::Malformed;
use mainstay_engine::store::{Newest, Store, Transacted, WriteGroup, WriteId};
use mainstay_engine::value::Value;
use mainstay_engine::{Epoch, Error, Lsn, expiry};

use super::ExecutedWrite;
use super::acknowledge::until_acknowledged;
use super::admit::{AdmissionRequest, AdmissionTicket};
use super::fetch::{Attempts, KeysToFetch};
use super::request::AckTerms;
use crate::service::metadata::EtcdMetadata;
use crate::service::read::CONFIRM_TIMEOUT;
use crate::service::stamps::StampState;
use crate::service::{AppendedWrite, Failure, ReadOptions, RoleChecks, Service, lease};

/// Why the function of a transaction has stopped. Nothing is written.
#[derive(Debug)]
pub enum Abort<E = Failure> {
    /// Reading failed, or the batch exceeds a limit.
    Store(Error),
    /// The state does not allow the request.
    Refused(E),
}

impl<E> From<Error> for Abort<E> {
    fn from(e: Error) -> Self {
        Self::Store(e)
    }
}

impl<E> From<LimitError> for Abort<E> {
    fn from(e: LimitError) -> Self {
        Self::Store(e.into())
    }
}

impl<E> From<Malformed> for Abort<E> {
    fn from(e: Malformed) -> Self {
        Self::Store(e.into())
    }
}

/// The final result of a transaction.
#[derive(Debug)]
pub struct TransactionResult<T> {
    /// The return value of the transaction's function.
    pub result: T,
    /// LSN of the record that the transaction wrote, or else of the state that it read.
    pub lsn: Lsn,
    /// The epoch in which this node was the primary.
    pub epoch: Epoch,
}

/// Adds a put that continues the history of a key for etcd's clients. `previous` belongs to the current value. The caller
/// has checked that `lease` is 0 or [exists](crate::service::lease_exists).
///
/// # Errors
/// The put exceeds a limit.
pub fn put_next_version(
    batch: &mut Batch,
    key: &[u8],
    value: Value<'_>,
    previous: Option<EtcdMetadata>,
    lease: u64,
) -> Result<(), LimitError> {
    let mut metadata = value.metadata.to_vec();
    EtcdMetadata::next(previous, lease).write(&mut metadata);
    expiry::put_value(batch, key, &Value { metadata: &metadata, ..value })?;
    if let Some(previous) = previous.filter(|p| p.lease != lease) {
        lease::detach(batch, key, previous.lease)?;
    }
    lease::attach(batch, key, lease)
}

pub(super) fn etcd_field(newest: &Newest, key: &[u8]) -> Result<Option<EtcdMetadata>, Error> {
    let read = |lsn, envelope: &[u8]| EtcdMetadata::read(Value::decode(envelope)?.metadata, lsn);
    Ok(newest.get_with(Keyspace::USER, key, read)?.transpose()?)
}

impl Service {
    /// Runs a transaction and waits until its result is final.
    ///
    /// `decide` gets an empty batch, and nothing is written if it stays empty. It may run several times, and only its last
    /// run counts. Other writes wait for it, so it should be quick.
    ///
    /// # Errors
    /// The refusal of `decide`, or a failure. Its class is `Indeterminate` if the batch may have been written.
    pub async fn transact<T, E: From<Failure>>(
        &self,
        admission: AdmissionRequest,
        decide: impl FnMut(&Newest, &mut Batch) -> Result<T, Abort<E>>,
    ) -> Result<TransactionResult<T>, E> {
        self.transact_on(admission, Vec::new, decide).await
    }

    /// [`Service::transact`] for a function that may get these keys of users. If it needs the disk, they are fetched side by side.
    ///
    /// # Errors
    /// Those of `Service::transact`.
    pub async fn transact_on<'a, T, E: From<Failure>>(
        &self,
        admission: AdmissionRequest,
        keys: impl FnOnce() -> Vec<&'a [u8]>,
        mut decide: impl FnMut(&Newest, &mut Batch) -> Result<T, Abort<E>>,
    ) -> Result<TransactionResult<T>, E> {
        let ticket = self.admit(admission).await?;
        let AdmissionTicket { store, epoch, .. } = ticket;
        let to_fetch = || KeysToFetch { keys: keys(), deadline: admission.deadline };
        let attempt = |_: &mut WriteGroup<'_>| {
            decide_and_append(&self.stamps, store, epoch, WriteId::default(), |newest, batch| {
                let result = decide(newest, batch)?;
                // `view` makes the result depend on the whole log, so the LSN is committed before a client learns of it.
                Ok(TransactionResult { result, lsn: newest.view().lsn(), epoch })
            })
        };
        let done = Attempts::new(self).run(&ticket, to_fetch, attempt).await?;
        let Some(position) = done.position else {
            self.until_final(epoch, done.depends_on).await?;
            return done.result;
        };
        let appended = AppendedWrite::new(ticket, ExecutedWrite::without_results(position), AckTerms::COMMIT);
        until_acknowledged(self, appended).await?;
        Ok(TransactionResult { lsn: position.lsn, ..done.result? })
    }

    /// Waits until the result of a transaction that wrote nothing is final: the records that it depends on are committed,
    /// and no other primary can have written newer ones.
    pub(super) async fn until_final(&self, epoch: Epoch, depends_on: Lsn) -> Result<(), Failure> {
        let applied = tokio::time::timeout(CONFIRM_TIMEOUT, self.driver.require_store()?.applied().reached(depends_on));
        let committed = tokio::select! {
            biased;
            in_time = applied => matches!(in_time, Ok(Ok(_))),
            () = self.driver.until_role_ends(epoch) => false,
        };
        if !committed {
            let text = "the write was not executed because of an earlier write, which is not committed yet; try again";
            return Err(Failure::not_ready(text));
        }
        // In another epoch, other records may have replaced those that the transaction read.
        let now = self.view(ReadOptions::default()).await?.epoch;
        if now == epoch { Ok(()) } else { Err(Failure::epoch_ended()) }
    }
}

/// Runs a transaction without waiting for its commit.
pub(in crate::service) fn decide_and_append<T, E: From<Failure>>(
    stamps: &StampState,
    store: &Store,
    epoch: Epoch,
    id: WriteId,
    mut decide: impl FnMut(&Newest, &mut Batch) -> Result<T, Abort<E>>,
) -> Result<Transacted<Result<T, E>>, Failure> {
    let done = store.transact(id, epoch, |newest| {
        let mut batch = Batch::new();
        let decided = decide(newest, &mut batch);
        lease::drop_replaced_entries(&mut batch)?;
        match decided {
            Ok(result) if batch.is_empty() => Ok((None, Ok(result))),
            Ok(result) => match stamps.stamp(store, epoch, newest, batch) {
                Ok(batch) => Ok((Some(batch), Ok(result))),
                Err(Abort::Refused(refusal)) => Ok((None, Err(refusal.into()))),
                Err(Abort::Store(e)) => Err(e),
            },
            Err(Abort::Refused(refusal)) => Ok((None, Err(refusal))),
            Err(Abort::Store(e)) => Err(e),
        }
    });
    done.map_err(Failure::of_append)
}
