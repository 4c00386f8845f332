//! Explains why a node finds no cluster at the addresses in `--peers` and `--join`.
//!
//! No answer ends the node: the others may still be starting, and some networks do not let a node reach its own address.
//! Only a new node that does not know its own address refuses to start.

use std::net::SocketAddr;

use futures::future::join_all;
use mainstay_replication::core::Timeouts;
use mainstay_replication::driver::{Driver, Trouble};

use crate::config::{Config, ConfigError};
use crate::host::{IdentifyError, PeerClient, PeerIdentity};

/// Decides whether a node may start although it does not know its address. A member may, so that an upgrade does not stop it.
pub(super) fn check_without_address(config: &Config, is_member: bool) -> Result<(), ConfigError> {
    let what = "this node listens on all addresses, and does not know at which one others reach it";
    let entry = if config.peers.is_empty() { "" } else { ", or put that host into its entry in --peers" };
    let advice = format!(
        "start it with --advertise HOST (listen.advertise), where HOST is the name or the IP of this machine{entry}"
    );
    let has_others = config.peers.len() > 1 || !config.join.is_empty();
    if has_others && !is_member {
        return Err(ConfigError::Missing(format!("{what}, so it cannot join a cluster; {advice}")));
    }
    tracing::warn!("{what}; for a cluster of several nodes, {advice}");
    Ok(())
}

/// The addresses that a node was started with.
pub(super) struct NodeAddresses<'a> {
    pub(super) config: &'a Config,
    pub(super) peers: &'a dyn PeerClient,
    /// The address that this node gives to the others.
    pub(super) own: &'a str,
    /// The address that this node's port for peers is bound to.
    pub(super) bound: SocketAddr,
}

impl NodeAddresses<'_> {
    /// Reports wrong addresses as the trouble of this node until it is a member. Never returns.
    pub(super) async fn warn_if_unreachable<T>(&self, driver: &Driver) -> T {
        let has_addresses = !self.config.peers.is_empty() || !self.config.join.is_empty();
        if has_addresses {
            let mut reported = None;
            tokio::time::sleep(Timeouts::SITE.timeout).await;
            while driver.cluster().configuration.is_none() {
                let found = match self.check_own().await {
                    None => self.check_others().await,
                    found => found,
                };
                let found = found.map(Trouble::WrongAddress);
                driver.replace_trouble(reported.as_ref(), found.as_ref());
                reported = found;
                tokio::time::sleep(Timeouts::SITE.timeout).await;
            }
            driver.replace_trouble(reported.as_ref(), None);
            if let Some(why) = self.check_own().await {
                tracing::warn!("{why}");
            }
        }
        std::future::pending().await
    }

    async fn ask(&self, addr: &str) -> Result<PeerIdentity, IdentifyError> {
        self.peers.identify(addr, 2 * Timeouts::SITE.timeout).await
    }

    async fn check_own(&self) -> Option<String> {
        let Self { own, bound, .. } = self;
        let id = self.config.node_id;
        let what = match self.ask(own).await {
            Ok(s) if s.is_self => return None,
            Ok(s) if s.node.0 == id => {
                return Some(format!("the node at {own} has the number {id}, too; give each node its own --node-id"));
            }
            Ok(s) => format!("belongs to node {}", s.node),
            Err(why) => why.to_string(),
        };
        let flag = if self.config.peers.contains_key(&id) { "--peers" } else { "--advertise" };
        Some(format!("this node listens on {bound}, but its own address {own} {what}; correct {flag} or --peer-listen"))
    }

    async fn check_others(&self) -> Option<String> {
        let peers = self.config.peers.iter().filter(|(id, _)| **id != self.config.node_id);
        let named = peers.map(|(id, addr)| (Some(*id), addr)).chain(self.config.join.iter().map(|addr| (None, addr)));
        let mut problems = Vec::new();
        for (id, addr, answer) in
            join_all(named.map(|(id, addr)| async move { (id, addr, self.ask(addr).await) })).await
        {
            let what = match (answer, id) {
                (Ok(s), _) if s.refuses_joiners => {
                    "lets no node join, because it does not know its own address: restart that node with --advertise HOST".to_owned()
                }
                // One member is enough to join.
                (Ok(s), _) if !s.disks.is_empty() => return None,
                (Ok(s), _) if s.is_self => "is this node itself".to_owned(),
                (Ok(s), Some(id)) if s.node.0 != id => {
                    format!("should be node {id}, but runs with --node-id {}", s.node)
                }
                (Ok(_), Some(_)) => continue,
                (Ok(_), None) => "belongs to no cluster yet".to_owned(),
                (Err(why), _) => why.to_string(),
            };
            let flag = if id.is_some() { "--peers" } else { "--join" };
            problems.push(format!("{addr} in {flag} {what}"));
        }
        (!problems.is_empty()).then(|| format!("this node waits for its cluster: {}", problems.join("; ")))
    }
}
