//! Creates and removes links.
//!
//! One cluster creates an invitation, and the other one joins with it. The inviting cluster keeps its data. The joining cluster
//! starts with nothing seen, and replaces what it has, unless it already belongs to the group.

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::{Newest, Store};
use mainstay_engine::tree::View;
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Epoch, KeyBound, KeyRange};
use mainstay_proto::v1::{AcceptRequest, AcceptResponse, LinkComparison, LinkContact, LinkState, LinkedCluster};
use mainstay_status::format::plural::counted;
use mainstay_tasks::blocking;

use super::stored::{self, STATE};
use super::version_vectors::RangeVectors;
use super::{Link, LinkManager, StoredLinks};
use crate::service::stamps::encoding::PRE_LINK_TIME;
use crate::service::stamps::item::OriginId;
use crate::service::stamps::{just_restored, still_joining};
use crate::service::system_keys::SystemKey;
use crate::service::{Abort, AdmissionRequest, Code, Failure, ReadOptions, ReadView, RetryClass, RoleChecks};

/// The first format of a cluster in which all members understand links.
const FORMAT: u32 = 2;
/// How long an invitation is valid.
const INVITATION_US: u64 = 3600 * 1_000_000;
/// The value of an invitation that accepts a less protected cluster.
const INSECURE: &[u8] = b"insecure";
const LINKS_MAX: usize = 15;
const NAME_BYTES_MAX: usize = 32;
const ADDRESSES_MAX: usize = 32;
const ADDRESS_BYTES_MAX: usize = 300;
const NUMBER_MAX: u32 = 127;
/// A refusal counts the keys of a cluster up to this number.
const COUNTED_KEYS: usize = 10_000;

/// How a cluster joins a group.
#[derive(Clone, Debug)]
pub struct JoinPlan {
    /// This cluster, as the group will know it.
    pub cluster: LinkedCluster,
    /// Whether the cluster keeps its data, because it belongs to the group already.
    pub keeps_data: bool,
    /// Names the new link in both clusters.
    pub link_id: u64,
    group: u64,
    replace: bool,
}

/// The committed data and links of a primary.
pub(super) struct CurrentLinks {
    pub view: View,
    pub epoch: Epoch,
    pub known: StoredLinks,
}

pub(super) fn new_origin(store: &Store) -> OriginId {
    u32::try_from(store.env().rng.next_u64() >> 32).unwrap_or_default().max(1)
}

fn invitation_key(secret: &str) -> Vec<u8> {
    stored::key(SystemKey::Invitation, blake3::hash(secret.as_bytes()).as_bytes())
}

fn check_name(name: &str) -> Result<(), Failure> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(is_allowed) {
        return Err(Failure::bad(format!(
            "the name of a cluster has up to {NAME_BYTES_MAX} letters, digits, and . - _"
        )));
    }
    Ok(())
}

fn check_addresses(addresses: &[String]) -> Result<(), Failure> {
    let is_host =
        |host: &str| !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:[]".contains(c));
    let is_address = |address: &String| {
        let parts = address.rsplit_once(':').filter(|_| address.len() <= ADDRESS_BYTES_MAX);
        parts.is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok())
    };
    if addresses.is_empty() || addresses.len() > ADDRESSES_MAX || !addresses.iter().all(is_address) {
        return Err(Failure::bad(format!("a cluster needs 1 to {ADDRESSES_MAX} addresses of the form HOST:PORT")));
    }
    Ok(())
}

