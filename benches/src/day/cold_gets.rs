//! Measures the gets of one client from a node whose disk takes 1 ms for each read.

use std::path::Path;

use mainstay_client::Client;

use super::{System, data, mainstay};
use crate::load::{Rate, repeat};
use crate::peers::Store;
use crate::{Nodes, counts, figure};

/// Size of the data. It is 16 times the memory of the node.
const GIB: f64 = 0.5;
const MEMORY: &str = "storage.memory_limit=32MiB";
const GETS: u64 = 20_000;

/// Prints the rate of the gets.
///
/// # Errors
/// This is not Linux with glibc and a C compiler, or a call fails.
pub async fn run(binary: &Path, json: Option<&Path>) -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let keys = data::keys_in(GIB);
    let data = dir.path().join("data");
    let node = Nodes::alone(binary, &data, &[])?;
    let client = Client::connect(&node.endpoints)?;
    data::import(keys, |pairs| mainstay::Cluster::put_all(&client, pairs)).await?;
    drop(node);

    let slow_disk = counts::compile("day/slow_disk.c", dir.path())?;
    let node =
        Nodes::alone_with(binary, &data, |command| command.env("LD_PRELOAD", slow_disk).args(["--set", MEMORY]))?;
    let client = Client::connect(&node.endpoints)?;
    let get = move |client: Client, _| async move { Store::get(&client, data::key(fastrand::u64(..keys))).await };
    // The first gets load the indexes.
    repeat(&client, GETS / 10, get).await?;
    let rate = Rate::of(&node, GETS, repeat(&client, GETS, get)).await?;
    figure(json, "cold-gets", "one node", rate.per_second, "op/s", None)
}
