//! Sends the changes of this cluster to a linked one, and answers its comparisons.
//!
//! Each message has the state of the changed keys as of its last record, and what this cluster had seen there. The reader may
//! take a key whose version is missing in such a state for deleted, so a message must never contain an outdated state. Only committed
//! records are sent, because the reader could not take back one that a failover removes \[I2\].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use mainstay_engine::batch::{Keyspace, Op};
use mainstay_engine::log;
use mainstay_engine::record::Record;
use mainstay_engine::store::Store;
use mainstay_engine::tree::View;
use mainstay_engine::{Error, Lsn};
use mainstay_proto::v1::follow_request::Request;
use mainstay_proto::v1::{
    FollowReport, FollowResponse, FollowStart, KeyDigests, LinkEntry, LinkItem, LinkPosition, LinkSeen, LinkState,
};
use mainstay_tasks::block_in_place;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::admin::CurrentLinks;
use super::compare::PageAnswer;
use super::readers::LinkReader;
use super::stored::{self, operations};
use super::{Link, LinkManager, VERSION, compare, conflicts, message};
use crate::service::stamps::encoding::{self, Item, ItemReader, RESENT, TOMBSTONES};
use crate::service::stamps::item::{OriginId, Stamp};
use crate::service::stamps::still_joining;
use crate::service::system_keys::SystemKey;
use crate::service::watch::read_log;
use crate::service::{Failure, Leadership, RoleChecks};

/// Maximum size of the records in one message, unless it has only one. That is about 1,000 small writes.
const MESSAGE_BYTES: usize = 128 << 10;
/// Time between two messages when the reader has everything. Each message costs the reader a record.
const PAUSE: Duration = Duration::from_millis(10);
/// Maximum time without a message.
const HEARTBEAT: Duration = Duration::from_millis(500);

/// What a log record means for the linked cluster that reads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordKind {
    /// The record changes no keys, or only removes expired values, which each cluster does by its own clock.
    Nothing,
    /// The record's changes came from the reader.
    Echo,
    Changes,
}

pub(super) fn record_kind(record: &Record<'_>, cluster_id: &str, origin: OriginId) -> Result<RecordKind, Error> {
    let mut meaning = RecordKind::Nothing;
    for op in operations(record) {
        match op? {
            Op::Delete { keyspace: Keyspace::SYSTEM, key: [kind, ..] } if *kind == SystemKey::Expiry as u8 => {
                return Ok(RecordKind::Nothing);
            }
            // The position is the last operation of a record of pulled changes.
            Op::Put { keyspace: Keyspace::SYSTEM, key: [kind, from @ ..], envelope }
                if *kind == SystemKey::LinkPosition as u8 && from == cluster_id.as_bytes() =>
            {
                let position: LinkPosition = stored::decode(envelope)?;
                // A cluster with a new origin may need its own writes again.
                let is_echo = position.unchanged && position.state.is_some_and(|state| state.origin == origin);
                if is_echo && meaning == RecordKind::Changes {
                    meaning = RecordKind::Echo;
                }
            }
            Op::Put { keyspace: Keyspace::USER | TOMBSTONES | RESENT, .. }
            | Op::Delete { keyspace: Keyspace::USER, .. } => {
                meaning = RecordKind::Changes;
            }
            _ => {}
        }
    }
    Ok(meaning)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReaderPosition {
    InLog,
    /// The log has a record with this LSN, but the reader has sent no hash.
    Unproven,
    /// The reader has read records that this cluster has forgotten.
    Forgotten,
    /// The position is too old, or of another timeline, or there is none.
    Elsewhere,
}

/// Finds the position of a reader by its hash, because disks that were rolled back use the same LSNs for other records \[I14\].
/// `end` is the last committed record.
fn locate(store: &Store, start: &FollowStart, end: Lsn) -> Result<ReaderPosition, Error> {
    let lsn = Lsn(start.lsn);
    if lsn == Lsn::ZERO || start.timeline != store.identity().timeline.0 {
        return Ok(ReaderPosition::Elsewhere);
    }
    if lsn > end {
        return Ok(ReaderPosition::Forgotten);
    }
    match store.log().position_at(lsn) {
        Err(Error::LogGone { .. }) => Ok(ReaderPosition::Elsewhere),
        Ok(_) if start.chain.is_empty() => Ok(ReaderPosition::Unproven),
        found => Ok(if found?.is_some_and(|at| start.chain == at.chain.0[..]) {
            ReaderPosition::InLog
        } else {
            ReaderPosition::Forgotten
        }),
    }
}

/// Whether a reader has seen no write of this origin that is later than the log from before this epoch.
fn has_seen_no_more(store: &Store, start: &FollowStart, state: &LinkState, epoch_start: Lsn) -> bool {
    let Ok(Some(last)) = store.log().position_at(epoch_start.prev()) else { return false };
    start.seen.iter().all(|seen| seen.origin != state.origin || seen.time <= last.ts.0.saturating_add(state.ahead_us))
}

/// One call of a reader.
struct Call<'a> {
    links: &'a LinkManager,
    store: Arc<Store>,
    start: FollowStart,
    number: u64,
    group: u64,
    items: ItemReader,
    reader: Option<log::Reader>,
    sent: Lsn,
    /// The removed tombstones and the addresses that were sent last.
    removed: Vec<LinkSeen>,
    addresses: Vec<String>,
    out: &'a mpsc::Sender<Result<FollowResponse, Failure>>,
}

