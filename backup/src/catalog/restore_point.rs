//! Restore points: base backups that stay until someone removes them.
//!
//! Each has a name. A base backup that was pinned without one has its own id as the name. A copy deletes nothing, so it keeps a
//! name that is used again as a *namesake*, whose own name follows from that name and its base backup.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use mainstay_engine::ClusterId;
use ulid::Ulid;

use crate::catalog::{inventory, split_object_error};
use crate::error::{Error, Result};
use crate::names::{ContentHash, ListingScope, ObjectName, POINT_NAME_MAX, PointName};
use crate::repository::access::Access;
use crate::repository::documents::{FORMAT, PointDoc};
use crate::repository::listing::{ListedObject, Listing};
use crate::repository::pin::Pin;
use crate::repository::{Repository, create_document, read_document};

const PARALLEL_READS: usize = 16;
/// Number of hexadecimal digits at the end of the name of a namesake.
const NAMESAKE_DIGITS: usize = 8;

/// Reads all restore points. Fails if one is unusable.
pub(crate) async fn read_points(access: &Access, cluster: ClusterId) -> Result<Vec<PointDoc>> {
    read_each_point(access, cluster).await?.into_iter().collect()
}

/// Returns each restore point, or why it is unusable.
pub(crate) async fn read_each_point(access: &Access, cluster: ClusterId) -> Result<Vec<Result<PointDoc>>> {
    let Listing { objects: listed, unknown } = access.list_with_unknown(ListingScope::Points).await?;
    if !unknown.is_empty() {
        return Err(Error::Unreadable(unknown.to_string()));
    }
    read_listed(access, cluster, listed).await
}

/// Returns the base backups of the restore point with this name, and those of its namesakes.
pub(crate) async fn bases_named(access: &Access, cluster: ClusterId, name: &str) -> Result<BTreeSet<Ulid>> {
    let mut listed = access.list_objects(ListingScope::Points).await?;
    let stem = namesake_stem(name);
    let may_match =
        |other: &str| other == name || other.strip_prefix(&stem).is_some_and(|h| h.len() == NAMESAKE_DIGITS);
    listed.retain(|l| matches!(l.name, ObjectName::Point(other) if may_match(&other.to_string())));
    let matches = |point: &PointDoc| [name, &namesake(name, point.base)].contains(&point.name.to_string().as_str());
    let points = read_listed(access, cluster, listed).await?.into_iter().collect::<Result<Vec<_>>>()?;
    Ok(points.into_iter().filter(matches).map(|point| point.base).collect())
}

/// Returns the name under which a copy keeps a restore point, if it has one with the same name for another base backup.
pub(crate) fn namesake(name: &str, base: Ulid) -> String {
    let hash = ContentHash::of(format!("{name} {base}").as_bytes()).to_string();
    namesake_stem(name).chars().chain(hash.chars().take(NAMESAKE_DIGITS)).collect()
}

fn namesake_stem(name: &str) -> String {
    name.chars().take(POINT_NAME_MAX - 1 - NAMESAKE_DIGITS).chain(['.']).collect()
}

async fn read_listed(access: &Access, cluster: ClusterId, listed: Vec<ListedObject>) -> Result<Vec<Result<PointDoc>>> {
    let read = |name: ObjectName| async move {
        let doc: PointDoc = match read_document(access, &name).await {
            // Someone has removed it since.
            Err(e) if e.is_not_found() => return Ok(None),
            read => read?,
        };
        if doc.cluster != cluster || ObjectName::Point(doc.name) != name {
            return Err(Error::damaged(name, "it has another name or belongs to another cluster"));
        }
        Ok(Some(doc))
    };
    let read = stream::iter(listed.into_iter().map(|l| l.name)).map(read).buffered(PARALLEL_READS);
    read.map(split_object_error).try_filter_map(|doc| async { Ok(doc.transpose()) }).try_collect().await
}

