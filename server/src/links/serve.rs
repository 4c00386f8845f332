//! Sends the changes of this cluster to a linked one, and answers its comparisons.
//!
//! Each message has the state of the changed keys as of its last record, and what this cluster had seen there. The reader takes
//! a key whose version is missing in such a state for deleted, so a message must never contain an outdated state. Only committed
//! records are sent \[I2\].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use mainstay_engine::batch::{Keyspace, Op, ops};
use mainstay_engine::log::Reader;
use mainstay_engine::record::{Kind, Record};
use mainstay_engine::store::Store;
use mainstay_engine::tree::View;
use mainstay_engine::{Error, Lsn};
use mainstay_proto::v1::follow_request::Request;
use mainstay_proto::v1::{FollowResponse, FollowStart, KeyDigests, LinkEntry, LinkPosition, LinkState};
use tokio::sync::mpsc;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep_until};

use super::stored::{self, STATE};
use super::{Links, VERSION, compare, conflicts, message};
use crate::service::stamps::encoding::{self, Item, ItemReader, MARKERS, RESENT};
use crate::service::stamps::item::Origin;
use crate::service::stamps::still_joining;
use crate::service::system_keys::SystemKey;
use crate::service::watch::read_log;
use crate::service::{Class, Code, Failure, RoleChecks};

/// Maximum size of the records in one message, unless it has only one. That is about 1,000 small writes.
const MESSAGE_BYTES: usize = 128 << 10;
/// Time between two messages when the reader has everything. Each message costs the reader a record.
const PAUSE: Duration = Duration::from_millis(10);
/// Maximum time without a message.
const HEARTBEAT: Duration = Duration::from_millis(500);

/// What a record means for a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Meaning {
    /// It changes no keys, or only removes expired values, which each cluster does by its own clock.
    Nothing,
    /// Its changes came from the reader.
    Echo,
    Changes,
}

/// Returns what a record means for the cluster with this ID and origin.
pub(super) fn meaning(record: &Record<'_>, cluster_id: &str, origin: Origin) -> Result<Meaning, Error> {
    let mut meaning = Meaning::Nothing;
    for op in ops(if record.header.kind == Kind::Batch { record.body } else { &[] }) {
        match op? {
            Op::Delete { keyspace: Keyspace::SYSTEM, key: [kind, ..] } if *kind == SystemKey::Expiry as u8 => {
                return Ok(Meaning::Nothing);
            }
            // The position is the last operation of a record of copies.
            Op::Put { keyspace: Keyspace::SYSTEM, key: [kind, from @ ..], envelope }
                if *kind == SystemKey::LinkPosition as u8 && from == cluster_id.as_bytes() =>
            {
                let position: LinkPosition = stored::decode(envelope)?;
                // A restored cluster has a new origin, and needs its own writes again.
                let is_echo = position.unchanged && position.state.is_some_and(|state| state.origin == origin);
                if is_echo && meaning == Meaning::Changes {
                    meaning = Meaning::Echo;
                }
            }
            Op::Put { keyspace: Keyspace::USER | MARKERS | RESENT, .. }
            | Op::Delete { keyspace: Keyspace::USER, .. } => {
                meaning = Meaning::Changes;
            }
            _ => {}
        }
    }
    Ok(meaning)
}

/// One call of a reader.
struct Call<'a> {
    links: &'a Links,
    store: Arc<Store>,
    start: FollowStart,
    number: u64,
    /// The origin of this cluster.
    origin: Origin,
    items: ItemReader,
    reader: Option<Reader>,
    sent: Lsn,
    out: &'a mpsc::Sender<Result<FollowResponse, Failure>>,
}

fn ended(why: &str) -> Failure {
    Failure::new(Code::NotReady, Class::NotExecuted, why)
}

fn no_link() -> Failure {
    Failure::bad(
        "the other cluster does not have this link; run `mainstay link invite` and `join` again, or remove the link",
    )
}

