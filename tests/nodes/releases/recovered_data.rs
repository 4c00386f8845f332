//! The records of recoveries, the history of the report, and a `Db`, as releases have written them.
//!
//! The cluster of c9acc92e began with a restore that lost three writes. The first minute of its history is in the repository.
//! The second one, which has a drill, is only on its nodes. `unstarted` is a later restore that no node has opened.
//!
//! `db` has the same keys as the cluster, and `db-bucket` is its repository. Its program has crashed.
//!
//! The sample of bc845af0 has three owners with their records of exposure, and a `Db` with small segments.
//!
//! The cluster of e130c006 began with a rollback to a restore point. It prefers zones, and has moved to its repository from another
//! one. Its `unstarted` is a restore to the last write.
//!
//! The cluster of 0d536d29 began with an instant restore, whose time of failure was typed in tenths of a second. Its nodes have
//! finished a scrub. Its `unstarted` is an instant restore, and its `Db` was closed once before it crashed.

use std::collections::BTreeMap;

use mainstay_backup::Backups;
use mainstay_backup::catalog::settings::{self, SettingsRecord};
use mainstay_backup::evidence::recovery::Recovery;
use mainstay_backup::owner::ExpectedWrites;
use mainstay_backup::supervisor::of_store::begun_recovery;
use mainstay_engine::batch::Keyspace;
use mainstay_engine::store::Store;
use mainstay_engine::{Db, Env, Options, value};
use serde_json::Value;

use super::data::{check_records, unpack};
use super::{at, restored};
use crate::support::{Cluster, OPEN, PATIENCE, Scratch, TestNode, assert_same, json, read_jsonl, until};

const RELEASE: &str = "c9acc92e";
const WITH_DB: [&str; 3] = [RELEASE, "bc845af0", "0d536d29"];
/// The time in which the cluster ran.
const PERIOD: &str = "--since 2026-12-30T11:36Z --until 2026-12-30T11:40Z";

fn report(sample: &Scratch, endpoints: &str) -> Value {
    let command = format!("report {} {PERIOD} --repository {}", sample.join("report").display(), sample.bucket());
    // The end of the period is unknown until the cluster has run again.
    json(&at(endpoints, &command), &[0, 3])
}

fn measured_seconds(report: &Value) -> u64 {
    let steps = report["steps"].as_array().unwrap();
    steps.iter().map(|step| step["rpo"]["measured_us"].as_u64().unwrap()).sum::<u64>() / 1_000_000
}

