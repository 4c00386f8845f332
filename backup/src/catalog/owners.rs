//! The fences of a repository, and the records of its owners. [`crate::owner`] writes them.
//!
//! The owner is the writer of the highest fence that has a record. Each record carries over what readers need of the earlier
//! ones, so only the newest is ever read.

use std::time::Duration;

use mainstay_engine::{Chain, ClusterId, CommitTs, Epoch, Lsn, TimelineId};
use serde::{Deserialize, Serialize};
use ulid::Ulid;

use crate::catalog::base::BaseInfo;
use crate::catalog::split_object_error;
use crate::error::Result;
use crate::names::{ListingScope, ObjectName};
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::documents::{Document, PositionDoc};
use crate::repository::listing::ListedObject;
use crate::repository::remembered::DocumentCache;
use crate::repository::spelling::{number, text, text_option};
use crate::window::utc;

/// For how long writes that a takeover has left behind are reported as a problem.
const LEFT_BEHIND_FOR: Duration = Duration::from_hours(24);
/// Ends [`OwnerDoc::pruned_with`]. Release 0.8.0 refuses a record with a new field, and overwrites this text when it prunes.
const IN_INVENTORY: &str = "; in the inventory";

/// `owner/<group>/<number>.json`: a fence. From now on, no upload of an earlier owner counts as archived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FenceDoc {
    pub(crate) format: u32,
    #[serde(with = "text")]
    pub(crate) cluster: ClusterId,
    pub(crate) number: u64,
    /// A random ID that only the memory of the writer holds. Two copies of a directory can agree in all other fields.
    #[serde(with = "text")]
    pub(crate) process: Ulid,
    pub(crate) node: u64,
    #[serde(with = "text")]
    pub(crate) timeline: TimelineId,
    #[serde(with = "number")]
    pub(crate) epoch: Epoch,
    /// The first record of that epoch. Its hash is not known if the log has released it.
    #[serde(with = "number")]
    pub(crate) start_lsn: Lsn,
    #[serde(with = "number")]
    pub(crate) start_ts: CommitTs,
    #[serde(with = "text_option")]
    pub(crate) start_chain: Option<Chain>,
}

/// `owner/<group>/<number>-<version>.json`: the record of an owner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OwnerDoc {
    pub(crate) format: u32,
    pub(crate) fence: FenceDoc,
    /// Where the archive of its timeline ended after the fence.
    pub(crate) end: Option<PositionDoc>,
    /// Whether its log had all that was archived then. Damage can leave that open.
    pub(crate) is_compared: bool,
    /// The last timelines before its own, oldest first.
    pub(crate) earlier: Vec<EarlierTimeline>,
    /// Number of timelines in the repository that are older still.
    pub(crate) older: usize,
    pub(crate) left_behind: Vec<AbandonedWrites>,
    /// The newest base backup of its timeline. The next owner reads nothing that is older.
    pub(crate) base: Option<BaseRef>,
    /// When the last audit found no damage, and when the last prune succeeded, in microseconds since the Unix epoch, or 0.
    pub(crate) audited_us: u64,
    pub(crate) pruned_us: u64,
    /// The retention policy of that prune, and then [`IN_INVENTORY`] if the inventory knows of all prunes by owners.
    pub(crate) pruned_with: String,
    /// The newest settings as JSON. As a text, they can gain fields without a new format.
    pub(crate) settings: Option<String>,
    /// A database has archived everything, and has closed.
    pub(crate) is_closed: bool,
}

impl Document for FenceDoc {}
impl Document for OwnerDoc {}

/// A timeline that has had the owner before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct EarlierTimeline {
    #[serde(with = "text")]
    pub(crate) timeline: TimelineId,
    /// The epoch of its last owner, or 0 if its last writer was an older release, which no fence stops.
    #[serde(with = "number")]
    pub(crate) epoch: Epoch,
    /// Where its archive ended after it was fenced.
    pub(crate) end: Option<PositionDoc>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct BaseRef {
    #[serde(with = "text")]
    pub(crate) id: Ulid,
    #[serde(with = "number")]
    pub(crate) epoch: Epoch,
    #[serde(with = "number")]
    pub(crate) lsn: Lsn,
}

impl From<&BaseInfo> for BaseRef {
    fn from(base: &BaseInfo) -> Self {
        Self { id: base.id, epoch: base.epoch, lsn: base.lsn }
    }
}

/// Archived writes of clients that a new timeline lacks, although it was meant to have all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AbandonedWrites {
    /// The timeline whose history has them.
    #[serde(with = "text")]
    pub timeline: TimelineId,
    /// Where its archive ended.
    #[serde(with = "number")]
    pub last_lsn: Lsn,
    /// The timeline that lacks them.
    #[serde(with = "text")]
    pub successor: TimelineId,
    /// When the successor took over, in microseconds since the Unix epoch.
    pub at_us: u64,
}

impl AbandonedWrites {
    /// Whether these writes are still reported as a problem.
    pub(crate) fn is_recent(&self, now: CommitTs) -> bool {
        Duration::from_micros(now.0.saturating_sub(self.at_us)) < LEFT_BEHIND_FOR
    }

