//! Verifies only what a restore to the latest state needs. That costs the same however old the repository is.

use std::collections::HashSet;

use mainstay_engine::TimelineId;

use super::content::contents;
use super::{FindingKind, Sample, Verifier, VerifyResult};
use crate::catalog::WalRef;
use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName};
use crate::repository::Repository;
use crate::restore::plan::{RestorePlan, Target, plan_with_versions};
use crate::window::Missing;

/// As [`verify`](super::verify), for the objects of a restore to the end of `timeline`, by default of the newest one. It reads at most
/// the `share` of their bytes, or one object.
///
/// # Errors
/// Those of [`plan`](crate::plan), except for the loss of objects, which is a finding.
pub async fn verify_latest(
    repository: &Repository,
    timeline: Option<TimelineId>,
    share: f64,
    progress: impl Fn(u64, u64) + Send + Sync,
) -> Result<VerifyResult> {
    let planned = match plan_with_versions(repository, Target::Latest, timeline, None).await {
        // Nothing can be read without `repo.json` and the data keys.
        Err(Error::Damaged { object, what }) => return Ok(VerifyResult::of_damage(object, &what)),
        planned => planned,
    };
    let mut verifier = Verifier::new(repository, repository.access().await?, share);
    match planned {
        Ok(plan) => Box::pin(verifier.check_plan(&plan, &progress)).await?,
        Err(Error::Gap { missing }) => {
            for Missing { timeline, first, last } in missing {
                let problem = format!("lacks LSN {first}-{last}, so nothing from there on can be restored");
                verifier.report(ListingScope::Log(timeline).path(), FindingKind::Missing, problem);
            }
        }
        Err(Error::Lost { object, why, .. }) => verifier.report_unusable(&object.to_string(), &why),
        Err(Error::LogCut { what, .. }) => verifier.report_lost_end(&what),
        Err(e) => return Err(e),
    }
    Ok(verifier.out)
}

impl Sample {
    /// Chooses objects at random, until their sizes add up to the share.
    fn choose(&self, mut objects: Vec<(ObjectName, u64)>) -> HashSet<ObjectName> {
        let total: u64 = objects.iter().map(|(_, bytes)| bytes).sum();
        let budget = total as f64 * self.share;
        let mut chosen = HashSet::new();
        let mut used = 0;
        objects.sort_by_cached_key(|(name, _)| self.rank(name));
        for (name, bytes) in objects {
            if (used + bytes) as f64 <= budget || chosen.is_empty() && self.share > 0.0 {
                chosen.insert(name);
                used += bytes;
            }
        }
        chosen
    }
}

impl Verifier {
    /// Reports an object for the reason that a plan gives.
    fn report_unusable(&mut self, object: &str, why: &str) {
        let problem = why.strip_prefix(object).map(|rest| rest.trim_start().to_owned());
        self.report(object, FindingKind::Unusable, problem.unwrap_or_else(|| format!("is unusable: {why}")));
    }

    async fn check_plan(&mut self, plan: &RestorePlan, progress: &(dyn Fn(u64, u64) + Send + Sync)) -> Result<()> {
        self.cluster = plan.cluster;
        plan.unusable.iter().for_each(|(object, why)| self.report_unusable(object, why));
        self.report_end(plan);
        // The plan names the documents that it does without. Its other warnings are no damage.
        for problem in plan.problems.iter().filter(|problem| plan.lost_end.as_ref() != Some(problem)) {
            match plan.problem_objects.get(problem) {
                Some(object) => self.report_unusable(&object.to_string(), problem),
                None => self.note_unchecked(problem),
            }
        }
        self.out.bases = u64::from(!plan.base.is_empty());
        let contents: Vec<_> = contents(&plan.base, &mut HashSet::new()).filter(|_| !plan.base.is_empty()).collect();
        let mut log: Vec<_> = plan.slices.iter().map(|slice| WalRef { name: slice.name, bytes: slice.bytes }).collect();
        let all = log.iter().map(|object| (ObjectName::Wal(object.name), object.bytes));
        let all: Vec<_> = all.chain(contents.iter().map(|content| (content.name, content.bytes))).collect();
        let chosen = self.sample.choose(all.clone());
        all.iter().for_each(|(name, bytes)| self.count(*bytes, chosen.contains(name)));
        let total = self.sample_bytes;
        let progress = |bytes| progress(bytes, total);
        progress(0);
        log.retain(|object| chosen.contains(&ObjectName::Wal(object.name)));
        self.read_log(log, &mut None, &progress).await?;
        let (read, unread) = contents.into_iter().partition(|content| chosen.contains(&content.name));
        self.read_contents(read, &progress).await?;
        self.look_up(unread).await
    }
}