/// A message with changes, before it is sent.
#[derive(Default)]
struct Draft {
    message: FollowResponse,
    changed: BTreeMap<Bytes, Option<Item>>,
}

fn ended(why: &str) -> Failure {
    Failure::not_ready(why)
}

fn no_link() -> Failure {
    Failure::bad(
        "the other cluster does not have this link; run `mainstay link invite` and `join` again, or remove the link",
    )
}

impl LinkManager {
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
        let CurrentLinks { view, epoch, known } = self.current_links().await?;
        let is_it = |link: &Link| link.id == start.link_id && link.cluster().cluster_id == start.cluster_id;
        let (state, link) = known.state.zip(known.links.into_iter().find(is_it)).ok_or_else(no_link)?;
        if state.joining {
            return Err(still_joining());
        }
        let Leadership { store, epoch_start, .. } = self.driver.require_primary()?;
        let (position, confirms_log, items) = block_in_place(|| {
            let position = locate(store, &start, view.lsn())?;
            let confirms_log =
                position == ReaderPosition::InLog && has_seen_no_more(store, &start, &state, epoch_start);
            Ok::<_, Error>((position, confirms_log, ItemReader::new(&view, state.old_origin)?))
        })?;
        drop(view);
        let number = self.add_reader(store, &link, &start, confirms_log);
        let store = Arc::clone(store);
        let mut call = Call {
            links: self,
            store,
            sent: Lsn(start.lsn),
            start,
            number,
            group: state.group,
            items,
            reader: Default::default(),
            removed: Default::default(),
            addresses: Default::default(),
            out,
        };
        let (questions, asked) = mpsc::channel(1);
        let serve = async {
            call.begin(position).await?;
            call.stream_changes(asked, is_allowed).await
        };
        tokio::select! {
            served = serve => served,
            () = self.take_requests(&link, number, requests, questions) => Ok(()),
            () = self.driver.until_role_ends(epoch) => Err(Failure::epoch_ended()),
            () = out.closed() => Ok(()),
        }
    }

    /// Registers the call of a reader, and returns the number of the call.
    fn add_reader(&self, store: &Store, link: &Link, start: &FollowStart, confirms_log: bool) -> u64 {
        let number = self.calls.fetch_add(1, Ordering::Relaxed);
        let mut reader = LinkReader::new(start, number, confirms_log);
        let before = self.report_of(store, link);
        self.progress(link.id, |live| {
            let linked = live.linked(link).cloned();
            if reader.is_linked(linked.as_ref()) {
                // The reader may have forgotten what it has confirmed.
                reader.report =
                    FollowReport { lsn: before.lsn.min(start.lsn), stored_lsn: before.stored_lsn.min(start.lsn) };
            }
            live.readers.add(reader, linked.as_ref());
        });
        number
    }

    /// Receives the requests of a call until it ends. This must go on while a large message is on its way: on a slow
    /// network, only the reports show that the reader is alive.
    async fn take_requests(
        &self,
        link: &Link,
        call: u64,
        mut requests: impl Stream<Item = Request> + Unpin,
        questions: mpsc::Sender<KeyDigests>,
    ) {
        loop {
            match requests.next().await {
                Some(Request::Report(report)) => self.progress(link.id, |live| {
                    live.readers.of_call(call).into_iter().for_each(|reader| reader.report = report);
                    if live.reader(link).is_some_and(|reader| reader.report == report) {
                        live.doubted_from = None;
                    }
                }),
                Some(Request::Digests(digests)) => _ = questions.send(digests).await,
                Some(Request::Start(_)) | None => return,
            }
        }
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.change_reader(|reader| reader.is_open = false);
    }
}

