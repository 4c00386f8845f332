//! The figures at the top of the console. The page only draws them.
//!
//! A tile has no rule of its own: its color follows from the objectives and the findings that `status` prints.

use serde::Serialize;

use crate::events::{self, MergedEvent};
use crate::facts::{ArchiveFacts, ClusterFacts, PrimaryFacts};
use crate::format::plural::counted;
use crate::format::size;
use crate::{ClusterOverview, Kind, PotentialLoss, failovers, objectives};

const UNKNOWN: &str = "unknown";

/// Whether a figure needs attention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Tone {
    /// No objective and no finding speaks against the figure.
    #[default]
    Plain,
    /// A finding concerns the figure, or its objective cannot be checked.
    Warning,
    /// Its objective is missed.
    Bad,
}

/// A figure, and the line below it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Tile {
    /// The figure with its unit, or words such as "unknown".
    pub figure: String,
    note: String,
    tone: Tone,
}

/// What failures would cost now.
#[derive(Debug, Serialize)]
pub struct Tiles {
    /// How many nodes can fail without loss.
    failures: Tile,
    /// What is lost with the primary.
    pub primary_loss: Tile,
    /// What is lost with all nodes.
    pub site_loss: Tile,
    /// The predicted time until the cluster commits a write after the loss of all nodes.
    recovery: Tile,
    /// Why a listing of the repository does not prove that its restore window is usable. `None` if nothing is known against it.
    window_doubt: Option<Tile>,
}

impl Tiles {
    /// Describes a cluster. `overview` must be that of the same facts.
    #[must_use]
    pub fn new(facts: &ClusterFacts, overview: &ClusterOverview) -> Self {
        let Some(primary) = facts.primary() else { return Self::without_primary() };
        let tone_of = |kinds: &[Kind]| {
            let is_found = overview.findings.iter().any(|finding| kinds.contains(&finding.kind));
            if is_found { Tone::Warning } else { Tone::Plain }
        };
        let failures = Tile {
            figure: counted(primary.tolerated_failures, "node"),
            note: "without loss".to_owned(),
            tone: tone_of(&[Kind::SurvivesTooFew, Kind::WritesBlocked, Kind::DataRemote]),
        };
        let mut site_loss = site_loss(primary, overview.objectives.rpo_met);
        site_loss.tone = site_loss.tone.max(tone_of(&[Kind::RpoAtRisk, Kind::ArchiveBehind, Kind::NothingToRestore]));
        let mut recovery = recovery(primary, overview.objectives.rto_met);
        recovery.tone = recovery.tone.max(tone_of(&[Kind::RtoAtRisk, Kind::NothingToRestore]));
        let window_doubt = primary.archive.as_ref().and_then(|archive| window_doubt(primary, archive));
        Self { failures, primary_loss: primary_loss(primary), site_loss, recovery, window_doubt }
    }

    fn without_primary() -> Self {
        let unknown = || Tile::plain(UNKNOWN, "without a primary");
        Self {
            failures: unknown(),
            primary_loss: unknown(),
            site_loss: unknown(),
            recovery: unknown(),
            window_doubt: None,
        }
    }
}

impl Tile {
    fn plain(figure: impl Into<String>, note: impl Into<String>) -> Self {
        Self { figure: figure.into(), note: note.into(), tone: Tone::Plain }
    }

    /// Returns a figure with the verdict on its objective.
    fn with_objective(figure: String, name: &str, objective_ms: Option<u64>, is_met: Option<bool>) -> Self {
        let Some(objective_ms) = objective_ms else { return Self::plain(figure, format!("no {name} objective")) };
        let (verdict, tone) = match is_met {
            Some(true) => ("met", Tone::Plain),
            Some(false) => ("NOT met", Tone::Bad),
            None => ("cannot be checked", Tone::Warning),
        };
        Self { figure, note: format!("{name} of {}: {verdict}", size::millis(objective_ms)), tone }
    }

