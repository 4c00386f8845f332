//! Measures the archive, base backups and restores with a bucket that is far away, and with a local directory beside it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use mainstay_backup::WriterId;
use mainstay_backup::names::ObjectName;
use mainstay_backup::repository::wal_object::{WalHeader, WalObjectBuilder};
use mainstay_benches::{Nodes, figure};
use mainstay_bucket::{Answer, Behavior, Bucket, Object, Request};
use mainstay_client::Client;
use mainstay_engine::batch::Batch;
use mainstay_engine::record::{Header, Kind, Record, encode};
use mainstay_engine::{CommitTs, Position};

use super::{Bench, VALUE_BYTES, archived, fill_at, key, sample, value};

const DELAY: Duration = Duration::from_millis(30);
/// Bytes per second of one connection.
const CONNECTION_RATE: u64 = 20_000_000;
/// Bytes per second that clients write while the archive is measured.
const WRITE_RATE: f64 = 60e6;
/// Maximum size of the data for the archive and the tables. The bucket keeps both in memory.
const GIB_MAX: f64 = 2.0;
/// The archive has one object for each second.
pub(super) const DAY: u64 = 86_400;
/// Records in each log object, so that a day has 8 GiB.
const RECORDS: u64 = 95;

fn far_bucket() -> Bucket {
    let bucket = Bucket::start();
    bucket.set(Behavior { delay: DELAY, rate: Some(CONNECTION_RATE), ..Behavior::default() });
    bucket
}

fn directory_url(dir: &Path) -> String {
    format!("file://{}", dir.display())
}

impl Bench {
    pub(super) async fn far(&self, objects: u64, http: &str) -> anyhow::Result<()> {
        let dir = self.dir.path().join("near");
        self.throughput("directory", &directory_url(&dir), http, None).await?;
        std::fs::remove_dir_all(&dir)?;
        let bucket = far_bucket();
        self.throughput("bucket at 30 ms", &bucket.url(), http, Some(&bucket)).await?;
        drop(bucket);

        let node = Nodes::alone(
            &self.binary,
            &self.dir.path().join("day"),
            &["--repository", &directory_url(&dir), "--http-listen", http],
        )?;
        Client::connect(&node.endpoints)?.put("first", "").await?;
        self.create_backup(&node).await?;
        archived(http).await?;
        drop(node);
        extend_archive(&dir, objects)?;
        ensure!(std::process::Command::new("sync").status()?.success(), "sync failed");
        let bucket = bucket_of(&dir)?;
        let near = self.restore_day("directory", &directory_url(&dir), objects)?;
        let far = self.restore_day("bucket at 30 ms", &bucket.url(), objects)?;
        self.far_figure("day-restore-ratio", "bucket at 30 ms", far / near, "times the directory")
    }

    fn far_figure(&self, name: &str, place: &str, value: f64, unit: &str) -> anyhow::Result<()> {
        figure(self.json.as_deref(), name, place, value, unit, None)
    }

    /// Measures the archive under a steady load, a base backup, and the download of its tables.
    async fn throughput(&self, place: &str, url: &str, http: &str, bucket: Option<&Bucket>) -> anyhow::Result<()> {
        let data = self.dir.path().join("throughput");
        let node = Nodes::alone(&self.binary, &data, &["--repository", url, "--http-listen", http])?;
        let client = Client::connect(&node.endpoints)?;
        // Otherwise, the first base backup would run during the load.
        self.create_backup(&node).await?;
        let has_ended = Arc::new(AtomicBool::new(false));
        let metrics = sample(http, &has_ended);
        let gib = self.gib.min(GIB_MAX);
        let start = Instant::now();
        let filled = fill_at(&client, 0, gib, WRITE_RATE).await;
        let seconds = start.elapsed().as_secs_f64();
        let drained = archived(http).await;
        has_ended.store(true, Ordering::Relaxed);
        filled.and(drained)?;
        self.far_figure("writes", place, gib * 1024.0 * 1.048_576 / seconds, "MB/s")?;
        self.far_figure("archive-lag-max", place, metrics.await??.0.max() as f64 / 1e6, "s")?;

        let start = Instant::now();
        let uploaded = self.create_backup(&node).await?["uploaded_bytes"].as_f64().context("no size of the backup")?;
        self.far_figure("tables-up", place, uploaded / 1e6 / start.elapsed().as_secs_f64(), "MB/s")?;
        self.far_figure("node-memory", place, node.most_memory()? as f64 / f64::from(1 << 20), "MiB")?;
        archived(http).await?;
        drop(node);
        std::fs::remove_dir_all(&data)?;

        let start = Instant::now();
        let restored: serde_json::Value = serde_json::from_slice(&self.restore_from(url, &data, &["--to-latest"])?.0)?;
        let whole = start.elapsed();
        let (bytes, seconds) =
            restored["bytes"].as_f64().zip(restored["phases"]["fetch"].as_f64()).context("no time")?;
        self.far_figure("tables-down", place, bytes / 1e6 / seconds, "MB/s")?;
        std::fs::remove_dir_all(&data)?;
        bucket.map_or(Ok(()), |bucket| self.restore_keys(place, bucket, bytes, whole))
    }