/// Checks that a cluster named `own` can have a link to another one. Returns the other cluster.
fn check_other(
    known: &StoredLinks,
    own: &LinkedCluster,
    other: Option<&LinkContact>,
) -> Result<LinkedCluster, Failure> {
    let incomplete = || Failure::bad("the other cluster has not said who it is");
    let (contact, other) = other.and_then(|c| Some((c, c.cluster.clone()?))).ok_or_else(incomplete)?;
    check_name(&other.name)?;
    check_addresses(&contact.addresses)?;
    if other.cluster_id.is_empty() || other.cluster_id.len() > 64 {
        return Err(incomplete());
    }
    if other.cluster_id == own.cluster_id {
        let text = "a cluster cannot be linked to itself; restore a backup with --new-cluster to get a second cluster";
        return Err(Failure::bad(text));
    }
    let rest: Vec<_> = known.links.iter().map(Link::cluster).filter(|c| c.cluster_id != other.cluster_id).collect();
    if other.name == own.name || rest.iter().any(|c| c.name == other.name) {
        let name = &other.name;
        return Err(Failure::bad(format!(
            "two clusters have the name {name}; choose another one, or remove the old link"
        )));
    }
    if rest.len() >= LINKS_MAX {
        return Err(Failure::limit_exceeded(format!("a cluster can have at most {LINKS_MAX} links")));
    }
    Ok(other)
}

/// Returns this cluster with the name that an operator has asked for.
fn named(store: &Store, known: &StoredLinks, name: &str) -> Result<LinkedCluster, Failure> {
    let cluster_id = store.identity().cluster.to_string();
    let first =
        || LinkedCluster { name: cluster_id.chars().take(8).collect(), cluster_id: cluster_id.clone(), number: 0 };
    let mut cluster = known.state.as_ref().and_then(|state| state.cluster.clone()).unwrap_or_else(first);
    if !name.is_empty() && name != cluster.name {
        check_name(name)?;
        if !known.links.is_empty() {
            return Err(Failure::bad(format!(
                "linked clusters know this one as {}, so it must keep that name",
                cluster.name
            )));
        }
        name.clone_into(&mut cluster.name);
    }
    Ok(cluster)
}

/// Returns the state of a cluster that has seen nothing. It continues the clock and the old data of an earlier state.
fn fresh(store: &Store, earlier: Option<&LinkState>, cluster: LinkedCluster, group: u64) -> LinkState {
    LinkState {
        group,
        cluster: Some(cluster),
        origin: new_origin(store),
        timeline: store.identity().timeline.0,
        ahead_us: earlier.map_or(0, |state| state.ahead_us),
        old_origin: earlier.map_or_else(|| new_origin(store), |state| state.old_origin),
        keeps_removed: true,
        ..LinkState::default()
    }
}

/// Makes the values without a stamp a part of the group's data.
fn adopt_old_data(state: &mut LinkState) {
    let mut seen = stored::seen(state);
    seen.writes.extend(&KeyBound::End, &RangeVectors::all_keys(state.old_origin, PRE_LINK_TIME));
    stored::set_seen(state, &seen);
}

/// Stores a link, instead of an earlier one to the same cluster. It starts with a comparison.
fn add_link(batch: &mut Batch, state: &mut LinkState, link: &Link) -> Result<(), Abort> {
    link.delete(batch)?;
    link.put(batch)?;
    state.linked.retain(|c| c.cluster_id != link.cluster().cluster_id);
    state.linked.push(link.cluster());
    Ok(())
}

/// Fails unless an invitation is valid. Returns whether it accepts a less protected cluster.
fn check_invitation(view: &View, now: CommitTs, secret: &str) -> Result<bool, Failure> {
    let read = |_, envelope: &[u8]| {
        Value::decode(envelope).ok().filter(|value| !value.expired_at(now)).map(|value| value.data == INSECURE)
    };
    view.get_with(Keyspace::SYSTEM, &invitation_key(secret), read)?.flatten().ok_or_else(|| {
        let text = "the invitation was used or has expired; create a new one with `mainstay link invite`";
        Failure::new(Code::Unauthenticated, RetryClass::NeverRetry, text)
    })
}

fn check_empty(view: &View, now: CommitTs, limit: usize) -> Result<(), Failure> {
    let mut keys = 0;
    let mut all = view.scan(Keyspace::USER, KeyRange::all(), false);
    while keys < limit
        && let Some(entry) = all.next_entry()?
    {
        keys += usize::from(Value::decode(entry.envelope).is_ok_and(|value| !value.expired_at(now)));
    }
    let more = if keys == limit { "at least " } else { "" };
    let text = format!(
        "this cluster has {more}{}, and a cluster joins without data; export what you need, then join with --replace",
        counted(keys, "key")
    );
    if keys == 0 { Ok(()) } else { Err(Failure::bad(text)) }
}