impl Links {
    /// Serves a linked cluster until it stops reading. `is_allowed` checks its permission again and again.
    ///
    /// # Errors
    /// This node is not the primary, there is no such link, or reading failed.
    pub async fn serve_link(
        &self,
        mut requests: impl Stream<Item = Request> + Unpin,
        out: &mpsc::Sender<Result<FollowResponse, Failure>>,
        is_allowed: impl Fn() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let Ok(Some(Request::Start(start))) = tokio::time::timeout(HEARTBEAT * 20, requests.next()).await else {
            return Err(Failure::bad("the first message must say where to start"));
        };
        if start.version != VERSION {
            let text = format!("the other cluster needs version {VERSION} of links; upgrade the older cluster");
            return Err(Failure::bad(text));
        }
        let (view, epoch, known) = self.current_links().await?;
        let is_linked = known.links.iter().any(|l| l.id == start.link_id && l.cluster().cluster_id == start.cluster_id);
        let state = known.state.filter(|_| is_linked).ok_or_else(no_link)?;
        if state.joining {
            return Err(still_joining());
        }
        let items = block_in_place(|| ItemReader::new(&view, state.old_origin))?;
        let number = self.live(start.link_id, |live| {
            (live.call, live.is_read) = (live.call + 1, true);
            live.call
        });
        let store = Arc::clone(self.driver.require_store()?);
        let (origin, sent) = (state.origin, Lsn(start.lsn));
        let mut call = Call { links: self, store, start, number, origin, items, reader: None, sent, out };
        let serve = async {
            call.begin(view, state).await?;
            call.stream_changes(requests, is_allowed).await
        };
        tokio::select! {
            served = serve => served,
            () = self.driver.until_role_ends(epoch) => Err(Failure::epoch_ended()),
            () = out.closed() => Ok(()),
        }
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.links.live(self.start.link_id, |live| live.is_read &= live.call != self.number);
    }
}

