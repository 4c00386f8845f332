//! The sentences that say which failures a cluster survives, and what they would lose.

use super::PotentialLoss;
use super::facts::{ClusterFacts, FoundLoss, LivePrimary, PrimaryFacts, RepositoryFacts, StandbyFacts, TestRestore};
use super::failovers::amount;
use crate::format::plural::{counted, counted_as};
use crate::format::size;

/// Time for which a repaired loss is shown, in milliseconds.
const LOSS_SHOWN_MS: u64 = 24 * 3_600_000;

/// Returns the first two lines of `status`.
pub(super) fn headline(facts: &ClusterFacts) -> [String; 2] {
    match (facts.primary(), facts.only_standby()) {
        (Some(primary), _) => [survival(facts, primary), loss(primary)],
        (None, Some(standby)) => of_standby(standby),
        (None, None) => [without_primary(facts), "Without a primary, it is unknown what would be lost.".to_owned()],
    }
}

fn of_standby(s: &StandbyFacts) -> [String; 2] {
    let lag = match s.lag_ms {
        Some(ms) => format!("It had everything that was archived {} ago.", size::millis(ms)),
        None => "It does not have everything that is archived yet.".to_owned(),
    };
    [format!("This is a standby of {}: it serves stale reads, and no writes until it is promoted.", s.repository), lag]
}

/// Says whether there may be a primary although it has not answered, so that nobody promotes another node.
fn without_primary(facts: &ClusterFacts) -> String {
    match facts.nodes().find_map(|node| Some((node.id, node.live_primary.as_ref()?))) {
        Some((id, LivePrimary { id: primary, addr })) => {
            format!("Node {id} still follows node {primary} as the primary, but that does not answer here at {addr}.")
        }
        None => "There is no primary now: writes wait until enough nodes have returned to elect one.".to_owned(),
    }
}

fn survival(facts: &ClusterFacts, p: &PrimaryFacts) -> String {
    let all = p.replicas.len() + 1;
    let up = p.replicas.iter().filter(|r| r.is_connected).count() + 1;
    let mode = p.mode_text();
    let degraded = if p.is_degraded { ", degraded" } else { "" };
    let (complete, condition) = match facts.complete_copies().filter(|_| !facts.with_remote_tables().is_empty()) {
        Some(n) => {
            (format!(", {}", counted_as(n, "complete copy", "complete copies")), ", but that depends on the repository")
        }
        None => (String::new(), ""),
    };
    let state = format!("mode {mode}{degraded}, {up} of {} connected{complete}", counted(all, "node"));
    let nodes = match p.survived_failures() {
        _ if p.outage.is_some() => return format!("Outage: the primary cannot commit writes now (mode {mode})."),
        0 => return format!("Survives no node failure now ({state})."),
        n => counted(n, "node"),
    };
    let how = match p.bound {
        Some(bound) => {
            format!(" without an operator, and loses at most {} of acknowledged writes", amount(bound.max_lag))
        }
        None => ", without an operator and without loss".to_owned(),
    };
    format!("Survives the failure of any {nodes} now{how}{condition} ({state}).")
}

fn loss(p: &PrimaryFacts) -> String {
    let repository = p.archive.as_ref().map(|archive| &archive.repository);
    let site = loss_text(p.site_loss(), "archive", repository);
    // A repository beside the data does not survive the disk.
    let is_beside = repository.is_some_and(|r| r.is_on_own_disk);
    if p.replicas.is_empty() {
        return format!("If this {} now, {site}.", if is_beside { "data directory were lost" } else { "disk died" });
    }
    format!("If the primary died now, {}; if {} now, {site}.", primary_loss(p), all_lost(is_beside, ""))
}

pub(super) fn primary_loss(p: &PrimaryFacts) -> String {
    match p.primary_loss() {
        _ if p.replicas.is_empty() => "there is no replica".to_owned(),
        PotentialLoss::Last { records, .. } => format!("the last {} would be lost", counted(records, "record")),
        PotentialLoss::Unknown(why) => format!("data may be lost, because {why}"),
        _ => "no acknowledged write would be lost".to_owned(),
    }
}