fn find<'a>(known: &'a StoredLinks, name: &str) -> Result<&'a Link, Failure> {
    let found = known.links.iter().find(|link| link.cluster().name == name);
    found.ok_or_else(|| Failure::bad(format!("there is no link {:?}", name.chars().take(64).collect::<String>())))
}

impl LinkManager {
    /// Returns the committed data and links of a primary, also while the cluster is joining.
    pub(super) async fn current_links(&self) -> Result<CurrentLinks, Failure> {
        let ReadView { view, epoch } = self.service.system_view(ReadOptions::default()).await?;
        let read = view.clone();
        let known = blocking(move || StoredLinks::read(&read)).await?;
        let identity = self.driver.require_store()?.identity();
        if known.state.as_ref().is_some_and(|state| stored::is_restored(state, identity)) {
            return Err(just_restored());
        }
        Ok(CurrentLinks { view, epoch, known })
    }

    /// [`Self::store_state`] for an operator. The record says what this cluster has written, so the origin must be trusted.
    async fn change_links(
        &self,
        change: impl FnMut(&Newest, &mut Batch, StoredLinks) -> Result<LinkState, Abort>,
    ) -> Result<(), Failure> {
        self.service.stamps().until_trusted().await?;
        self.store_state(change).await
    }

    /// Runs a transaction that stores the state which `change` returns.
    pub(super) async fn store_state(
        &self,
        mut change: impl FnMut(&Newest, &mut Batch, StoredLinks) -> Result<LinkState, Abort>,
    ) -> Result<(), Failure> {
        let decide = |newest: &Newest, batch: &mut Batch| {
            let state = change(newest, batch, StoredLinks::read(newest.view())?)?;
            self.service.stamps().forget_mode(newest);
            Ok(stored::put(batch, &STATE, &state)?)
        };
        let done = self.service.transact::<_, Failure>(AdmissionRequest::control(), decide).await;
        self.changed.notify_one();
        done.map(drop)
    }

    /// The addresses at which the members that can become the primary serve clients.
    pub(super) fn member_addresses(&self) -> Vec<String> {
        let cluster = self.driver.cluster();
        let members = cluster.configuration.iter().flat_map(|c| c.all_members()).filter(|m| m.part.has_data());
        let mut addresses: Vec<_> = members.map(|m| m.client_addr.clone()).filter(|a| !a.is_empty()).collect();
        addresses.sort();
        addresses.dedup();
        addresses
    }

    /// Returns how another cluster reaches this one. Empty arguments stand for the defaults.
    ///
    /// # Errors
    /// An argument is invalid, this node is not the primary, or some members cannot handle links.
    pub async fn link_contact(&self, name: &str, addresses: Vec<String>, ca: Vec<u8>) -> Result<LinkContact, Failure> {
        let known = self.current_links().await?.known;
        if self.driver.cluster().configuration.as_ref().is_none_or(|c| c.format < FORMAT) {
            let text =
                format!("links need format {FORMAT}; upgrade all nodes of the cluster, and wait until they are up");
            return Err(Failure::not_ready(text));
        }
        let fixed_addresses = !addresses.is_empty();
        let addresses = if fixed_addresses { addresses } else { self.member_addresses() };
        check_addresses(&addresses)?;
        Ok(LinkContact {
            cluster: Some(named(self.driver.require_store()?, &known, name)?),
            addresses,
            ca: ca.into(),
            fixed_addresses,
            ..LinkContact::default()
        })
    }

