//! The rules that involve several settings. Each error names the key that the user most likely has to change.

use std::net::SocketAddr;
use std::time::Duration;

use super::sources::KEY_FILE;
use super::{Config, ConfigError, ConfigLayers, KEYS, check_bound};

/// Rejects a key that is set without the key that it depends on, whatever its value is.
pub(super) fn check_dependencies(layers: &ConfigLayers) -> Result<(), ConfigError> {
    for (keys, needed, what) in [
        (&["tls.key", "tls.ca"][..], "tls.cert", "it needs a certificate; set tls.cert, too"),
        (&["recovery.rpo", "recovery.rto"], "archive.repository", "this needs a repository; set archive.repository"),
        (&["copy.repository"], "archive.repository", "a copy needs a repository; set archive.repository"),
    ] {
        if let Some(key) = keys.iter().find(|key| layers.is_set(key) && !layers.is_set(needed)) {
            return Err(layers.invalid(key, what));
        }
    }
    // An unset shell variable is empty, and the mistake cannot be undone once the data is uploaded.
    if layers.is_set("archive.repository") && layers.get(KEY_FILE).is_some() && !layers.is_set(KEY_FILE) {
        return Err(layers
            .invalid(KEY_FILE, "name the file with the key, or remove this setting to upload the data unencrypted"));
    }
    Ok(())
}

/// Rejects values that are valid alone, but not together.
pub(super) fn check_values(config: &Config, layers: &ConfigLayers) -> Result<(), ConfigError> {
    ports(config, layers)?;
    access(config, layers)?;
    membership(config, layers)?;
    standby(config, layers)?;
    loss_bound(config, layers)?;
    rpo(config, layers)
}

fn ports(config: &Config, layers: &ConfigLayers) -> Result<(), ConfigError> {
    let may_be_public = config.insecure || config.tls.is_some();
    // Going through the section protects the port of a new protocol without a change here.
    for key in KEYS.iter().filter(|key| key.section() == "listen" && key.path != "listen.advertise") {
        if let Some(address) = config.text(key.path).and_then(|text| text.parse().ok()) {
            loopback_only(address, may_be_public).map_err(|what| layers.invalid(key.path, what))?;
        }
    }
    if config.listen == config.peer_listen && config.listen.port() != 0 {
        let what = "clients and peers need different addresses; this one is the same as listen.client";
        return Err(layers.invalid("listen.peer", what));
    }
    Ok(())
}

/// Rejects an address that other machines can reach, unless `allowed` is set.
///
/// # Errors
/// Returns a message with advice.
pub fn loopback_only(address: SocketAddr, allowed: bool) -> Result<(), String> {
    if allowed || address.ip().is_loopback() {
        return Ok(());
    }
    Err("other machines can reach this address, so it needs TLS: create certificates with `mainstay cert` and pass \
         --tls-cert, or pass --insecure on a network that you trust"
        .to_owned())
}

fn access(config: &Config, layers: &ConfigLayers) -> Result<(), ConfigError> {
    if config.checks_users() && config.tls.is_none() && config.admin_token_file.is_none() {
        let what = "without TLS, administrators and the other nodes need a token; set access.admin_token_file";
        return Err(layers.invalid("access.users", what));
    }
    if config.certificate_role.is_some() && config.tls.is_none() {
        return Err(layers.invalid("access.certificate_role", "certificates need TLS; set tls.cert"));
    }
    let role = ["access.certificate_role", "access.anonymous_role"].into_iter().find(|key| layers.is_set(key));
    match role.filter(|_| !config.checks_users()) {
        Some(key) => {
            Err(layers.invalid(key, "without the check of users, everybody may do everything; set access.users=true"))
        }
        None => Ok(()),
    }
}

fn membership(config: &Config, layers: &ConfigLayers) -> Result<(), ConfigError> {
    let id = config.node_id;
    if layers.is_set("node.peers") && !config.peers.contains_key(&id) {
        let what = format!(
            "the list must contain all nodes, but this one (node {id}) is missing; add it, or correct --node-id"
        );
        return Err(layers.invalid("node.peers", what));
    }
    if !config.peers.is_empty() && !config.join.is_empty() {
        let what = "node.join joins an existing cluster, and node.peers creates one; set only one of them";
        return Err(layers.invalid("node.join", what));
    }
    Ok(())
}

fn standby(config: &Config, layers: &ConfigLayers) -> Result<(), ConfigError> {
    if config.standby && config.repository.is_none() {
        let what = "a standby needs a repository; set archive.repository (--repository URL)";
        return Err(layers.invalid("archive.standby", what));
    }
    if config.standby && (layers.is_set("node.peers") || layers.is_set("node.join")) {
        let what = "a standby has no link to other nodes; remove node.peers and node.join";
        return Err(layers.invalid("archive.standby", what));
    }
    Ok(())
}

fn loss_bound(config: &Config, layers: &ConfigLayers) -> Result<(), ConfigError> {
    let key = if config.max_lag.is_some() { "replication.max_lag" } else { "replication.loss" };
    check_bound(config.mode, config.max_lag, config.accepts_loss == Some(true))
        .map_err(|what| layers.invalid(key, what))
}

fn rpo(config: &Config, layers: &ConfigLayers) -> Result<(), ConfigError> {
    // The archive is always a little behind, so a very short time would cause a permanent warning.
    if config.backups.rpo.is_some_and(|rpo| rpo < 4 * Duration::from_millis(config.archive_interval_ms)) {
        return Err(layers.invalid("recovery.rpo", "must be at least four times as long as archive.interval_ms"));
    }
    if config.backups.enforce_rpo && config.backups.rpo.is_none() {
        return Err(layers.invalid("recovery.enforce_rpo", "this needs an objective; set recovery.rpo"));
    }
    Ok(())
}