impl Call<'_> {
    /// Applies `change` to the reader of this call. Returns false if the call has to end.
    fn change_reader(&self, change: impl FnOnce(&mut LinkReader)) -> bool {
        self.links.progress(self.start.link_id, |live| live.readers.of_call(self.number).map(change).is_some())
    }

    /// Sends the first message and, before a comparison, the list of conflicts.
    async fn begin(&mut self, position: ReaderPosition) -> Result<(), Failure> {
        self.links.service.stamps().until_trusted().await?;
        if position == ReaderPosition::Forgotten {
            self.links.leave_origins(&self.start.origins).await?;
        }
        let CurrentLinks { view, known, .. } = self.links.current_links().await?;
        let doubted_from = self.links.progress(self.start.link_id, |live| live.doubted_from);
        let restart = match position {
            ReaderPosition::InLog => false,
            ReaderPosition::Unproven => doubted_from.is_some_and(|from| self.sent >= from),
            ReaderPosition::Forgotten | ReaderPosition::Elsewhere => true,
        };
        self.addresses = self.links.member_addresses();
        let mut first = FollowResponse { restart, addresses: self.addresses.clone(), ..Default::default() };
        if restart {
            self.sent = view.lsn();
            let at = block_in_place(|| self.store.log().position_at(self.sent))?;
            first.chain = at.map(|at| Bytes::copy_from_slice(&at.chain.0)).unwrap_or_default();
            first.commit_ts_us = view.ts().0;
            first.state = known.state;
            self.change_reader(|reader| reader.report = FollowReport::default());
        }
        self.send(first).await?;
        let mut from = (restart || self.start.wants_conflicts).then(Vec::new);
        while let Some(start) = from {
            let page = block_in_place(|| conflicts::page(&view, &start))?;
            from = page.next;
            self.send(FollowResponse { conflicts: page.entries, ..Default::default() }).await?;
        }
        Ok(())
    }

    async fn stream_changes(
        &mut self,
        mut asked: mpsc::Receiver<KeyDigests>,
        is_allowed: impl Fn() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let store = Arc::clone(&self.store);
        let mut due = Instant::now();
        let mut heartbeat = Instant::now();
        let mut looked = Instant::now();
        loop {
            let next = self.sent.next();
            let changed = async {
                if due > Instant::now() {
                    sleep_until(due).await;
                }
                store.applied().reached(next).await
            };
            let (applied, digests) = tokio::select! {
                Some(digests) = asked.recv() => (self.sent, Some(digests)),
                applied = changed => (applied.map_err(|_| ended("the node is stopping"))?, None),
                () = sleep_until(heartbeat) => (store.applied().get(), None),
            };
            is_allowed()?;
            if !self.change_reader(|_| ()) {
                return Err(ended("the link was removed, or another node has started to read for it"));
            }
            if looked.elapsed() >= HEARTBEAT {
                looked = Instant::now();
                self.send_addresses().await?;
            }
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

    /// Tells the reader of new members, one of which may become the primary.
    async fn send_addresses(&mut self) -> Result<(), Failure> {
        let addresses = self.links.member_addresses();
        if addresses == self.addresses {
            return Ok(());
        }
        self.addresses.clone_from(&addresses);
        self.send(FollowResponse { addresses, ..Default::default() }).await
    }

    async fn send(&self, message: FollowResponse) -> Result<(), Failure> {
        let sent_us = self.store.env().clock.wall().0;
        let time_us = self.store.time().0;
        let message = FollowResponse { lsn: self.sent.0, sent_us, time_us, ..message };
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
        let PageAnswer { page, items } = answer.map_err(Failure::of_read)?;
        self.send(FollowResponse { page: Some(page), items, ..Default::default() }).await
    }

    /// Sends the next records up to `last`, or a heartbeat if there are none.
    async fn send_changes(&mut self, last: Lsn) -> Result<(), Failure> {
        let mut draft = Draft::default();
        if self.sent < last {
            let chunk = read_log(&self.store, &mut self.reader, self.sent.next(), last, MESSAGE_BYTES)?;
            let bytes = Bytes::from(chunk.bytes);
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                let record = Record::decode(rest).map_err(Error::from)?;
                rest = rest.get(record.bytes.len()..).unwrap_or_default();
                if let Some(state) = stored::state_in(&record)? {
                    if state.joining || state.group != self.group {
                        return Err(still_joining());
                    }
                    // A reader that got a tombstone together with its removal would conclude that it has missed the tombstone.
                    if state.removed != self.removed && draft.message.commit_ts_us != 0 {
                        self.send_draft(std::mem::take(&mut draft), last).await?;
                    }
                    self.removed.clone_from(&state.removed);
                    draft.message.state = Some(state);
                }
                self.add(&record, &bytes, &mut draft)?;
                self.sent = record.header.lsn;
                draft.message.commit_ts_us = record.header.ts.0;
                draft.message.chain = Bytes::copy_from_slice(&record.chain.0);
            }
            self.sent = chunk.last;
        }
        self.send_draft(draft, last).await
    }

    async fn send_draft(&self, Draft { mut message, changed }: Draft, last: Lsn) -> Result<(), Failure> {
        message.at_end = self.sent >= last;
        message.items = changed.into_iter().map(|(key, item)| message::to_message(key, item)).collect();
        if !message.at_end && !message.items.is_empty() {
            let view = self.store.view().with_expired();
            // A key that cannot be read only costs an entry in the list of conflicts.
            let mark = |item: &mut LinkItem| item.is_replaced = self.is_replaced(&view, item).unwrap_or(false);
            block_in_place(|| message.items.iter_mut().for_each(mark));
        }
        self.send(message).await
    }

    /// Whether a record that is not sent yet has replaced a value.
    fn is_replaced(&self, view: &View, item: &LinkItem) -> Result<bool, Error> {
        if item.value.is_none() || !view.changed_after(self.sent, Keyspace::USER, &item.key)? {
            return Ok(false);
        }
        Ok(self
            .items
            .get(view, &item.key)?
            .is_none_or(|now| now.item.stamp != Stamp { time: item.time, origin: item.origin }))
    }

    /// Adds a record, which is a part of `bytes`, to a message.
    fn add(&self, record: &Record<'_>, bytes: &Bytes, Draft { message, changed }: &mut Draft) -> Result<(), Error> {
        let kind = record_kind(record, &self.start.cluster_id, self.start.origin)?;
        message.had_writes |= kind != RecordKind::Nothing;
        // An echo is only needed if it replaces a state that the message already has.
        let is_wanted = |changed: &BTreeMap<_, _>, key: &[u8]| match kind {
            RecordKind::Nothing => false,
            RecordKind::Echo => changed.contains_key(key),
            RecordKind::Changes => true,
        };
        for op in operations(record) {
            let (key, item) = match op? {
                Op::Put { keyspace: Keyspace::SYSTEM, key, envelope } => {
                    if conflicts::is_key(key) {
                        message
                            .conflicts
                            .push(LinkEntry { key: bytes.slice_ref(key), envelope: bytes.slice_ref(envelope) });
                    }
                    continue;
                }
                Op::Put { keyspace: Keyspace::USER | RESENT, key, envelope } if is_wanted(changed, key) => {
                    (key, Some(self.items.value(key, record.header.lsn, &bytes.slice_ref(envelope))?.item))
                }
                Op::Put { keyspace: TOMBSTONES, key, envelope } if is_wanted(changed, key) => {
                    (key, Some(encoding::tombstone(envelope)?))
                }
                // A tombstone follows, unless another cluster has shown that the value is gone. Tombstones also follow a range.
                Op::Delete { keyspace: Keyspace::USER, key } if is_wanted(changed, key) => (key, None),
                _ => continue,
            };
            changed.insert(bytes.slice_ref(key), item);
        }
        Ok(())
    }
}
