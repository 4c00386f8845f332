//! What takes the space on this node's disk: the largest prefixes and keys, and the log.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_engine::store::Store;
use mainstay_engine::table::Overrun;
use mainstay_engine::tree::{ChildUsage, UsageQuery};
use mainstay_proto::v1;
use mainstay_replication::driver::RoleName;
use tokio::time::Instant;

use super::{Code, Failure, ReadOptions, RetryClass, RoleChecks, Service};

/// Default and maximum number of children in a response.
const LIMIT: usize = 20;
const LIMIT_MAX: usize = 1000;
/// Time after which the response has what was found so far. Only a slow disk or tables in the repository need that long.
const TIMEOUT: Duration = Duration::from_secs(3);

fn message(child: ChildUsage) -> v1::ChildUsage {
    let ChildUsage { name, is_prefix, stored_bytes, live_keys, live_bytes, is_counted, .. } = child;
    v1::ChildUsage { name: name.into(), is_prefix, stored_bytes, live_keys, live_bytes, counted: is_counted }
}

/// What retains a part of the log: a word for programs, and a text for people.
struct ReaderName {
    kind: &'static str,
    description: String,
}

impl ReaderName {
    fn new(kind: &'static str, description: impl Into<String>) -> Self {
        Self { kind, description: description.into() }
    }
}

impl Service {
    /// Returns the largest children of a prefix. A `limit` of 0 means the default.
    ///
    /// # Errors
    /// This node cannot serve the read, or reading the data failed.
    pub async fn usage(
        &self,
        prefix: Bytes,
        separator: Bytes,
        limit: u32,
        at: ReadOptions,
    ) -> Result<v1::UsageResponse, Failure> {
        if self.role().borrow().role == RoleName::Witness && at.stale {
            return Err(Failure::new(
                Code::Refused,
                RetryClass::NeverRetry,
                "this node is a witness, which stores no keys",
            ));
        }
        let view = self.committed_view(at, None).await?.view;
        let store = Arc::clone(self.driver.require_store()?);
        let limit = if limit == 0 { LIMIT } else { LIMIT_MAX.min(limit as usize) };
        let read = move |service: &Self| {
            let began = Instant::now();
            let usage = view.usage(UsageQuery::new(&prefix, &separator, limit), &|| began.elapsed() > TIMEOUT)?;
            Ok(v1::UsageResponse {
                node_id: service.node_id().0,
                children: usage.children.into_iter().map(message).collect(),
                total: Some(message(usage.total)),
                unlisted: usage.unlisted,
                complete: usage.is_complete,
                log_bytes: store.log().file_bytes()?,
                log_readers: service.log_readers(&store),
            })
        };
        self.read_on_thread(Overrun::Steps, read).await?.map_err(Failure::of_read)
    }

    fn log_readers(&self, store: &Store) -> Vec<v1::LogReader> {
        let slots = store.log().slots().into_iter().filter(|slot| !slot.lost);
        let memtables = ReaderName::new("memtables", "writes that are not in tables yet");
        let reader = |ReaderName { kind, description }, at| v1::LogReader {
            kind: kind.to_owned(),
            description,
            bytes: store.log().lag_bytes(at),
        };
        let mut readers: Vec<_> = slots.map(|slot| reader(self.describe_slot(&slot.name), slot.at)).collect();
        readers.push(reader(memtables, store.tree().flushed().lsn));
        readers.retain(|reader| reader.bytes > 0);
        readers.sort_by_key(|reader| std::cmp::Reverse(reader.bytes));
        readers
    }

    fn describe_slot(&self, name: &str) -> ReaderName {
        match name.split_once(['-', ' ']).unwrap_or((name, "")) {
            ("archiver", _) => ReaderName::new("archive", "the archive"),
            ("watches", _) => ReaderName::new("watches", "watches of etcd clients"),
            ("link", cluster) => ReaderName::new("link", format!("the linked cluster {cluster}")),
            ("seed" | "transfer", _) => ReaderName::new("transfer", "a node that fetches all data"),
            ("history", _) => {
                ReaderName::new("start", "this node, until it has compared its log with that of the primary")
            }
            ("replica", disk) => {
                let cluster = self.cluster();
                let member =
                    cluster.configuration.iter().flat_map(|c| c.all_members()).find(|m| m.disk.to_string() == disk);
                ReaderName::new(
                    "replica",
                    member.map_or_else(|| "a replica".to_owned(), |member| format!("node {}", member.node)),
                )
            }
            _ => ReaderName::new("other", name),
        }
    }
}