/// Compares with what the release itself has reported.
fn check_recovery(recovery: &Value) {
    let figures =
        [&recovery["kept_lsn"], &recovery["lost_writes_at_least"], &recovery["rpo"]["ms"], &recovery["rto"]["ms"]];
    assert_eq!(figures, [20, 3, 3761, 458], "{recovery:#}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_recovery_and_the_history_of_c9acc92e_are_reported() {
    let sample = Scratch::new();
    unpack(&sample, RELEASE);
    let mut cluster = Cluster::new(&sample, 3, "quorum", &[OPEN, "--moved", "--repository", &sample.bucket()]);
    let endpoints = cluster.endpoint_list();
    let of_repository = report(&sample, &endpoints);
    check_recovery(&of_repository["recoveries"][0]);
    assert_eq!(measured_seconds(&of_repository), 57);

    cluster.start();
    cluster.settled().await;
    let nobody = TestNode::new(&sample, 9, &[]).client.clone();
    let is_whole = |r: &Value| measured_seconds(r) > 110 && r["tests"][0].is_object();
    until("the second minute in the repository", async || report(&sample, &nobody), is_whole).await;
    let whole = report(&sample, &endpoints);
    assert_eq!([&whole["tests"][0]["rto_ms"], &whole["rpo"]["objective_ms"]], [1178, 77_000]);
    let lost = async || json(&at(&endpoints, "cluster lost-writes"), &[0, 3]);
    let lost = until("the recovery", lost, |lost| lost["recoveries"][0].is_object()).await;
    check_recovery(&lost["recoveries"][0]);
}

#[tokio::test]
async fn a_restore_of_c9acc92e_gets_its_record_when_this_version_serves_it() {
    let sample = Scratch::new();
    let expected = unpack(&sample, RELEASE);
    let mut node = TestNode::new(&sample, 1, &[OPEN, "--repository", &sample.bucket(), "--take-over"]);
    node.data = sample.join("unstarted");
    node.start();
    check_records(&node.client, &expected);
    node.archived("new").await;
    let recoveries = async || json(&at(&node.client, "cluster lost-writes"), &[0, 3])["recoveries"].take();
    let both = until("a second recovery", recoveries, |all| all[1]["first_write_us"].is_u64()).await;
    check_recovery(&both[0]);
    assert!(both[1]["parent"] == both[0]["timeline"] && both[1]["failed_us"].is_u64(), "{both:#}");
}

#[test]
fn the_records_of_bc845af0_prove_what_they_proved_to_that_release() {
    let sample = Scratch::new();
    unpack(&sample, "bc845af0");
    let period = "--since 2026-12-31T22:34:51Z --until 2026-12-31T22:35:12Z";
    let command = format!("report {} {period} --repository {}", sample.join("report").display(), sample.bucket());
    let report = json(&at(&TestNode::new(&sample, 1, &[]).client, &command), &[0]);
    assert!(report["verdict"] == "met" && measured_seconds(&report) == 21, "{report:#}");
    assert_eq!([&report["rpo"]["worst_ms"], &report["failovers"][0]["rto_ms"]], [144, 177]);
}

fn open_store(sample: &Scratch, name: &str) -> Store {
    Store::open_embedded(Env::real(), &sample.join(name), &Options::default()).unwrap()
}

#[test]
fn a_replica_of_e130c006_knows_what_its_restore_was_meant_to_keep() {
    let sample = Scratch::new();
    unpack(&sample, "e130c006");
    assert!(!sample.join("node2/RECOVERY").exists(), "the record must come from the system key `d`");
    let recovery = begun_recovery(&open_store(&sample, "node2")).unwrap();
    assert!(
        recovery.keeps == Some(ExpectedWrites::Target) && recovery.target.contains("before-mistake"),
        "{recovery:?}"
    );
}

#[tokio::test]
async fn a_restore_of_e130c006_keeps_its_decision_when_this_version_serves_it() {
    let sample = Scratch::new();
    let expected = unpack(&sample, "e130c006");
    let mut node = TestNode::new(&sample, 1, &[OPEN, "--repository", &sample.bucket(), "--take-over"]);
    node.data = sample.join("unstarted");
    let left = Recovery::left_in(&*Env::real().fs, &node.data).unwrap();
    node.start();
    check_records(&node.client, &expected);
    node.archived("new").await;
    until("the removal of the file", async || node.data.join("RECOVERY").exists(), |exists| !exists).await;
    node.stop();
    let stored = begun_recovery(&open_store(&sample, "unstarted")).unwrap();
    assert_eq!((stored.keeps, stored.began_us), (Some(ExpectedWrites::All), left.began_us));
}

#[test]
fn the_stored_settings_of_e130c006_have_the_preferred_zones_and_the_time_of_the_move() {
    let sample = Scratch::new();
    unpack(&sample, "e130c006");
    let found = open_store(&sample, "node2").get(Keyspace::SYSTEM, settings::KEY).unwrap().unwrap();
    let stored: SettingsRecord = serde_json::from_slice(value::Value::decode(&found.envelope).unwrap().data).unwrap();
    assert_eq!(stored.moved_us, Some(1_798_916_517_763_176));
    let data = sample.join("restored").display().to_string();
    let summary = json(&["restore", "--to-latest", "--repository", &sample.bucket(), "--data", &data], &[0]);
    assert_eq!(summary["preferred_zones"], serde_json::json!(["a", "b"]), "{summary:#}");
}

/// The repository also has the record without its precision, for older releases.
#[test]
fn the_recovery_of_0d536d29_is_reported_once_and_with_its_precision() {
    let sample = Scratch::new();
    unpack(&sample, "0d536d29");
    let period = "--since 2027-01-05T13:58Z --until 2027-01-05T13:59Z";
    let command = format!("report {} {period} --repository {}", sample.join("report").display(), sample.bucket());
    let report = json(&at(&TestNode::new(&sample, 1, &[]).client, &command), &[0, 3]);
    let [recovery] = &report["recoveries"].as_array().unwrap()[..] else { panic!("{report:#}") };
    assert_eq!([&recovery["rpo"]["ms"], &recovery["rto"]["at_least_ms"], &recovery["rto"]["ms"]], [1064, 1243, 1344]);
}

#[test]
fn a_node_of_0d536d29_knows_when_its_scrub_has_ended() {
    let sample = Scratch::new();
    unpack(&sample, "0d536d29");
    let ended = open_store(&sample, "node2").scrub_stats().last_whole_at;
    assert!((1_799_157_496..=1_799_157_557).contains(&(ended.0 / 1_000_000)), "{ended:?}");
}

#[tokio::test]
async fn an_instant_restore_of_0d536d29_fetches_its_tables() {
    let sample = Scratch::new();
    let expected = unpack(&sample, "0d536d29");
    let mut node = TestNode::new(&sample, 1, &[OPEN, "--repository", &sample.bucket(), "--take-over"]);
    node.data = sample.join("unstarted");
    // The repository has moved with the sample.
    let list = node.data.join("tables/REMOTE");
    let moved = std::fs::read_to_string(&list).unwrap().replace("file:///var/lib/sample/bucket", &sample.bucket());
    std::fs::write(&list, moved).unwrap();
    let left = Recovery::left_in(&*Env::real().fs, &node.data).unwrap();
    assert_eq!(left.restored_base.unwrap().to_string(), "01MBK29FJKJM6ZH49S33GXMZZ2");
    node.start();
    check_records(&node.client, &expected);
    node.archived("new").await;
    until("the last table", async || list.exists(), |exists| !exists).await;
}

#[test]
fn a_db_of_a_release_opens_and_continues_its_repository() {
    WITH_DB.into_iter().for_each(continue_db);
}

fn continue_db(release: &str) {
    let sample = Scratch::new();
    let mut expected = unpack(&sample, release);
    let url = format!("file://{}", sample.join("db-bucket").display());
    let check_restore = |expected: &BTreeMap<_, _>| {
        let out = restored(&url, &["--to-latest"]);
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
        assert_same(expected, &read_jsonl(std::str::from_utf8(&out.stdout).unwrap()));
    };
    check_restore(&expected);
    let db = Db::open(sample.join("db")).unwrap();
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    assert_same(
        &expected,
        &db.iter().map(Result::unwrap).map(|entry| (text(entry.key()), text(entry.value()))).collect(),
    );
    let backups = Backups::start(&db, &url).unwrap();
    db.put("new", "1").unwrap();
    backups.flush(PATIENCE).unwrap();
    db.close().unwrap();
    expected.insert("new".to_owned(), "1".to_owned());
    check_restore(&expected);
}

#[test]
fn a_node_serves_a_db_of_a_release() {
    WITH_DB.into_iter().for_each(serve_db);
}

fn serve_db(release: &str) {
    let sample = Scratch::new();
    let expected = unpack(&sample, release);
    let mut node = TestNode::new(&sample, 1, &[OPEN]);
    node.data = sample.join("db");
    node.start();
    check_records(&node.client, &expected);
}