    /// Says how long writes had to wait in the last failover. `is_complete` tells whether all nodes have sent their events.
    #[must_use]
    pub fn last_failover(events: &[MergedEvent], is_complete: bool, now_us: u64) -> Self {
        let last = events.iter().rfind(|e| e.event == events::Kind::TookOver.as_str());
        let Some((ms, time_us)) = last.and_then(|e| Some((e.details.interrupted_ms?, e.time_us))) else {
            return if is_complete {
                Self::plain("–", "none measured")
            } else {
                Self::plain(UNKNOWN, "events are missing")
            };
        };
        let age = size::millis(now_us.saturating_sub(time_us) / 1000);
        let doubt = if is_complete { "" } else { "; events are missing" };
        Self::plain(format!("≤ {}", size::millis_up(ms)), format!("without writes, {age} ago{doubt}"))
    }
}

fn loss_figure(loss: PotentialLoss) -> String {
    match loss {
        PotentialLoss::Nothing => "nothing".to_owned(),
        PotentialLoss::Last { records, ms: None | Some(0) } => counted(records, "record"),
        PotentialLoss::Last { ms: Some(ms), .. } => format!("last {}", size::millis(ms)),
        PotentialLoss::Everything(_) => "everything".to_owned(),
        PotentialLoss::Unknown(_) => UNKNOWN.to_owned(),
    }
}

fn primary_loss(primary: &PrimaryFacts) -> Tile {
    let bound = primary.bound.map(|bound| format!("bound: {}", failovers::amount(bound.max_lag)));
    Tile::plain(loss_figure(primary.primary_loss()), bound.as_deref().unwrap_or("of acknowledged writes"))
}

fn site_loss(primary: &PrimaryFacts, is_met: Option<bool>) -> Tile {
    let figure = loss_figure(primary.site_loss());
    let Some(archive) = &primary.archive else { return Tile::plain(figure, "no repository") };
    let mut tile = Tile::with_objective(figure, "RPO", archive.rpo_ms, is_met);
    if archive.repository.is_on_own_disk {
        tile.note += "; the repository is on the same disk";
    }
    tile
}

fn recovery(primary: &PrimaryFacts, is_met: Option<bool>) -> Tile {
    const IMPOSSIBLE: &str = "impossible";
    let Some(archive) = &primary.archive else { return Tile::plain(IMPOSSIBLE, "no repository") };
    let loss = primary.site_loss();
    let figure = match (loss, objectives::rto(loss, archive).ms) {
        (PotentialLoss::Everything(_), _) => IMPOSSIBLE.to_owned(),
        (_, None) => UNKNOWN.to_owned(),
        (_, Some(ms)) => crate::prediction::about(ms),
    };
    Tile::with_objective(figure, "RTO", archive.rto_ms, is_met)
}

