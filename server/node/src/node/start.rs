//! The start of a node, from its locked data directory to a running driver.
//!
//! Every start takes the same steps: the first one, the start after a restore, and the restart after a transfer.

use std::sync::Arc;

use mainstay_backup::restore::remote::NodeRestorePoint;
use mainstay_backup::{Key, RemoteTables, Repository};
use mainstay_engine::Env;
use mainstay_engine::store::Identity;
use mainstay_replication::core::CoreOptions;
use mainstay_replication::driver::{Driver, DriverSettings, give_up_disk, install_transfer};
use mainstay_replication::policy::Policy;
use mainstay_replication::rule::{NodeId, Part};
use mainstay_tasks::spawn;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::data_check::{DataDirectoryCheck, PeerVerdict, check_owner, check_part, check_witness};
use super::new_cluster::ClusterFounder;
use super::{LaunchOptions, RestartReason, RunningNode, addresses, heal, report_set_aside};
use crate::admin::Node;
use crate::archive::Archive;
use crate::config::{AnnouncedAddresses, Config};
use crate::host::Host;
use crate::service::Service;

impl<'a> RunningNode<'a> {
    /// Checks the data, and starts replication. Returns `None` if the node has set its data aside instead, and must restart.
    pub(crate) async fn start(
        config: &'a Config,
        host: &'a Host,
        archive: Archive,
        launch: LaunchOptions,
    ) -> anyhow::Result<Option<Self>> {
        host.events.open(&host.env, &config.data, config.node_id);
        let is_restarted = launch.restart.is_some();
        let is_repair = heal::is_repair(config, &host.env);
        let key = config.key_file.as_deref().map(Key::read).transpose()?;
        let connect = |url: &str| host.buckets.open(url, key.clone());

        // 1. Install a transfer that the last process has completed. It decides which tables the node has, so this comes first.
        let installed = install_completed_transfer(config, host, connect)?;

        // 2. Choose the file system. If the directory lists remote tables, the store reads them in the repository until they are
        //    fetched. Nothing here waits for the repository.
        let remote = RemoteTables::open(&host.env, &config.data, connect)?;
        if let Some(point) = installed.old_point.filter(|_| remote.is_none()) {
            // The transfer has brought all tables, so the repository need not keep the old ones for this node.
            spawn(point.remove());
        }
        let fetching = remote.as_ref().map(RemoteTables::fetch);
        let env = store_env(host, remote.as_ref());

        // 3. Create the driver, which reads the node's votes and keeps this file system. A node that repairs itself accepts no offer
        //    of a base backup, and fetches all tables from its primary.
        let settings = DriverSettings {
            core_options: core_options(config, &launch, &env, archive.standby().is_some()),
            dir: config.data.clone(),
            directory: launch.directory,
            moved: config.moved,
            read_leases: config.read_leases,
            options: config.engine_options(),
            with_epoch: mainstay_backup::supervisor::of_store::decision_record,
            table_source: Some(archive.table_source(remote, !is_repair)),
        };
        let own_addr = settings.core_options.addr.clone();
        let driver = within(&launch.runtime, || Driver::new(env.clone(), settings, launch.transport))?;

        // 4. Check that the data belongs to this node and to the cluster of the other nodes.
        if launch.endpoints.lacks_address {
            // A member that has set its data aside has forgotten its cluster for a moment.
            let is_member = is_restarted || is_repair || driver.cluster().configuration.is_some();
            addresses::check_without_address(config, is_member)?;
        }
        let identity = Identity::read(&env, &config.data)?;
        let has_data = identity.is_some();
        let data_check = DataDirectoryCheck {
            config,
            driver: Arc::clone(&driver),
            peers: &*host.peers,
            own_addr,
            bound: launch.peer_addr,
            identity,
        };
        // Data that the cluster has just sent needs no check. Nodes that restart together would wait for each other's answers.
        let is_from_cluster = installed.has_replaced_data && is_restarted;
        if !is_from_cluster && data_check.ask_others().await? == PeerVerdict::Restored {
            set_data_aside(config, host, &driver).await?;
            return Ok(None);
        }
        check_owner(config, &driver)?;
        check_witness(config, &driver, has_data)?;
        check_part(config, &driver);

        // 5. Keep the node from leading too early. An empty node first looks for a cluster that it belongs to (R0). A node with data
        //    first compares its log with the archive, because its disk may have been rolled back (R38).
        let new_cluster = ClusterFounder::prepare(config, host, &driver, &archive, has_data);
        let has_own_data = has_data && archive.standby().is_none();
        if has_own_data {
            archive.ownership.hold_back(&driver, launch.restart == Some(RestartReason::Promoted));
        }

        // 6. Create the service, and run the driver. It opens the store, or fetches a transfer if the node is empty.
        let service =
            Service::new(config, Arc::clone(&driver), archive.sessions.archived().clone(), host.events.clone());
        archive.ownership.inform(&driver, &service);
        let end = CancellationToken::new();
        Ok(Some(Self {
            driving: within(&launch.runtime, || spawn(Arc::clone(&driver).run(end.clone()))),
            node: Node::new(config, host, Arc::clone(&driver), service, archive, launch.endpoints),
            driver,
            end,
            config,
            is_restarted,
            has_own_data,
            data_check,
            new_cluster,
            handed_over: Ok(()),
            archived: Ok(()),
            _fetching: fetching,
        }))
    }
}

