//! The flags of the features, checked without starting a node.

use std::path::Path;

use clap::CommandFactory;
use mainstay_node::config::{Config, ConfigLayers, KEYS, ValueOrigin};

use super::*;
use crate::catalog::{FEATURES, Feature};

/// Returns the words of a feature, with the last of each of its choices.
fn words(feature: &Feature) -> String {
    let parts = feature.words.split(['{', '}']);
    parts.map(|part| part.rsplit('|').next().unwrap()).collect()
}

/// Returns the settings with which each founder of a cluster would start.
fn settings(features: &[&Feature]) -> Vec<ConfigLayers> {
    let needed = FEATURES.iter().filter(|other| features.iter().any(|feature| feature.needs.contains(&other.name)));
    let words: Vec<_> = needed.chain(features.iter().copied()).map(words).collect();
    let setup = Line::parse(&format!("cluster eu {}", words.join(" ")));
    let dir = tempfile::tempdir().unwrap();
    let binaries = Arc::new(Binaries { binary: "new".into(), old: Some("old".into()) });
    let mut cluster = Cluster::new(&setup, 0, dir.path().to_owned(), &binaries, &Arc::default());
    fs::write(cluster.key_file(), "").unwrap();
    let mode = cluster.add_founders().unwrap();
    assert_eq!(cluster.nodes[0].binary == Path::new("old"), setup.has("old-node"));
    let of_node = |node: &SoakNode| {
        let flags = node.flags.iter().chain(&node.backup_flags).map(String::as_str).chain(mode.split_whitespace());
        parse(flags).unwrap_or_else(|e| panic!("{setup}: {e:#}"))
    };
    cluster.nodes.iter().map(of_node).collect()
}

/// Reads the flags of `mainstay server`, and checks the settings as a node does.
fn parse<'a>(flags: impl Iterator<Item = &'a str>) -> anyhow::Result<ConfigLayers> {
    let matches = mainstay_cli::Cli::command().try_get_matches_from(["mainstay", "server"].into_iter().chain(flags))?;
    let server = matches.subcommand_matches("server").unwrap();
    let values = |id: &str| server.get_raw(id).into_iter().flatten().map(|value| value.to_str().unwrap());
    let with_flag = KEYS.iter().filter(|key| key.flag.is_some_and(|flag| flag.value.is_some()));
    let of_flags = with_flag.flat_map(|key| values(key.path).map(|value| (key.path, value)));
    let mut layers = ConfigLayers::defaults();
    for (path, value) in of_flags.chain(values("set").map(|pair| pair.split_once('=').unwrap())) {
        layers.set(path, value.to_owned(), ValueOrigin::Flag(path.to_owned()))?;
    }
    Config::without_data(&layers)?;
    Ok(layers)
}

fn feature(name: &str) -> &'static Feature {
    FEATURES.iter().find(|feature| feature.name == name).unwrap()
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn a_node_accepts_the_flags_of_every_feature() {
    // Small disks have no flags, and need a mount.
    for one in FEATURES.iter().filter(|feature| feature.name != "small-disks") {
        settings(&[one]);
        // Some features have further flags if there is a repository, or a copy.
        let all = settings(&[one, feature("copy"), feature("old-node")]);
        assert!(all.iter().all(|layers| layers.get("copy.repository").is_some()), "{}", one.name);
    }
}