    /// Stores an invitation. From now on, writes get stamps. Returns when the invitation expires.
    ///
    /// # Errors
    /// The cluster is joining, or the errors of a write.
    pub async fn invite(&self, name: &str, secret: &str, is_insecure: bool) -> Result<CommitTs, Failure> {
        let store = self.driver.require_store()?;
        let expiry = CommitTs(self.service.now().0.saturating_add(INVITATION_US));
        self.change_links(|_, batch, known| {
            let cluster = named(store, &known, name).map_err(Abort::Refused)?;
            let state = known.state.unwrap_or_else(|| {
                let mut state = fresh(store, None, cluster.clone(), store.env().rng.next_u64());
                adopt_old_data(&mut state);
                state
            });
            if state.joining {
                return Err(Abort::Refused(still_joining()));
            }
            batch.put_with(
                Keyspace::SYSTEM,
                &invitation_key(secret),
                &Value { expiry: Some(expiry), ..Value::plain(if is_insecure { INSECURE } else { b"" }) },
            )?;
            Ok(LinkState { cluster: Some(cluster), ..state })
        })
        .await?;
        Ok(expiry)
    }

    /// Redeems an invitation, and stores the link to the joining cluster. The caller adds the token to the response. `exposure` says
    /// why that cluster would expose the keys of this one.
    ///
    /// # Errors
    /// The invitation or the request is invalid, or the errors of a write.
    pub async fn accept_link(
        &self,
        request: &AcceptRequest,
        exposure: Option<&str>,
    ) -> Result<AcceptResponse, Failure> {
        let check = |view: &View, known: &StoredLinks| {
            check_invitation(view, self.service.now(), &request.secret)?;
            let state = known.state.clone().filter(|state| !state.joining).ok_or_else(still_joining)?;
            check_other(known, &state.cluster.clone().unwrap_or_default(), request.contact.as_ref())?;
            Ok::<_, Failure>(state)
        };
        let CurrentLinks { view, known, .. } = self.current_links().await?;
        let before = check(&view, &known)?;
        let insecure = check_invitation(&view, self.service.now(), &request.secret)?;
        if let Some(why) = exposure.filter(|_| !insecure) {
            let text = format!(
                "the joining cluster {why}, so it would expose the keys of the inviting one. Protect both in the same way, or allow \
                 that with `mainstay link invite --insecure`"
            );
            return Err(Failure::bad(text));
        }
        if !request.dry_run {
            let contact = LinkContact { insecure, ..request.contact.clone().unwrap_or_default() };
            let link = Link { id: request.link_id, contact, token: request.token.clone(), ..Link::default() };
            self.change_links(|newest, batch, known| {
                let mut state = check(newest.view(), &known).map_err(Abort::Refused)?;
                batch.delete_in(Keyspace::SYSTEM, &invitation_key(&request.secret))?;
                add_link(batch, &mut state, &link)?;
                Ok(state)
            })
            .await?;
        }
        let mut linked = before.linked;
        for link in &known.links {
            let newest = self.progress(link.id, |live| live.position.as_ref().and_then(|at| at.state.clone()));
            for other in newest.or_else(|| link.position.state.clone()).into_iter().flat_map(|state| state.linked) {
                if !before.cluster.iter().chain(&linked).any(|c| c.cluster_id == other.cluster_id) {
                    linked.push(other);
                }
            }
        }
        Ok(AcceptResponse { group: before.group, linked, token: String::new() })
    }

    /// Checks that this cluster can have a link to the one that has created an invitation.
    ///
    /// # Errors
    /// It cannot, or this node is not the primary.
    pub async fn check_inviter(
        &self,
        own: &LinkContact,
        inviter: Option<&LinkContact>,
    ) -> Result<LinkedCluster, Failure> {
        let known = self.current_links().await?.known;
        check_other(&known, &own.cluster.clone().unwrap_or_default(), inviter)
    }