/// The result of [`install_completed_transfer`].
struct Installation {
    /// Whether a transfer was installed, and nothing is left of any old data.
    has_replaced_data: bool,
    /// The restore point that has kept the remote tables of the deleted data in the repository.
    old_point: Option<NodeRestorePoint>,
}

/// Puts a completed transfer in the place of the node's data, if there is one. That is how every node with data gets a transfer,
/// with or without a repository.
fn install_completed_transfer(
    config: &Config,
    host: &Host,
    connect: impl FnOnce(&str) -> mainstay_backup::Result<Repository>,
) -> anyhow::Result<Installation> {
    // Only the old list of remote tables names the restore point. A transfer replaces that list, so its damage is no error here.
    let point = NodeRestorePoint::of(&host.env, &config.data, connect).ok().flatten();
    let has_replaced_data = install_transfer(&host.env, &config.data)?;
    Ok(Installation { has_replaced_data, old_point: point.filter(|_| has_replaced_data) })
}

/// Returns the environment in which the store can read all of its tables.
fn store_env(host: &Host, remote: Option<&RemoteTables>) -> Env {
    let env = host.env.clone();
    match remote {
        Some(remote) => Env { fs: Arc::new(remote.clone()), ..env },
        None => env,
    }
}

/// Returns this node's identity, and how it finds its cluster.
fn core_options(config: &Config, launch: &LaunchOptions, env: &Env, is_standby: bool) -> CoreOptions {
    let announced = AnnouncedAddresses { config, bound_client: launch.client_addr, bound_peer: launch.peer_addr };
    let join = config.join.iter().map(|addr| (NodeId(0), addr.clone()));
    CoreOptions {
        node: NodeId(config.node_id),
        addr: announced.peer(),
        client_addr: announced.client(),
        zone: config.zone.clone().unwrap_or_default(),
        contacts: config.peers.iter().map(|(id, addr)| (NodeId(*id), addr.clone())).chain(join).collect(),
        part: config.part,
        // A standby must never create a cluster.
        join: is_standby || !config.join.is_empty(),
        rejoin: config.rejoin,
        degrade_after: config.degrade_after,
        mode: config.mode,
        min_in_sync: config.min_in_sync,
        policy: Policy {
            max_lag: config.max_lag,
            accepts_loss: config.accepts_loss == Some(true),
            ..Policy::default()
        },
        seed: env.rng.next_u64(),
    }
}

/// Keeps the data of this node aside, because its cluster was restored from a backup. The process must restart then.
async fn set_data_aside(config: &Config, host: &Host, driver: &Driver) -> anyhow::Result<()> {
    let what = if driver.promise().part() == Some(Part::Witness) {
        give_up_disk(&host.env, &config.data)?;
        "the witness forgets its votes".to_owned()
    } else {
        driver.set_data_aside()?;
        format!("the old data moves to a directory replaced-* in {}", config.data.display())
    };
    let text = format!(
        "the cluster was restored from a backup without this node; {what}, and the node joins the restored cluster"
    );
    report_set_aside(host, text).await;
    Ok(())
}

/// Lets the tasks and timers that `start` creates belong to a runtime.
fn within<T>(runtime: &Handle, start: impl FnOnce() -> T) -> T {
    let _entered = runtime.enter();
    start()
}
