//! The list of scenarios. To add one, add it to [`Scenario`], [`Scenario::ALL`] and [`Scenario::description`], and call
//! its steps in `scenario::run_once`.

use super::strategies::STRATEGIES;
use super::volume::FileSystem;

/// A scenario on a scratch cluster. [`Scenario::description`] describes each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    PrimaryCrash,
    PrimaryPause,
    Partition,
    RollingRestart,
    FatFinger,
    RegionLoss,
    Modes,
    TwoSites,
    PilotLight,
    WarmStandby,
    ZoneLoss,
    BucketLoss,
    AccountLoss,
    DiskFull,
    SlowDisk,
    InstantRestore,
    BadDeploy,
}

/// The description of a scenario.
pub struct ScenarioDescription {
    pub name: &'static str,
    /// The line in `--help`.
    pub help: &'static str,
    pub fault: &'static str,
    pub must_hold: &'static str,
}

impl Scenario {
    pub const ALL: [Scenario; 17] = [
        Scenario::PrimaryCrash,
        Scenario::PrimaryPause,
        Scenario::Partition,
        Scenario::RollingRestart,
        Scenario::FatFinger,
        Scenario::RegionLoss,
        Scenario::Modes,
        Scenario::TwoSites,
        Scenario::PilotLight,
        Scenario::WarmStandby,
        Scenario::ZoneLoss,
        Scenario::BucketLoss,
        Scenario::AccountLoss,
        Scenario::DiskFull,
        Scenario::SlowDisk,
        Scenario::InstantRestore,
        Scenario::BadDeploy,
    ];

    /// The scenarios of `all`. They need no privilege, and take about two minutes together.
    pub const QUICK: [Scenario; 8] = [
        Scenario::PrimaryCrash,
        Scenario::PrimaryPause,
        Scenario::Partition,
        Scenario::RollingRestart,
        Scenario::FatFinger,
        Scenario::RegionLoss,
        Scenario::Modes,
        Scenario::TwoSites,
    ];

    pub const fn description(self) -> ScenarioDescription {
        let [name, help, fault, must_hold] = match self {
            Scenario::PrimaryCrash => PRIMARY_CRASH,
            Scenario::PrimaryPause => PRIMARY_PAUSE,
            Scenario::Partition => PARTITION,
            Scenario::RollingRestart => ROLLING_RESTART,
            Scenario::FatFinger => FAT_FINGER,
            Scenario::RegionLoss => REGION_LOSS,
            Scenario::Modes => MODES,
            Scenario::TwoSites => TWO_SITES,
            Scenario::PilotLight => PILOT_LIGHT,
            Scenario::WarmStandby => WARM_STANDBY,
            Scenario::ZoneLoss => ZONE_LOSS,
            Scenario::BucketLoss => BUCKET_LOSS,
            Scenario::AccountLoss => ACCOUNT_LOSS,
            Scenario::DiskFull => DISK_FULL,
            Scenario::SlowDisk => SLOW_DISK,
            Scenario::InstantRestore => INSTANT_RESTORE,
            Scenario::BadDeploy => BAD_DEPLOY,
        };
        ScenarioDescription { name, help, fault, must_hold }
    }

    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|scenario| scenario.as_str() == name)
    }

    pub const fn as_str(self) -> &'static str {
        self.description().name
    }

    /// Whether the same cluster can be used for another fault.
    pub const fn keeps_cluster(self) -> bool {
        !matches!(
            self,
            Scenario::FatFinger
                | Scenario::BadDeploy
                | Scenario::Modes
                | Scenario::TwoSites
                | Scenario::ZoneLoss
                | Scenario::BucketLoss
        ) && !self.loses_region()
            && self.file_system().is_none()
    }

    /// Whether the scenario delays or cuts the network between the nodes.
    pub const fn needs_proxies(self) -> bool {
        matches!(self, Scenario::Partition | Scenario::Modes | Scenario::TwoSites)
    }

    /// Whether the fault makes the primary fail, so that another node must take over without a handover.
    pub(super) const fn tests_failover(self) -> bool {
        matches!(
            self,
            Scenario::PrimaryCrash
                | Scenario::PrimaryPause
                | Scenario::Partition
                | Scenario::Modes
                | Scenario::TwoSites
                | Scenario::ZoneLoss
                | Scenario::SlowDisk
        )
    }

    /// Whether all nodes and their disks are lost.
    pub(super) const fn loses_region(self) -> bool {
        matches!(
            self,
            Scenario::RegionLoss
                | Scenario::InstantRestore
                | Scenario::PilotLight
                | Scenario::WarmStandby
                | Scenario::AccountLoss
        )
    }

    /// Returns the file system that the scenario has to mount.
    pub const fn file_system(self) -> Option<FileSystem> {
        match self {
            Scenario::DiskFull => Some(FileSystem::Tmpfs),
            Scenario::SlowDisk => Some(FileSystem::Ext4),
            _ => None,
        }
    }
}