/// Returns the tile that replaces the restore window. A listing sees only names, and may be a minute old.
fn window_doubt(primary: &PrimaryFacts, archive: &ArchiveFacts) -> Option<Tile> {
    let repository = &archive.repository;
    let (figure, why) = match primary.site_loss() {
        PotentialLoss::Everything(why) => ("none", why),
        PotentialLoss::Unknown(why) => (UNKNOWN, why),
        _ if repository.test_error().is_some() => (UNKNOWN, "the last test restore failed"),
        _ if repository.damage.is_some() => (UNKNOWN, "the repository is damaged"),
        PotentialLoss::Nothing | PotentialLoss::Last { .. } => return None,
    };
    Some(Tile { tone: Tone::Warning, ..Tile::plain(figure, why) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::{Event, merge};
    use crate::facts::{NewestBaseBackup, ReportedValue, RepositoryDamage};
    use crate::judge::tests::{archive, cluster, failed_test, primary};

    fn tiles(facts: &ClusterFacts) -> Tiles {
        Tiles::new(facts, &ClusterOverview::of(facts))
    }

    /// Returns the tiles of a cluster that meets its objectives, after a change.
    fn with(change: fn(&mut ArchiveFacts)) -> Tiles {
        let mut facts = cluster(3);
        let a = archive(&mut facts);
        a.rpo_ms = Some(10_000);
        a.rto_ms = Some(900_000);
        a.predicted_restore_ms = Some(180_000);
        change(a);
        tiles(&facts)
    }

    fn shown(tile: &Tile) -> (&str, &str, Tone) {
        (&tile.figure, &tile.note, tile.tone)
    }

    #[test]
    fn a_tile_has_the_verdict_of_its_objective() {
        let good = with(|_| ());
        assert_eq!(shown(&good.failures), ("1 node", "without loss", Tone::Plain));
        assert_eq!(shown(&good.site_loss), ("last 850 ms", "RPO of 10.0 s: met", Tone::Plain));
        assert_eq!(shown(&good.recovery), ("about 3 min", "RTO of 15 min: met", Tone::Plain));
        assert_eq!(good.window_doubt, None);

        let at_risk =
            with(|a| (a.exposure, a.predicted_restore_ms) = (ReportedValue::Known(Some(9000)), Some(840_000)));
        assert_eq!(shown(&at_risk.site_loss), ("last 9.0 s", "RPO of 10.0 s: met", Tone::Warning));
        assert_eq!(shown(&at_risk.recovery), ("about 14 min", "RTO of 15 min: met", Tone::Warning));

        let missed =
            with(|a| (a.exposure, a.predicted_restore_ms) = (ReportedValue::Known(Some(11_000)), Some(960_000)));
        assert_eq!(shown(&missed.site_loss), ("last 11.0 s", "RPO of 10.0 s: NOT met", Tone::Bad));
        assert_eq!(shown(&missed.recovery), ("about 16 min", "RTO of 15 min: NOT met", Tone::Bad));
    }

    #[test]
    fn a_repository_that_may_not_restore_has_no_prediction_and_no_window() {
        let doubts: [fn(&mut ArchiveFacts); 3] = [
            |a| a.repository.test = failed_test(),
            |a| a.repository.damage = Some(RepositoryDamage { what: "a table is missing".into(), restorable: None }),
            |a| a.is_diverged = true,
        ];
        for tiles in doubts.map(with) {
            assert_eq!(shown(&tiles.recovery), ("unknown", "RTO of 15 min: cannot be checked", Tone::Warning));
            assert_eq!(tiles.window_doubt.unwrap().figure, "unknown");
        }
        let losses: [fn(&mut ArchiveFacts); 2] = [|a| a.repository.is_gone = true, |a| a.base = NewestBaseBackup::None];
        for tiles in losses.map(with) {
            assert_eq!(shown(&tiles.recovery), ("impossible", "RTO of 15 min: NOT met", Tone::Bad));
            assert_eq!(tiles.window_doubt.unwrap().figure, "none");
        }
        let without_objective = with(|a| (a.rto_ms, a.repository.test) = (None, failed_test()));
        assert_eq!(without_objective.recovery.figure, "unknown");
    }

    #[test]
    fn tiles_promise_nothing_without_a_repository_or_a_primary() {
        let mut facts = cluster(3);
        primary(&mut facts).archive = None;
        assert_eq!(shown(&tiles(&facts).site_loss), ("everything", "no repository", Tone::Plain));
        assert_eq!(tiles(&facts).recovery.figure, "impossible");
        _ = facts.endpoints.remove(0);
        let Tiles { failures, primary_loss, site_loss, recovery, .. } = tiles(&facts);
        assert_eq!([failures, primary_loss, site_loss, recovery].map(|tile| tile.figure), ["unknown"; 4]);
    }

    #[test]
    fn missing_events_may_hide_a_failover() {
        let line = r#"{"time_us":1000000,"node":2,"event":"took_over","level":"info","text":"","interrupted_ms":361}"#;
        let events = merge(vec![Event::parse(line.as_bytes()).unwrap()]);
        let last = |events, is_complete| Tile::last_failover(events, is_complete, 4_000_000);
        assert_eq!(last(&events, true), Tile::plain("≤ 361 ms", "without writes, 3.0 s ago"));
        assert!(last(&events, false).note.ends_with("events are missing"));
        assert_eq!(last(&[], true).note, "none measured");
        assert_eq!(last(&[], false).figure, "unknown");
    }
}
