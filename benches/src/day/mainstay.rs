//! Three nodes of Mainstay with the default settings, and a repository in a directory.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use mainstay_client::{Client, Scan, Write};
use serde_json::Value;

use super::data::{Expected, Pairs, number_of, value};
use super::{NODES, System, output};
use crate::Nodes;

pub(super) struct Cluster {
    binary: PathBuf,
    repository: String,
    admin: Client,
    nodes: Nodes,
}

impl Cluster {
    async fn command(&self, args: &[&str]) -> anyhow::Result<Value> {
        let mut command = tokio::process::Command::new(&self.binary);
        Ok(serde_json::from_slice(&output(command.args(args).args(["--output", "json"])).await?)?)
    }
}

impl System for Cluster {
    const NAME: &str = "Mainstay";
    type Client = Client;

    async fn start(binary: &Path, dir: &Path) -> anyhow::Result<Self> {
        let mut nodes = Nodes::in_dir(dir);
        let repository = format!("file://{}", dir.join("repository").display());
        nodes.spawn_cluster(binary, NODES, |_| vec!["--repository", &repository])?;
        let admin = Client::connect(&nodes.endpoints)?;
        Ok(Self { binary: binary.to_owned(), repository, admin, nodes })
    }

    fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    async fn client(&self) -> anyhow::Result<Client> {
        Ok(Client::connect(&self.nodes.endpoints)?)
    }

    async fn put_all(client: &Client, pairs: Pairs) -> anyhow::Result<()> {
        let write = pairs.into_iter().fold(Write::new(), |write, (key, value)| write.put(key, value));
        Ok(client.write(write).await.map(drop)?)
    }

    async fn primary(&self) -> anyhow::Result<usize> {
        let mut answers = self.admin.status_all().await.into_iter().filter_map(|(_, status)| status.ok());
        Ok(answers.find(|status| status.role == "primary").context("there is no primary")?.node_id as usize - 1)
    }

    async fn has(&self, node: usize, key: &str) -> bool {
        let at = &self.nodes.endpoints[node];
        let Ok(status) = self.admin.status(at).await else { return false };
        status.role != "joining"
            && status.members.iter().all(|member| member.part == "voter")
            && self.command(&["get", key, "--stale", "--endpoints", at, "--timeout", "1s"]).await.is_ok()
    }

    async fn back_up(&self) -> anyhow::Result<()> {
        self.command(&["backup", "create", "--endpoints", &self.nodes.endpoints.join(",")]).await.map(drop)
    }

    /// The node takes its old place by itself.
    async fn replace(&self, _: usize) -> anyhow::Result<()> {
        Ok(())
    }

    async fn restore(&self, to: &Path) -> anyhow::Result<()> {
        self.admin.wait_archived().await?;
        let to = to.display().to_string();
        let restore = ["restore", "--repository", &self.repository, "--to-latest", "--new-cluster", "--data", &to];
        let planned = self.command(&[&restore[..], &["--dry-run"]].concat()).await?;
        let done = self.command(&restore).await?;
        let [predicted, took, fetch, replay] =
            [&planned["estimated_seconds"], &done["seconds"], &done["phases"]["fetch"], &done["phases"]["replay"]]
                .map(|seconds| seconds.as_f64().unwrap_or(f64::NAN));
        println!(
            "the restore took {took:.1} s (fetch {fetch:.1}, replay {replay:.1}), and its dry run predicted {predicted:.1} s"
        );
        Ok(())
    }

    async fn verify(&self, restored: &Path, expected: Expected) -> anyhow::Result<()> {
        let node = Nodes::alone(&self.binary, restored, &[])?;
        let mut scan = Client::connect(&node.endpoints)?.scan(Scan::all()).await?;
        let mut found = 0;
        let all = expected.imported + expected.acknowledged.len() as u64;
        while let Some(entry) = scan.next().await? {
            let Some(number) = number_of(&entry.key) else { continue };
            ensure!(entry.value[..] == value(number), "key {number} has a wrong value");
            found += u64::from(number < expected.imported || expected.acknowledged.contains(&number));
        }
        ensure!(found == all, "the restore has {found} of {all} keys");
        println!("the restore has all {all} keys that were acknowledged before it, with their values\n");
        Ok(())
    }
}