fn parse_name(name: &str) -> Result<PointName> {
    let what = "is no name for a restore point; use 1 to 40 letters, digits, '-', '_' and '.'";
    PointName::parse(name).ok_or_else(|| Error::Point(format!("{name:?} {what}")))
}

impl Repository {
    /// Returns the base backups of all restore points, by name. Damaged ones are skipped, with a warning in the log.
    ///
    /// # Errors
    /// `NoRepository`, or an error of the store.
    pub async fn restore_points(&self) -> Result<BTreeMap<String, Ulid>> {
        let repo = self.verify_owner(None).await?;
        let points = read_each_point(&self.access().await?, repo.cluster).await?.into_iter();
        let points =
            points.filter_map(|p| p.inspect_err(|error| tracing::warn!(%error, "skipped a restore point")).ok());
        Ok(points.map(|p| (p.name.to_string(), p.base)).collect())
    }

    /// Checks that a new restore point can have this name.
    ///
    /// # Errors
    /// `Point` if the name is not allowed or taken, or an error of the store.
    pub async fn check_new_restore_point(&self, name: &str) -> Result<()> {
        let name = parse_name(name)?;
        match self.access().await?.size(&ObjectName::Point(name)).await? {
            None => Ok(()),
            Some(_) => {
                Err(Error::Point(format!("there is a restore point {name} already; remove it, or use another name")))
            }
        }
    }

    /// Keeps the base backup `id` as the restore point `name`. Does nothing if it is that already.
    ///
    /// # Errors
    /// `Point` if there is no such base backup, or if the name is not allowed or taken; or an error of the store.
    pub async fn create_restore_point(&self, name: &str, id: Ulid) -> Result<()> {
        parse_name(name)?;
        let cluster = self.verify_owner(None).await?.cluster;
        // A prune must not delete the base backup at this moment.
        let pin = self.pin("a restore point is being created").await?;
        let created = self.create_pinned_point(&pin, cluster, name, id).await;
        pin.release().await;
        created
    }

    /// As [`Repository::create_restore_point`], for a caller that has a pin and has seen no prune since.
    pub(crate) async fn create_pinned_point(&self, pin: &Pin, cluster: ClusterId, name: &str, id: Ulid) -> Result<()> {
        let name = parse_name(name)?;
        let access = self.access().await?;
        if access.size(&ObjectName::Base(id)).await?.is_none() {
            return Err(Error::Point(format!("there is no base backup {id} in {}", self.url())));
        }
        let doc = PointDoc { format: FORMAT, name, cluster, base: id, created_us: self.env().clock.wall().0 };
        pin.check()?;
        match create_document(&access, &ObjectName::Point(name), &doc).await? {
            Some(other) if other.base != id => {
                Err(Error::Point(format!("there is a restore point {name} already: base backup {}", other.base)))
            }
            _ => inventory::record_written(self, ObjectName::Point(name)).await,
        }
    }

    /// Keeps the base backup `id` until [`Repository::remove_restore_point`] is called with the id.
    ///
    /// # Errors
    /// `Point` if there is no such base backup, or an error of the store.
    pub async fn pin_base(&self, id: &str) -> Result<()> {
        let what = "is not the id of a base backup; `mainstay backup list` shows them";
        let id = Ulid::from_string(id).map_err(|_| Error::Point(format!("{id:?} {what}")))?;
        self.create_restore_point(&id.to_string(), id).await
    }

    /// Removes a restore point. The next prune may delete its base backup.
    ///
    /// # Errors
    /// `Point` if there is none of this name, or an error of the store.
    pub async fn remove_restore_point(&self, name: &str) -> Result<()> {
        self.verify_owner(None).await?;
        let access = self.access().await?;
        let object = ObjectName::Point(parse_name(name)?);
        if access.size(&object).await?.is_none() {
            return Err(Error::Point(format!("there is no restore point or pinned base backup {name}")));
        }
        inventory::record_deleted(self, inventory::deletion_of(&[object])).await?;
        access.delete(&[object]).await
    }
}
