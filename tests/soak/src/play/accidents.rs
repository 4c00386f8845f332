//! Buckets that misbehave.

use std::time::Duration;

use anyhow::{bail, ensure};
use mainstay_bucket::Answer;
use tokio::time::Instant;

use crate::cluster::{Cluster, Store};
use crate::damage;
use crate::judge::broken;
use crate::node::NodeRole;
use crate::story::Line;

/// Lifecycle rules leave younger objects alone.
const RULE_AGE: Duration = Duration::from_secs(2);

impl Store {
    pub(super) fn set_failing(&mut self, fails: bool) {
        self.fails = fails;
        self.bucket.answer(move |_| fails.then(|| Answer::refusal(503, "ServiceUnavailable", "Try again later.")));
    }
}

impl Cluster {
    pub(super) async fn misbehave(&mut self, line: &Line) -> anyhow::Result<bool> {
        let has_data = self.on(NodeRole::Member).any(|node| node.part == "voter" && !node.is_spoiled);
        let destroys = ["forgets", "damages"].iter().any(|how| line.word(2).starts_with(how));
        if !has_data && destroys && line.part() != "copy" {
            // No data would be left.
            return Ok(false);
        }
        let store = if line.part() == "copy" { &mut self.copy } else { &mut self.repository };
        let Some(store) = store else { return Ok(false) };
        let old = jiff::Timestamp::now() - RULE_AGE;
        match line.word(2) {
            "damages-log" => return self.damage_object(line, "wal/").await,
            "damages-table" => return self.damage_object(line, "sst/").await,
            "damages-manifest" => return self.damage_object(line, "manifest/").await,
            "fails" => store.set_failing(true),
            "is-slow" => store.behavior.delay = Duration::from_millis(100),
            "forbids" => (store.behavior.no_delete, store.behavior.no_overwrite) = (true, true),
            "forgets-old" => store.bucket.edit(|objects| objects.retain(|_, object| object.written > old)),
            "forgets-newest" => store.bucket.edit(|objects| {
                let log = objects.iter().filter(|(name, _)| name.starts_with("wal/"));
                let mut by_age: Vec<_> = log.map(|(name, object)| (object.written, name.clone())).collect();
                by_age.sort_unstable();
                by_age.iter().rev().take(3).for_each(|(_, name)| drop(objects.remove(name)));
            }),
            "freezes" => store.bucket.edit(|objects| {
                let data = objects.iter_mut().filter(|(name, _)| name.starts_with("sst/") || name.starts_with("wal/"));
                data.for_each(|(_, object)| object.is_frozen = object.written <= old);
            }),
            _ => bail!("unknown step: {line}"),
        }
        store.bucket.set(store.behavior);
        if destroys || line.word(2) == "freezes" {
            store.harmed_at = Some(Instant::now());
        }
        Ok(true)
    }

    /// Changes a byte of an object. `backup verify` must find that, unless the primary has replaced the object first.
    async fn damage_object(&mut self, line: &Line, prefix: &str) -> anyhow::Result<bool> {
        let shell = self.shell();
        let store = if line.part() == "copy" { &mut self.copy } else { &mut self.repository };
        let Some(store) = store else { return Ok(false) };
        let Some(name) = damage::object(&store.bucket, prefix) else { return Ok(false) };
        let is_needed = store.harmed_at.is_none() && !self.may_be_pruned;
        store.harmed_at = Some(Instant::now());
        store.is_damaged = true;
        if is_needed && !store.fails {
            let bytes = || store.bucket.edit(|objects| objects.get(&name).map(|object| object.bytes.clone()));
            let damaged = bytes();
            let output = shell.run(&format!("backup verify --repository {}", store.url())).await?;
            let what = format!("{name} is damaged, but `backup verify` exits with 0: {}", output.out);
            ensure!(output.code != 0 || damaged.is_none() || bytes() != damaged, broken("command", what));
        }
        Ok(true)
    }
}
