//! Finds the problems that keep this node from doing its part.

use mainstay_engine::error::without_advice;
use mainstay_engine::store::Store;
use mainstay_replication::driver::Trouble;
use mainstay_status::format::plural::counted;
use mainstay_status::problems::{Problem, ProblemKind, Problems};

/// Returns the problems of replication and of the store, the most serious one first. `damaged` describes the damaged files.
pub(super) fn find(
    trouble: Option<&Trouble>,
    other_cluster: &str,
    store: Option<&Store>,
    damaged: &[String],
) -> Problems {
    let mut all = Vec::new();
    all.extend(trouble.map(|trouble| of_replication(trouble, other_cluster)));
    all.extend(damage(damaged));
    if let Some(store) = store {
        let mut add = |kind, detail: Option<String>| all.extend(detail.map(|detail| Problem::new(kind, detail)));
        add(ProblemKind::DiskFull, store.space().trouble());
        add(ProblemKind::TooManyFiles, store.open_files().trouble());
        add(ProblemKind::ScrubIncomplete, store.scrub_unread().into_iter().next());
        add(ProblemKind::CompactionBehind, store.tree().compaction_trouble());
    }
    Problems(all)
}

fn of_replication(trouble: &Trouble, other_cluster: &str) -> Problem {
    match trouble {
        // The driver knows nothing of repositories. It hands back the reason with which the archive has denied its claim.
        Trouble::CannotJoinOrLead(why) if why == other_cluster => Problem::new(ProblemKind::OtherCluster, why),
        trouble => trouble.into(),
    }
}

fn damage(all: &[String]) -> Option<Problem> {
    let (first, others) = all.split_first()?;
    let first = without_advice(first);
    let detail = match others.len() {
        0 => first.to_owned(),
        more => format!("{first} (and {})", counted(more, "more file")),
    };
    Some(Problem::new(ProblemKind::Damage, detail))
}