impl Call<'_> {
    /// Sends the first message and, before a comparison, the list of conflicts.
    async fn begin(&mut self, view: View, state: LinkState) -> Result<(), Failure> {
        let is_in_log =
            self.sent > Lsn::ZERO && self.sent <= view.lsn() && self.sent.next() >= self.store.log().oldest();
        let restart = self.start.timeline != state.timeline || !is_in_log;
        let mut first = FollowResponse { restart, addresses: self.links.member_addresses(), ..Default::default() };
        if restart {
            self.sent = view.lsn();
            (first.commit_ts_us, first.state) = (view.ts().0, Some(state));
            self.links.live(self.start.link_id, |live| live.report = Some(Default::default()));
        }
        self.send(first).await?;
        let mut from = (restart || self.start.wants_conflicts).then(Vec::new);
        while let Some(start) = from {
            let conflicts;
            (conflicts, from) = block_in_place(|| conflicts::page(&view, &start))?;
            self.send(FollowResponse { conflicts, ..Default::default() }).await?;
        }
        Ok(())
    }

    async fn stream_changes(
        &mut self,
        mut requests: impl Stream<Item = Request> + Unpin,
        is_allowed: impl Fn() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let store = Arc::clone(&self.store);
        let (mut due, mut heartbeat) = (Instant::now(), Instant::now());
        loop {
            let next = self.sent.next();
            let changed = async {
                if due > Instant::now() {
                    sleep_until(due).await;
                }
                store.applied().reached(next).await
            };
            let (applied, digests) = tokio::select! {
                request = requests.next() => match request {
                    Some(Request::Report(report)) => {
                        self.links.live(self.start.link_id, |live| live.report = Some(report));
                        continue;
                    }
                    Some(Request::Digests(digests)) => (self.sent, Some(digests)),
                    Some(Request::Start(_)) | None => return Ok(()),
                },
                applied = changed => (applied.map_err(|_| ended("the node is stopping"))?, None),
                () = sleep_until(heartbeat) => (store.applied().get(), None),
            };
            is_allowed()?;
            self.check_link()?;
            match digests {
                Some(digests) => self.answer(&digests).await?,
                None => self.send_changes(applied).await?,
            }
            heartbeat = Instant::now() + HEARTBEAT;
            if self.sent >= applied {
                due = Instant::now() + PAUSE;
            }
        }
    }

    fn check_link(&self) -> Result<(), Failure> {
        if self.links.live(self.start.link_id, |live| live.call) != self.number {
            return Err(ended("the link was removed, or another node has started to read for it"));
        }
        Ok(())
    }

    async fn send(&self, message: FollowResponse) -> Result<(), Failure> {
        let sent_us = self.store.env().clock.wall().0;
        let message = FollowResponse { lsn: self.sent.0, sent_us, ..message };
        self.out.send(Ok(message)).await.map_err(|_| ended("the reader has gone"))
    }

    /// Answers a comparison. The page comes in the order of the log.
    async fn answer(&mut self, digests: &KeyDigests) -> Result<(), Failure> {
        if digests.groups.is_empty() || digests.groups.len() > compare::GROUPS {
            return Err(Failure::bad(format!("a comparison must have 1 to {} groups", compare::GROUPS)));
        }
        let view = self.store.view();
        while self.sent < view.lsn() {
            self.send_changes(view.lsn()).await?;
        }
        let answer = block_in_place(|| compare::answer(&self.items, &view, digests));
        let (page, items) = answer.map_err(|e| self.links.service.read_failed(e))?;
        self.send(FollowResponse { page: Some(page), items, ..Default::default() }).await
    }

    /// Sends the next records up to `last`, or a heartbeat if there are none.
    async fn send_changes(&mut self, last: Lsn) -> Result<(), Failure> {
        let mut message = FollowResponse::default();
        if self.sent < last {
            let chunk = read_log(&self.store, &mut self.reader, self.sent.next(), last, MESSAGE_BYTES)?;
            let bytes = Bytes::from(chunk.bytes);
            let mut changed = BTreeMap::new();
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                let record = Record::decode(rest).map_err(Error::from)?;
                rest = rest.get(record.bytes.len()..).unwrap_or_default();
                self.add(&record, &bytes, &mut changed, &mut message)?;
                message.commit_ts_us = record.header.ts.0;
            }
            if message.state.as_ref().is_some_and(|state| state.origin != self.origin) {
                return Err(still_joining());
            }
            message.items = changed.into_iter().map(|(key, item)| message::to_message(key, item)).collect();
            self.sent = chunk.last;
        }
        message.at_end = self.sent >= last;
        self.send(message).await
    }

    /// Adds a record, which is a part of `bytes`, to a message.
    fn add(
        &self,
        record: &Record<'_>,
        bytes: &Bytes,
        changed: &mut BTreeMap<Bytes, Option<Item>>,
        message: &mut FollowResponse,
    ) -> Result<(), Error> {
        let meaning = meaning(record, &self.start.cluster_id, self.start.origin)?;
        message.had_writes |= meaning != Meaning::Nothing;
        // An echo is only needed if it replaces a state that the message already has.
        let is_wanted = |changed: &BTreeMap<_, _>, key: &[u8]| match meaning {
            Meaning::Nothing => false,
            Meaning::Echo => changed.contains_key(key),
            Meaning::Changes => true,
        };
        for op in ops(if record.header.kind == Kind::Batch { record.body } else { &[] }) {
            let (key, item) = match op? {
                Op::Put { keyspace: Keyspace::SYSTEM, key, envelope } => {
                    if key == STATE {
                        message.state = Some(stored::decode(envelope)?);
                    } else if conflicts::is_key(key) {
                        message
                            .conflicts
                            .push(LinkEntry { key: bytes.slice_ref(key), envelope: bytes.slice_ref(envelope) });
                    }
                    continue;
                }
                Op::Put { keyspace: Keyspace::USER | RESENT, key, envelope } if is_wanted(changed, key) => {
                    (key, Some(self.items.value(key, record.header.lsn, &bytes.slice_ref(envelope))?.item))
                }
                Op::Put { keyspace: MARKERS, key, envelope } if is_wanted(changed, key) => {
                    (key, Some(encoding::marker(envelope)?))
                }
                // A marker follows, unless another cluster has shown that the value is gone. Markers also follow a range.
                Op::Delete { keyspace: Keyspace::USER, key } if is_wanted(changed, key) => (key, None),
                _ => continue,
            };
            changed.insert(bytes.slice_ref(key), item);
        }
        Ok(())
    }
}