    /// Compares a restore of 100 adjacent keys with one of all `bytes`, which has taken the time `whole`.
    fn restore_keys(&self, place: &str, bucket: &Bucket, bytes: f64, whole: Duration) -> anyhow::Result<()> {
        let middle = String::from_utf8(key(bytes as u64 / VALUE_BYTES as u64 / 2))?;
        let args = ["--to-latest", "--prefix", middle.split_at(middle.len() - 2).0];
        let earlier = bucket.requests().len();
        let start = Instant::now();
        let (keys, _) = self.restore_from(&bucket.url(), &self.dir.path().join("keys"), &args)?;
        let taken = start.elapsed();
        ensure!(String::from_utf8(keys)?.lines().count() == 100, "the restore lacks keys");
        let size = |request: &Request| match request.headers.get("range") {
            Some(range) => {
                let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
                Some(last.parse::<usize>().ok()? + 1 - first.parse::<usize>().ok()?)
            }
            None => bucket.edit(|objects| Some(objects.get(&request.object())?.bytes.len())),
        };
        let read: usize = bucket.requests().iter().skip(earlier).filter(|r| r.method == "GET").filter_map(size).sum();
        self.far_figure("restore", place, whole.as_secs_f64(), "s")?;
        self.far_figure("keys-restore", place, taken.as_secs_f64(), "s")?;
        self.far_figure("keys-time", place, 100.0 * taken.div_duration_f64(whole), "% of the whole restore")?;
        self.far_figure("keys-download", place, read as f64 / 1e6, "MB")?;
        self.far_figure("keys-bytes", place, 100.0 * read as f64 / bytes, "% of the whole restore")
    }

    async fn create_backup(&self, node: &Nodes) -> anyhow::Result<serde_json::Value> {
        let mut command = tokio::process::Command::new(&self.binary);
        command.args(["backup", "create", "-o", "json", "--timeout", "1h", "--endpoints", &node.endpoints.join(",")]);
        let out = command.output().await?;
        ensure!(out.status.success(), "the base backup failed: {}", String::from_utf8_lossy(&out.stderr));
        Ok(serde_json::from_slice(&out.stdout)?)
    }

    /// Restores a long log. Returns the time in seconds.
    fn restore_day(&self, place: &str, url: &str, objects: u64) -> anyhow::Result<f64> {
        let data = self.dir.path().join("restored");
        let start = Instant::now();
        let (out, memory) = self.restore_from(url, &data, &["--to-latest"])?;
        let seconds = start.elapsed().as_secs_f64();
        let restored: serde_json::Value = serde_json::from_slice(&out)?;
        ensure!(restored["records"].as_u64() >= Some(objects * RECORDS), "the restore lacks records");
        self.far_figure("day-restore", place, seconds, "s")?;
        self.far_figure("day-locate", place, restored["phases"]["locate"].as_f64().context("no time")?, "s")?;
        self.far_figure("day-memory", place, memory as f64 / f64::from(1 << 20), "MiB")?;
        std::fs::remove_dir_all(data)?;
        Ok(seconds)
    }
}

/// Returns all files in and below a directory.
fn files(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        found.extend(if path.is_dir() { files(&path)? } else { vec![path] });
    }
    Ok(found)
}

/// Adds log objects to the repository in `dir`. A node would need a second for each one.
fn extend_archive(dir: &Path, objects: u64) -> anyhow::Result<()> {
    let headers = files(&dir.join("wal"))?.into_iter().filter(|path| path.extension().is_some_and(|e| e == "wal"));
    let headers =
        headers.map(|path| Ok(WalHeader::decode(&std::fs::read(path)?)?)).collect::<anyhow::Result<Vec<_>>>()?;
    let last = headers.into_iter().max_by_key(|header| header.name.last).context("the archive is empty")?;
    let WalHeader { cluster, name, node, incarnation, .. } = last;
    let writer = WriterId { cluster, timeline: name.timeline, epoch: name.epoch, node, incarnation };
    let mut end = last.end();
    for _ in 0..objects {
        let mut object = WalObjectBuilder::new(end, usize::MAX);
        for _ in 0..RECORDS {
            let Position { epoch, lsn, chain, ts } = object.end();
            let header =
                Header { kind: Kind::Batch, epoch, lsn: lsn.next(), ts: CommitTs(ts.0 + 1), session: 0, sequence: 0 };
            let mut batch = Batch::new();
            let mut record = Vec::new();
            batch.put(&key(lsn.0), &value(lsn.0, VALUE_BYTES))?;
            encode(&mut record, chain, &header, |body| batch.encode(body));
            object.push(&Record::decode(&record)?)?;
        }
        let (header, bytes) = object.finish(&writer)?;
        std::fs::write(dir.join(ObjectName::Wal(header.name).to_string()), bytes)?;
        end = header.end();
    }
    Ok(())
}

/// Returns a distant bucket with the objects of the repository in `dir`. Log objects stay on the disk.
fn bucket_of(dir: &Path) -> anyhow::Result<Bucket> {
    let bucket = far_bucket();
    let filler = bytes::Bytes::from(vec![0; 1 << 20]);
    for path in files(dir)? {
        let name = path.strip_prefix(dir)?.to_string_lossy().into_owned();
        let size = usize::try_from(path.metadata()?.len())?;
        let is_on_disk = name.starts_with("wal/") && size <= filler.len();
        let bytes = if is_on_disk { filler.slice(..size) } else { std::fs::read(&path)?.into() };
        let object = Object { bytes, written: path.metadata()?.modified()?.try_into()?, is_frozen: false };
        bucket.edit(|objects| objects.insert(name, object));
    }
    let dir = dir.to_owned();
    bucket.answer(move |request| {
        let name = Some(request.object()).filter(|name| request.method == "GET" && name.starts_with("wal/"))?;
        Some(Answer::content(request, &std::fs::read(dir.join(name)).ok()?.into(), Default::default()))
    });
    Ok(bucket)
}