const PRIMARY_CRASH: [&str; 4] = [
    "primary-crash",
    "The primary is killed under load; another node takes over",
    "SIGKILL to the primary under load",
    "another node takes over and no acknowledged write is lost (async: the primary restarts)",
];
const PRIMARY_PAUSE: [&str; 4] = [
    "primary-pause",
    "The primary is paused, and resumes after another node has taken over",
    "SIGSTOP to the primary under load, SIGCONT after another node has taken over",
    "the old primary serves no stale read, its writes are not lost, and it rejoins",
];
const PARTITION: [&str; 4] = [
    "partition",
    "The primary is disconnected from the other nodes, but not from its clients",
    "the primary is cut off from the other nodes in one or both directions, but not from its clients",
    "the old primary serves no stale read, its writes are not lost, and it rejoins",
];
const ROLLING_RESTART: [&str; 4] = [
    "rolling-restart",
    "Each node in turn is restarted under load",
    "SIGTERM to each node in turn under load, and its restart",
    "no acknowledged write is lost",
];
const FAT_FINGER: [&str; 4] = [
    "fat-finger",
    "A tenth of the data is deleted by mistake; the state before it is restored exactly",
    "a range delete of a tenth of the data",
    "the state before it is restored exactly, to the LSN",
];
const BAD_DEPLOY: [&str; 4] = [
    "bad-deploy",
    "A bad deploy damages one tenant; undo repairs it from the archive under load",
    "keys of one tenant are corrupted, deleted and created, and then the history ends",
    "undo repairs the tenant under load, and loses only its good writes during the deploy",
];
const REGION_LOSS: [&str; 4] = [
    "region-loss",
    "All nodes and disks are lost; the cluster is restored from the bucket",
    "all nodes and their disks are gone",
    "the cluster is restored from the bucket, except for writes not yet archived",
];
const INSTANT_RESTORE: [&str; 4] = [
    "instant-restore",
    "As region-loss, but the nodes serve clients while they download their tables",
    "all nodes and their disks are gone",
    "the cluster is restored with --instant, except for writes not yet archived, and each node gets all tables",
];
const MODES: [&str; 4] = [
    "modes",
    "Compare the replication modes: latency against loss",
    "in each mode, a replica is slow, and then the primary is destroyed with its disk",
    "only async loses acknowledged writes, and no more than its bound",
];
const TWO_SITES: [&str; 4] = [
    "two-sites",
    "Two data centers and a witness: each is destroyed in turn, the first after a stall",
    "one data center stalls and the other is destroyed; that one is rebuilt, and the first is destroyed",
    "the status promises to survive both losses, writes resume, and no acknowledged write is lost",
];

const PILOT_LIGHT: [&str; 4] = [
    "pilot-light",
    "As region-loss, but a stopped standby is started and promoted",
    "all nodes and their disks are gone; a stopped standby has an old copy",
    "it starts, catches up and takes over, except for writes not yet archived",
];
const WARM_STANDBY: [&str; 4] = [
    "warm-standby",
    "As region-loss, but a running standby is promoted",
    "all nodes and their disks are gone; a standby follows the bucket",
    "it takes over, except for writes not yet archived",
];
const ZONE_LOSS: [&str; 4] = [
    "zone-loss",
    "One of three zones is lost, with the primary; try --nodes 5",
    "SIGSTOP to all nodes in the primary's zone, one of three",
    "the status promises to survive it, another zone takes over, and no acknowledged write is lost",
];
const BUCKET_LOSS: [&str; 4] = [
    "bucket-loss",
    "The bucket is deleted; the nodes are restarted with a new one",
    "the bucket is deleted under load",
    "writes continue, the status shows the loss, and a new bucket gets all data",
];
const ACCOUNT_LOSS: [&str; 4] = [
    "account-loss",
    "All nodes and the bucket are lost; the cluster is restored from the copy",
    "all nodes, their disks and the first bucket are gone",
    "the cluster is restored from the copy, except for writes not yet copied",
];
const DISK_FULL: [&str; 4] = [
    "disk-full",
    "The disk of the primary is full for a while; needs root or user namespaces",
    "the primary's file system is filled (needs root or user namespaces)",
    "the status shows it, another node takes over, and the node catches up when there is space",
];
const SLOW_DISK: [&str; 4] = [
    "slow-disk",
    "The disk of the primary is slow, and then stops; needs root",
    "the primary's file system stalls again and again, and then stops (needs root)",
    "writes continue, another node takes over from the stopped disk, and nothing is lost",
];

/// What `drill run` runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selection {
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
    /// A restore of the user's own backups.
    Restore,
}

impl Selection {
    /// Returns the chosen scenarios that run on a single scratch cluster.
    pub fn scenarios(self) -> Vec<Scenario> {
        match self {
            Selection::One(scenario) => vec![scenario],
            Selection::All => Scenario::QUICK.to_vec(),
            Selection::Strategies => STRATEGIES.map(|(_, scenario)| scenario).to_vec(),
            Selection::Linked(_) | Selection::Chaos | Selection::Restore => Vec::new(),
        }
    }
}
