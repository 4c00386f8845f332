//! Decides which revisions clients may read.
//!
//! `Compact` only stores a revision. The history window removes old versions, so `undo` still works after a compaction.
//! Only `Defragment` on a nearly full disk gives them up earlier.

use mainstay_engine::Lsn;
use mainstay_engine::batch::Keyspace;
use mainstay_engine::codec::{Cursor, Malformed};
use mainstay_engine::tree::View;
use mainstay_engine::value::Value;
use mainstay_proto::etcd::CompactionResponse;

use super::EtcdApi;
use super::error::Error;
use crate::access::{Action, Caller, KeyScope};
use crate::service::system_keys::SystemKey;
use crate::service::{Abort, AdmissionRequest, Failure};

const KEY: &[u8] = &[SystemKey::CompactRevision as u8];

fn decode(envelope: &[u8]) -> Result<Lsn, Malformed> {
    Cursor::new(Value::decode(envelope)?.data).u64().map(Lsn)
}

impl EtcdApi {
    /// Returns the revision of the last `Compact` call.
    pub(super) fn compact_revision(&self) -> Result<Option<Lsn>, Error> {
        Ok(self.service().system_value(KEY)?.as_deref().map(decode).transpose()?)
    }

    /// Returns the oldest revision that does not count as compacted.
    pub(super) fn oldest_revision(&self) -> Result<Lsn, Error> {
        // A restore has undone writes that clients may have seen. As after a compaction, they must read everything again.
        Ok(self.compact_revision()?.unwrap_or(Lsn::ZERO).max(self.service().oldest_readable()?))
    }

    /// Returns this node's data at a revision.
    pub(super) fn view_at(&self, revision: i64) -> Result<View, Error> {
        let lsn = Lsn(u64::try_from(revision).map_err(|_| Error::Compacted)?);
        let view = self.service().local_view_at(lsn)?;
        // Check this afterward, because a new timeline can start at any time.
        if lsn < self.oldest_revision()? {
            return Err(Error::Compacted);
        }
        view.map_err(|e| match e {
            mainstay_engine::Error::NotApplied { .. } => Error::FutureRevision,
            mainstay_engine::Error::HistoryGone { .. } => Error::Compacted,
            e => Failure::of_read(e).into(),
        })
    }

    pub(super) async fn compact_to(&self, caller: &Caller, revision: i64) -> Result<CompactionResponse, Error> {
        // It affects the readers of all keys.
        caller.authorize(Action::Write, [KeyScope::Prefix(b"")])?;
        let lsn = Lsn(u64::try_from(revision).map_err(|_| Error::Compacted)?);
        let decided = self.service().transact(AdmissionRequest::control(), move |newest, batch| {
            let before = newest.get_with(Keyspace::SYSTEM, KEY, |_, envelope| decode(envelope))?;
            if before.transpose().map_err(mainstay_engine::Error::from)? >= Some(lsn) {
                return Err(Abort::Refused(Error::Compacted));
            }
            if lsn > newest.view().lsn() {
                return Err(Abort::Refused(Error::FutureRevision));
            }
            batch
                .put_with(Keyspace::SYSTEM, KEY, &Value::plain(&lsn.0.to_le_bytes()))
                .map_err(mainstay_engine::Error::from)?;
            Ok(())
        });
        Ok(CompactionResponse { header: self.header(decided.await?.lsn) })
    }
}