fn all_lost(is_beside: bool, also: &str) -> String {
    if is_beside { format!("all data directories{also} were lost") } else { format!("all disks{also} died") }
}

fn loss_text(loss: PotentialLoss, name: &str, repository: Option<&RepositoryFacts>) -> String {
    let place = repository.map_or_else(String::new, |r| format!(" ({name}: {})", r.url));
    match loss {
        PotentialLoss::Nothing => format!("nothing acknowledged would be lost{place}"),
        PotentialLoss::Last { records, ms: Some(ms) } => {
            format!("the last {} would be lost, {}{place}", size::millis(ms), counted(records, "record"))
        }
        PotentialLoss::Last { records, ms: None } => {
            format!("the last {} would be lost{place}", counted(records, "record"))
        }
        PotentialLoss::Everything(why) => format!("everything would be lost: {why}"),
        PotentialLoss::Unknown(why) => format!("everything may be lost: {why}{place}"),
    }
}

/// Describes the last test restore. `of` names the repository, unless it is the first one.
pub(super) fn test_restore(facts: &ClusterFacts, test: &TestRestore, of: &str) -> String {
    let age = size::millis(facts.age_ms(test.ended_us));
    let took = size::millis(test.took_ms);
    match (&test.error, test.percent) {
        (Some(_), _) => format!("Last test restore{of}: {age} ago, failed."),
        (None, 100..) => format!("Last test restore{of}: {age} ago, {took}, ok."),
        (None, percent) => {
            format!(
                "Last test of the repository{of}: {age} ago, {took}, {} of the data read, ok.",
                size::whole_percent(percent)
            )
        }
    }
}

/// Describes the copy, and the losses of the repositories that were repaired.
pub(super) fn repositories(facts: &ClusterFacts, p: &PrimaryFacts) -> Vec<String> {
    let Some(archive) = &p.archive else { return Vec::new() };
    let mut out = Vec::new();
    if let Some((copy, loss)) = archive.copy.as_ref().zip(p.copy_loss()) {
        let failure = all_lost(copy.is_on_own_disk, " and the first repository");
        out.push(format!("If {failure} now, {}.", loss_text(loss, "copy", Some(copy))));
        out.extend(
            copy.gap
                .iter()
                .map(|gap| format!("The copy cannot restore a moment in LSN {}-{}.", gap.start(), gap.end())),
        );
        out.extend(copy.test.as_ref().map(|test| test_restore(facts, test, " (copy)")));
    }
    for (name, repository) in archive.repositories().filter(|(_, r)| r.damage.is_none()) {
        if let Some(FoundLoss { found_us, what }) = &repository.last_loss
            && facts.age_ms(*found_us) < LOSS_SHOWN_MS
        {
            let age = size::millis(facts.age_ms(*found_us));
            out.push(format!("The {name} is protected again after a loss that was found {age} ago: {what}."));
        }
    }
    out
}

/// Says until when the older version can return, if the nodes run different ones.
pub(super) fn upgrade(facts: &ClusterFacts) -> Option<String> {
    let mut versions: Vec<_> = facts.nodes().map(|node| node.version.as_str()).collect();
    versions.sort_unstable();
    versions.dedup();
    let newest = facts.nodes().map(|node| node.newest_format).max()?;
    let (_, primary) = facts.primary_node()?;
    let until = if primary.format < newest { "until all nodes run the new one" } else { "at any time" };
    // A node that is too old has a finding, and must not return.
    (versions.len() > 1 && !facts.nodes().any(crate::judge::is_too_old)).then(|| {
        format!("The nodes run different versions: {}. The older one can return {until}.", versions.join(" and "))
    })
}