    /// Decides how this cluster joins the group that the inviting cluster has described.
    ///
    /// # Errors
    /// This cluster belongs to another group, or has keys and `replace` is false.
    pub async fn plan_join(
        &self,
        own: &LinkContact,
        inviter: &LinkedCluster,
        group: &AcceptResponse,
        replace: bool,
    ) -> Result<JoinPlan, Failure> {
        let CurrentLinks { view, known, .. } = self.current_links().await?;
        let mut cluster = own.cluster.clone().unwrap_or_default();
        let has_others = known.links.iter().any(|link| link.cluster().cluster_id != inviter.cluster_id);
        let is_known_there = group.linked.iter().any(|c| c.cluster_id == cluster.cluster_id);
        let is_member = known.state.is_some_and(|state| state.group == group.group && !state.joining);
        // Its own links prove nothing: the others may have removed theirs, and with them the tombstones that waited for it.
        let keeps_data = is_member && is_known_there;
        if !keeps_data {
            if has_others && is_member {
                return Err(Failure::bad(
                    "the inviting cluster knows of no link to this one; if the group has removed this cluster, \
                     remove its links here and join with --replace; otherwise invite from here",
                ));
            }
            if has_others {
                return Err(Failure::bad(
                    "this cluster has links to another group; remove them first, or invite from here",
                ));
            }
            if !replace {
                let now = self.service.now();
                blocking(move || check_empty(&view, now, COUNTED_KEYS)).await?;
            }
            // Another member of the group may be inviting a cluster at the same time, so do not take the next free number.
            let first = new_origin(self.driver.require_store()?) % NUMBER_MAX;
            let is_free = |n: &u32| group.linked.iter().chain([inviter]).all(|c| c.number != *n);
            cluster.number =
                (first..first + NUMBER_MAX).map(|n| n % NUMBER_MAX + 1).find(is_free).unwrap_or(NUMBER_MAX);
        }
        let link_id = self.driver.require_store()?.env().rng.next_u64();
        Ok(JoinPlan { cluster, keeps_data, link_id, group: group.group, replace })
    }

    /// Stores the link to the inviting cluster.
    ///
    /// # Errors
    /// A client has written a key meanwhile, or the errors of a write.
    pub async fn join_link(&self, plan: &JoinPlan, contact: LinkContact, token: String) -> Result<(), Failure> {
        let store = self.driver.require_store()?;
        let link = Link { id: plan.link_id, contact, token, ..Link::default() };
        self.change_links(|newest, batch, known| {
            let mut state = match known.state {
                Some(state) if plan.keeps_data => state,
                earlier => {
                    if !plan.replace {
                        check_empty(newest.view(), newest.time(), 1).map_err(Abort::Refused)?;
                    }
                    let conflicts = SystemKey::Conflict as u8;
                    batch.delete_range_in(Keyspace::SYSTEM, KeyRange::between(&[conflicts], &[conflicts + 1]))?;
                    known.links.iter().try_for_each(|link| link.delete(batch))?;
                    self.service.stamps().begin_join(newest);
                    LinkState { joining: true, ..fresh(store, earlier.as_ref(), plan.cluster.clone(), plan.group) }
                }
            };
            add_link(batch, &mut state, &link)?;
            Ok(state)
        })
        .await
    }

    /// Removes a link. Writes keep their stamps.
    ///
    /// # Errors
    /// There is no such link, or the errors of a write.
    pub async fn remove_link(&self, name: &str) -> Result<(), Failure> {
        let store = self.driver.require_store()?;
        let id = find(&self.current_links().await?.known, name)?.id;
        self.change_links(|_, batch, known| {
            find(&known, name).map_err(Abort::Refused)?.delete(batch)?;
            let mut state = known.state.unwrap_or_default();
            state.linked.retain(|c| c.name != name);
            if std::mem::take(&mut state.joining) {
                // The cluster has a mix of its own data and that of the group, so it must never pass for a member.
                state.group = store.env().rng.next_u64();
                adopt_old_data(&mut state);
            }
            Ok(state)
        })
        .await?;
        self.progress(id, |live| live.readers.clear());
        Ok(())
    }

    /// Asks for a comparison of all keys with another cluster.
    ///
    /// # Errors
    /// There is no such link, or this node is not the primary.
    pub async fn compare_link(&self, name: &str) -> Result<(), Failure> {
        let id = find(&self.current_links().await?.known, name)?.id;
        self.progress(id, |live| {
            live.wants_comparison = true;
            live.comparison = Some(LinkComparison::default());
        });
        Ok(())
    }
}