    /// Says what is missing, and how to get it.
    #[must_use]
    pub fn describe(&self, repository: &Repository) -> String {
        let Self { timeline, last_lsn, successor, at_us } = *self;
        format!(
            "archived writes were left behind when timeline {successor} took over at {}, because its data was older than the \
             archive, which ended at LSN {last_lsn}. This prints all keys as they were there: `mainstay restore --repository '{}'{} \
             --to-latest --timeline {timeline} --prefix ''`",
            utc(CommitTs(at_us)),
            repository.address().replace('\'', r"'\''"),
            if repository.is_encrypted() { " --key-file FILE" } else { "" },
        )
    }
}

impl OwnerDoc {
    /// The retention policy of the last prune, or an empty text.
    pub(crate) fn last_policy(&self) -> &str {
        self.pruned_with.trim_end_matches(IN_INVENTORY)
    }

    /// Whether an owner of an older release has pruned, and the inventory has not started again since.
    pub(crate) fn has_unrecorded_prune(&self) -> bool {
        !self.pruned_with.is_empty() && !self.pruned_with.ends_with(IN_INVENTORY)
    }

    pub(crate) fn note_prune(&mut self, policy: &str, now: CommitTs) {
        let mark = if self.has_unrecorded_prune() { "" } else { IN_INVENTORY };
        self.pruned_with = format!("{policy}{mark}");
        self.pruned_us = now.0;
    }

    pub(crate) fn note_restart_of_inventory(&mut self) {
        self.pruned_with = format!("{}{IN_INVENTORY}", self.last_policy());
    }

    /// Returns the last timelines in the order of their fences, which ends with its own.
    pub(crate) fn order(&self) -> impl DoubleEndedIterator<Item = TimelineId> {
        self.earlier.iter().map(|earlier| earlier.timeline).chain([self.fence.timeline])
    }

    /// Counts the timelines that it does not name.
    pub(crate) fn count_others(&self, timelines: &[TimelineId]) -> usize {
        timelines.iter().filter(|other| self.order().all(|own| own != **other)).count()
    }

    /// Whether it accounts for all timelines. Otherwise, an older release or a copier has added one without a fence.
    pub(crate) fn covers(&self, timelines: &[TimelineId]) -> bool {
        self.count_others(timelines) <= self.older
    }

    /// Lists the fenced timelines that clients have written to since this one took over.
    pub(crate) async fn splits(&self, access: &Access) -> Result<Vec<TimelineId>> {
        if self.earlier.is_empty() {
            return Ok(Vec::new());
        }
        let listed = access.list_objects(ListingScope::SplitsOf(self.fence.timeline)).await?;
        Ok(listed
            .iter()
            .filter_map(|l| if let ObjectName::Split(_, fenced) = l.name { Some(fenced) } else { None })
            .collect())
    }
}

/// The newest fence of a repository, and its owner.
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnershipState {
    /// The number of the newest fence, or 0 if there is none.
    pub(crate) newest: u64,
    /// The newest fence, if it has no record.
    pub(crate) unrecorded: Option<ListedObject>,
    pub(crate) is_withdrawn: bool,
    /// The newest record. If that is unusable, the repository is read like one of an older release until the next fence.
    pub(crate) owner: Option<OwnerDoc>,
    /// Set if the newest record is unusable.
    pub(crate) damage: Option<UnusableRecord>,
    /// When the store received the first version of the owner's record, in microseconds since the Unix epoch.
    pub(crate) recorded_us: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct UnusableRecord {
    pub(crate) name: ObjectName,
    pub(crate) why: String,
}

impl OwnershipState {
    pub(crate) async fn read(access: &Access, cluster: ClusterId, documents: &DocumentCache) -> Result<Self> {
        let mut this = Self::default();
        for group in access.list_groups("owner").await?.into_iter().rev() {
            let listed = access.list_objects(ListingScope::Owners(group)).await?;
            let find = |name| listed.iter().find(|l| l.name == name).copied();
            let record = listed.iter().rfind(|l| matches!(l.name, ObjectName::Owner(..)));
            if this.newest == 0 {
                this.newest = listed.iter().map(number_of).max().unwrap_or(0);
                this.unrecorded =
                    find(ObjectName::Fence(this.newest)).filter(|_| record.map(number_of) < Some(this.newest));
                this.is_withdrawn = find(ObjectName::Withdrawal(this.newest)).is_some();
            }
            let Some(record) = record else { continue };
            this.recorded_us = find(ObjectName::Owner(number_of(record), 1)).unwrap_or(*record).written_us;
            let unusable = |why| Some(UnusableRecord { name: record.name, why });
            match split_object_error(documents.read::<OwnerDoc>(access, *record).await)? {
                Ok(doc) if (doc.fence.cluster, doc.fence.number) == (cluster, number_of(record)) => {
                    this.owner = Some(doc)
                }
                Ok(_) => this.damage = unusable("it belongs to another cluster or fence".to_owned()),
                Err(e) => this.damage = unusable(e.to_string()),
            }
            break;
        }
        Ok(this)
    }

    /// Returns the owner if it has this timeline.
    pub(crate) fn on(&self, timeline: TimelineId) -> Option<&OwnerDoc> {
        self.owner.as_ref().filter(|owner| owner.fence.timeline == timeline)
    }
}

const fn number_of(listed: &ListedObject) -> u64 {
    match listed.name {
        ObjectName::Fence(n) | ObjectName::Owner(n, _) | ObjectName::Withdrawal(n) => n,
        _ => 0,
    }
}