#[cfg(test)]
mod tests {
    use mainstay_replication::rule::Mode;
    use mainstay_replication::survival::SurvivalFacts;

    use super::*;
    use crate::facts::{FailureDomain, LossCost, NewestBaseBackup, ReportedValue};
    use crate::judge::tests::{Change, archive, cluster, node, primary};

    /// Lets the primary report what its own loss would cost in a mode.
    fn report_cost(facts: &mut ClusterFacts, mode: Mode) {
        let p = primary(facts);
        p.mode = Some(mode);
        let survival = SurvivalFacts::healthy(p.rule().unwrap());
        p.if_lost =
            survival.nodes().map(|(node, impact)| LossCost { lost: FailureDomain::Node(node.0), impact }).collect();
    }

    /// Returns the second line for a cluster with this many nodes.
    fn loss_of(nodes: u64, change: Change) -> String {
        let mut facts = cluster(nodes);
        change(&mut facts);
        let [_, loss] = headline(&facts);
        loss
    }

    #[test]
    fn the_first_line_tells_which_failures_the_cluster_survives() {
        assert_eq!(
            headline(&cluster(3))[0],
            "Survives the failure of any 1 node now, without an operator and without loss (mode quorum, 3 of 3 nodes connected)."
        );
        assert_eq!(headline(&cluster(1))[0], "Survives no node failure now (mode quorum, 1 of 1 node connected).");
        let mut facts = cluster(3);
        _ = facts.endpoints.remove(0);
        assert!(headline(&facts)[0].contains("writes wait until"));
        node(&mut facts, 2).live_primary = Some(LivePrimary { id: 1, addr: "n1".into() });
        assert!(headline(&facts)[0].contains("still follows node 1"));
    }

    #[test]
    fn the_second_line_tells_what_a_failure_loses() {
        assert_eq!(
            loss_of(3, |f| report_cost(f, Mode::Quorum)),
            "If the primary died now, no acknowledged write would be lost; if all disks died now, the last 850 ms would be lost, \
             20 records (archive: s3://r)."
        );
        assert_eq!(
            loss_of(1, |f| primary(f).archive = None),
            "If this disk died now, everything would be lost: no repository is configured."
        );
        let cases: [(u64, Change, &str); 7] = [
            (1, |f| archive(f).repository.end_lsn = None, "everything may be lost: no archived data is known yet"),
            (1, |f| archive(f).base = NewestBaseBackup::Unknown, "everything may be lost"),
            (1, |f| archive(f).base = NewestBaseBackup::None, "no base backup to restore from"),
            (1, |f| archive(f).repository.is_gone = true, "the repository has disappeared"),
            (1, |f| archive(f).exposure = ReportedValue::Unknown, "the last 20 records would be lost"),
            (3, |f| report_cost(f, Mode::Async), "the last 10 records would be lost"),
            // Without a reported cost, only the progress of the replicas counts.
            (3, |_| (), "the last 10 records would be lost"),
        ];
        for (nodes, change, expected) in cases {
            let said = loss_of(nodes, change);
            assert!(said.contains(expected), "{said}");
        }
    }

    #[test]
    fn a_repository_beside_the_data_is_not_said_to_survive_the_disk() {
        for nodes in [1, 3] {
            let said = loss_of(nodes, |f| archive(f).repository.is_on_own_disk = true);
            assert!(said.contains("data director") && !said.contains("disk"), "{said}");
        }
    }

    #[test]
    fn versions_are_shown_if_they_differ() {
        let mut facts = cluster(3);
        assert_eq!(upgrade(&facts), None);
        (node(&mut facts, 2).version, node(&mut facts, 2).newest_format) = ("99.0.0".into(), 9);
        assert!(
            upgrade(&facts)
                .unwrap()
                .ends_with(" and 99.0.0. The older one can return until all nodes run the new one.")
        );
        node(&mut facts, 3).version = "0.7.0".into();
        assert_eq!(upgrade(&facts), None);
    }
}
