//! The list of scenarios. To add one, add it to [`Scenario`] and [`Scenario::about`], and call its steps in
//! `scenario::run_once`.

use std::sync::LazyLock;

use clap::ValueEnum;
use clap::builder::PossibleValue;

use super::volume::FileSystem;

/// A scenario on a scratch cluster. Its name on the command line comes from the variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// The primary is killed under load; another node takes over
    PrimaryCrash,
    /// The primary is paused, and resumes after another node has taken over
    PrimaryPause,
    /// The primary is disconnected from the other nodes, but not from its clients
    Partition,
    /// Each node in turn is restarted under load
    RollingRestart,
    /// A tenth of the data is deleted by mistake; the state before it is restored exactly
    FatFinger,
    /// All nodes and disks are lost; the cluster is restored from the bucket
    RegionLoss,
    /// As region-loss, but a stopped standby is started and promoted
    PilotLight,
    /// As region-loss, but a running standby is promoted
    WarmStandby,
    /// One of three zones is lost, with the primary; try --nodes 5
    ZoneLoss,
    /// The bucket is deleted; the nodes are restarted with a new one
    BucketLoss,
    /// The disk of the primary is full for a while; needs root or user namespaces
    DiskFull,
    /// The disk of the primary is slow, and then stops; needs root
    SlowDisk,
}

/// The description of a scenario.
pub(super) struct About {
    pub(super) name: &'static str,
    pub(super) fault: &'static str,
    pub(super) must_hold: &'static str,
}

impl Scenario {
    /// The scenarios of `all`. They need no privilege, and take about a minute together.
    pub(super) const QUICK: [Scenario; 6] = [
        Scenario::PrimaryCrash,
        Scenario::PrimaryPause,
        Scenario::Partition,
        Scenario::RollingRestart,
        Scenario::FatFinger,
        Scenario::RegionLoss,
    ];

    pub(super) const fn about(self) -> About {
        let [name, fault, must_hold] = match self {
            Scenario::PrimaryCrash => PRIMARY_CRASH,
            Scenario::PrimaryPause => PRIMARY_PAUSE,
            Scenario::Partition => PARTITION,
            Scenario::RollingRestart => ROLLING_RESTART,
            Scenario::FatFinger => FAT_FINGER,
            Scenario::RegionLoss => REGION_LOSS,
            Scenario::PilotLight => PILOT_LIGHT,
            Scenario::WarmStandby => WARM_STANDBY,
            Scenario::ZoneLoss => ZONE_LOSS,
            Scenario::BucketLoss => BUCKET_LOSS,
            Scenario::DiskFull => DISK_FULL,
            Scenario::SlowDisk => SLOW_DISK,
        };
        About { name, fault, must_hold }
    }

    pub(super) const fn as_str(self) -> &'static str {
        self.about().name
    }

    /// Whether the same cluster can be used for another fault.
    pub(super) const fn keeps_cluster(self) -> bool {
        !matches!(self, Scenario::FatFinger | Scenario::ZoneLoss | Scenario::BucketLoss)
            && !self.loses_region()
            && self.file_system().is_none()
    }

    /// Whether all nodes and their disks are lost.
    pub(super) const fn loses_region(self) -> bool {
        matches!(self, Scenario::RegionLoss | Scenario::PilotLight | Scenario::WarmStandby)
    }

    /// Returns the file system that the scenario has to mount.
    pub(super) const fn file_system(self) -> Option<FileSystem> {
        match self {
            Scenario::DiskFull => Some(FileSystem::Tmpfs),
            Scenario::SlowDisk => Some(FileSystem::Ext4),
            _ => None,
        }
    }
}

const PRIMARY_CRASH: [&str; 3] = [
    "primary-crash",
    "SIGKILL to the primary under load",
    "another node takes over and no acknowledged write is lost (async: the primary restarts)",
];
const PRIMARY_PAUSE: [&str; 3] = [
    "primary-pause",
    "SIGSTOP to the primary under load, SIGCONT after another node has taken over",
    "the old primary serves no stale read, its writes are not lost, and it rejoins",
];
const PARTITION: [&str; 3] = [
    "partition",
    "the primary is cut off from the other nodes in one or both directions, but not from its clients",
    "the old primary serves no stale read, its writes are not lost, and it rejoins",
];
const ROLLING_RESTART: [&str; 3] =
    ["rolling-restart", "SIGTERM to each node in turn under load, and its restart", "no acknowledged write is lost"];
const FAT_FINGER: [&str; 3] =
    ["fat-finger", "a range delete of a tenth of the data", "the state before it is restored exactly, to the LSN"];
const REGION_LOSS: [&str; 3] = [
    "region-loss",
    "all nodes and their disks are gone",
    "the cluster is restored from the bucket, except for writes not yet archived",
];
const PILOT_LIGHT: [&str; 3] = [
    "pilot-light",
    "all nodes and their disks are gone; a stopped standby has an old copy",
    "it starts, catches up and takes over, except for writes not yet archived",
];
const WARM_STANDBY: [&str; 3] = [
    "warm-standby",
    "all nodes and their disks are gone; a standby follows the bucket",
    "it takes over, except for writes not yet archived",
];
const ZONE_LOSS: [&str; 3] = [
    "zone-loss",
    "SIGSTOP to all nodes in the primary's zone, one of three",
    "the status promises to survive it, another zone takes over, and no acknowledged write is lost",
];
const BUCKET_LOSS: [&str; 3] = [
    "bucket-loss",
    "the bucket is deleted under load",
    "writes continue, the status shows the loss, and a new bucket gets all data",
];
const DISK_FULL: [&str; 3] = [
    "disk-full",
    "the primary's file system is filled (needs root or user namespaces)",
    "the status shows it, another node takes over, and the node catches up when there is space",
];
const SLOW_DISK: [&str; 3] = [
    "slow-disk",
    "the primary's file system stalls again and again, and then stops (needs root)",
    "writes continue, another node takes over from the stopped disk, and nothing is lost",
];

/// What `drill run` runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    /// One or all of the scenarios with linked clusters.
    Linked(Option<super::linked::Fault>),
    /// A single scenario.
    One(Scenario),
    /// The scenarios that are quick and need no privilege.
    All,
    /// A scenario for each strategy of recovery.
    Strategies,
    /// Faults on the user's own cluster.
    Chaos,
}

impl ValueEnum for Choice {
    fn value_variants<'a>() -> &'a [Self] {
        static ALL: LazyLock<Vec<Choice>> = LazyLock::new(|| {
            Scenario::value_variants()
                .iter()
                .copied()
                .map(Choice::One)
                .chain(super::linked::choices())
                .chain([Choice::All, Choice::Strategies, Choice::Chaos])
                .collect()
        });
        &ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        match self {
            Choice::Linked(fault) => Some(super::linked::possible_value(*fault)),
            Choice::One(scenario) => scenario.to_possible_value(),
            Choice::All => Some(PossibleValue::new("all").help("The first six scenarios, one after the other")),
            Choice::Strategies => {
                Some(PossibleValue::new("strategies").help("Compare four ways to survive a lost region"))
            }
            Choice::Chaos => Some(PossibleValue::new("chaos").help("Random faults on your own cluster at --endpoints")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_name_a_scenario_as_the_command_line_does() {
        for scenario in Scenario::value_variants() {
            assert_eq!(scenario.to_possible_value().unwrap().get_name(), scenario.as_str());
        }
        assert_eq!(Scenario::QUICK, Scenario::value_variants()[..6]);
    }
}
