//! Runs `mainstay inspect` on real files. It must print their contents, find damage, and change
//! nothing.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::value::Value as Plain;
use mainstay_engine::{ClusterId, Env, KeyRange, Options, TimelineId};
use serde_json::Value;

fn inspect(args: &[&str]) -> Output {
    let mut c = Command::new(env!("CARGO_BIN_EXE_mainstay"));
    c.arg("inspect").args(args).stdin(Stdio::null()).output().unwrap()
}

fn text(o: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&o.stdout), String::from_utf8_lossy(&o.stderr))
}

/// Asserts the exit code, and that the output contains these texts.
fn says(args: &[&str], code: i32, all: &[&str]) -> String {
    let o = inspect(args);
    let out = text(&o);
    assert_eq!(o.status.code(), Some(code), "{args:?}: {out}");
    for s in all {
        assert!(out.contains(s), "{args:?} does not say {s:?}: {out}");
    }
    assert!(!out.contains("panicked") && !out.contains('\x1b'), "{args:?}: {out}");
    out
}

fn json(args: &[&str]) -> Vec<Value> {
    let o = inspect(&[args, &["-o", "json"]].concat());
    let lines = String::from_utf8(o.stdout).unwrap();
    let all: Vec<Value> = lines.lines().map(|l| serde_json::from_str(l).unwrap()).collect();
    assert!(!all.is_empty() && all.iter().all(|v| v["schema"] == 1), "{args:?}: {lines}");
    all
}

struct TestStore {
    _dir: tempfile::TempDir,
    data: PathBuf,
    checkpoint: PathBuf,
    store: Store,
}

/// Creates an open store with 41 records (the last one not flushed), a removed record, and a checkpoint.
fn test_store() -> TestStore {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let checkpoint = dir.path().join("checkpoint");
    let identity = Identity { cluster: ClusterId(7), timeline: TimelineId(9) };
    let options = Options { segment_bytes: 64 << 10, ..Options::default() };
    let store = Store::create(Env::real(), &data, &options, identity).unwrap();
    let put = |key: String| {
        let mut batch = Batch::new();
        batch.put(key.as_bytes(), b"some value").unwrap();
        store.write(&batch, &[], Durability::Synced).unwrap();
    };
    (0..39).for_each(|n| put(format!("user/{n:02}")));
    let mut batch = Batch::new();
    // It covers no key, so the flush writes no history table.
    batch.delete_range(b"user/40", b"user/50").unwrap();
    store.write(&batch, &[], Durability::Synced).unwrap();
    store.checkpoint(&checkpoint).unwrap();
    put("late".into());
    let committed = store.committed().get();
    let mut batch = Batch::new();
    batch.delete(b"never committed").unwrap();
    store.append(store.log().last().epoch, &batch, &[]).unwrap();
    store.truncate_above(committed).unwrap();
    TestStore { _dir: dir, data, checkpoint, store }
}

impl TestStore {
    fn data(&self) -> &str {
        self.data.to_str().unwrap()
    }

    fn only(&self, folder: &str, ending: &str) -> PathBuf {
        let all = std::fs::read_dir(self.data.join(folder)).unwrap().map(|e| e.unwrap().path());
        all.filter(|p| p.extension().is_some_and(|e| e == ending)).min().unwrap()
    }
}

fn flip(path: &Path, offset: u64) {
    let file = std::fs::OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 4], offset).unwrap();
}

fn file_states(dir: &Path) -> Vec<(PathBuf, Vec<u8>, std::time::SystemTime)> {
    let mut out = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            out.extend(file_states(&path));
        } else {
            let changed = std::fs::metadata(&path).unwrap().modified().unwrap();
            out.push((path.clone(), std::fs::read(&path).unwrap(), changed));
        }
    }
    out.sort();
    out
}

#[test]
fn log_table_and_manifest_are_printed_beside_an_open_store_and_nothing_changes() {
    let test_store = test_store();
    let before = file_states(&test_store.data);
    let data = test_store.data();
    says(&["log", data], 0, &["0000000000000001.log", "FIRST LSN", "CUT TAIL"]);
    let records =
        says(&["log", data, "--from", "39", "--to", "41"], 0, &["LSN 40", "delete range  user  user/40 to user/50"]);
    assert!(!records.contains("LSN 38 ") && records.contains("put  user  late  10 B"), "{records}");
    let lines = json(&["log", data, "--records"]);
    assert_eq!(lines.len(), 41);
    assert_eq!(
        (&lines[0]["lsn"], &lines[0]["kind"], &lines[0]["ops"][0]["key"]),
        (&1.into(), &"batch".into(), &"user/00".into())
    );
    assert_eq!(lines[40]["durable_lsn"], 40);
    let cut = test_store.only("diverged", "records");
    says(&["log", cut.to_str().unwrap(), "--records"], 0, &["LSN 42", "delete  user  never committed"]);

    says(&["manifest", data], 0, &["flushed: epoch", "LSN 40", "LEVEL", "cluster 00000000000000000000000000000007"]);
    says(&["manifest", data, "--edits"], 0, &["edit at offset 24", "    add "]);
    assert_eq!(json(&["manifest", data])[0]["flushed"]["lsn"], 40);

    says(&["table", data], 0, &["user:user/00", "user:user/38"]);
    let table = test_store.only("tables", "table");
    let table = table.to_str().unwrap();
    says(&["table", table], 0, &["entries: 39", "range delete: user:user/40 to user:user/50 below LSN 40", "footer"]);
    says(&["table", table, "--blocks"], 0, &["block 0  offset 0", "39 entries"]);
    let some = says(
        &["table", table, "--entries", "--start", "user/05", "--end", "user/07"],
        0,
        &["user/05\t6\tput\tsome value"],
    );
    assert_eq!(some.lines().count(), 2, "{some}");
    assert_eq!(json(&["table", table, "--entries", "--limit", "3"])[2]["lsn"], 3);

    for part in ["log", "table", "manifest"] {
        says(&[part, data, "--verify"], 0, &["ok: no damage found"]);
        assert_eq!(json(&[part, data, "--verify"])[0]["ok"], true);
    }
    let checkpoint = test_store.checkpoint.to_str().unwrap();
    says(&["table", checkpoint, "--verify"], 0, &[": 1 table,"]);
    says(&["manifest", checkpoint, "--verify"], 0, &["1 table listed"]);
    assert!(file_states(&test_store.data) == before, "looking changed something");
    assert_eq!(test_store.store.committed().get().0, 41);
}

/// The edits in JSON add up to the state that is printed without `--edits`.
#[test]
fn the_edits_of_a_manifest_are_whole_in_json() {
    let test_store = test_store();
    test_store.store.tree().flush_all().unwrap();
    test_store.store.tree().compact_all().unwrap();
    let data = test_store.data();
    let edits = json(&["manifest", data, "--edits"]);
    let state = &json(&["manifest", data])[0];
    let mut tables = Vec::new();
    let mut at = 24;
    let mut flushed = Vec::new();
    let mut removed = 0;
    for edit in &edits {
        assert_eq!(edit["offset"], at, "{edit}");
        at += edit["bytes"].as_u64().unwrap();
        for id in edit["removed"].as_array().unwrap() {
            let here = tables.iter().position(|t: &Value| t["id"] == *id);
            tables.remove(here.unwrap_or_else(|| panic!("{id} is not there: {edit}")));
            removed += 1;
        }
        for table in edit["added"].as_array().unwrap() {
            assert!(table["bytes"].as_u64() > Some(0) && table["entries"].is_u64());
            assert_eq!(table["blake3"].as_str().map(str::len), Some(64), "{table}");
            tables.push(table.clone());
        }
        flushed.extend(edit["flushed"]["lsn"].as_u64());
        assert!(edit["epochs"].is_array() && edit["timeline"].is_null(), "{edit}");
    }
    assert_eq!((edits.len() as u64, at), (state["edits"].as_u64().unwrap(), state["bytes"].as_u64().unwrap()));
    assert_eq!((&Value::from(tables), &flushed[..]), (&state["tables"], &[0, 40, 41][..]), "{edits:?}");
    assert!(removed > 0, "no merge: {edits:?}");
    assert_eq!(edits.last().unwrap()["flushed"], Value::Null);
}

/// The blocks in JSON have no gap, and add up to the table's properties.
#[test]
fn the_blocks_of_a_table_are_whole_in_json() {
    let test_store = test_store();
    let mut batch = Batch::new();
    for n in 0..400 {
        batch.put(format!("v/{n:03}").as_bytes(), format!("{n}").repeat(20).as_bytes()).unwrap();
    }
    test_store.store.write(&batch, &[], Durability::Synced).unwrap();
    test_store.store.tree().flush_all().unwrap();
    test_store.store.tree().compact_all().unwrap();
    let listed = &json(&["table", test_store.data()])[0]["tables"];
    let present = listed.as_array().unwrap().iter().find(|t| t["max_key"] == "user:v/399").unwrap();
    let table = test_store.data.join("tables").join(format!("{}.table", present["id"].as_str().unwrap()));
    let table = table.to_str().unwrap();
    let blocks = json(&["table", table, "--blocks"]);
    let all = &json(&["table", table])[0];
    assert!(blocks.len() > 3, "{blocks:?}");
    let mut at = 0;
    let mut raw = 0;
    let mut entries = 0;
    let mut up_to = String::new();
    for (n, block) in blocks.iter().enumerate() {
        assert_eq!((&block["number"], &block["offset"]), (&n.into(), &at.into()));
        let count = |field: &str| block[field].as_u64().unwrap();
        at += count("bytes");
        raw += count("raw_bytes");
        entries += count("entries");
        assert!(block["codec"] == "lz4" || block["codec"] == "raw", "{block}");
        let separator = block["separator"].as_str().unwrap();
        assert!(separator.starts_with("user:") && separator > up_to.as_str(), "{separator} after {up_to}");
        up_to = separator.to_owned();
    }
    assert_eq!((&all["sections"][0]["name"], &all["sections"][0]["bytes"]), (&"data".into(), &at.into()));
    assert_eq!((&all["entries"], &all["data_blocks"]), (&entries.into(), &blocks.len().into()));
    assert_eq!(all["raw_bytes"], raw);
    // A damaged block is reported on stderr, and the other blocks are still printed.
    flip(Path::new(table), blocks[1]["offset"].as_u64().unwrap() + 20);
    let o = inspect(&["table", table, "--blocks", "-o", "json"]);
    assert_eq!((o.status.code(), String::from_utf8(o.stdout).unwrap().lines().count()), (Some(1), blocks.len() - 1));
    assert!(String::from_utf8_lossy(&o.stderr).contains("1 block is damaged"));
}

#[test]
fn entries_of_one_keyspace_are_listed_alone() {
    let test_store = test_store();
    let mut batch = Batch::new();
    for (space, key) in [(0, "own"), (0, "user/00"), (1, "user/00"), (9, "other")] {
        batch.put_with(Keyspace(space), key.as_bytes(), &Plain::plain(b"of each")).unwrap();
    }
    batch.delete_in(Keyspace::SYSTEM, b"gone").unwrap();
    batch.delete_range_in(Keyspace::SYSTEM, KeyRange::between(b"a", b"b")).unwrap();
    let lsn = test_store.store.write(&batch, &[], Durability::Synced).unwrap().position.lsn.0;
    says(
        &["log", test_store.data(), "--from", "42"],
        0,
        &["put  9  other", "delete  system  gone", "delete range  system  a to b"],
    );
    test_store.store.tree().flush_all().unwrap();
    let listed = &json(&["table", test_store.data()])[0]["tables"];
    // System keys have a table of their own.
    let [system_table, table] = ["system:user/00", "9:other"].map(|max_key| {
        let listed =
            listed.as_array().unwrap().iter().find(|t| t["max_lsn"] == lsn && t["max_key"] == max_key).unwrap();
        test_store.data.join("tables").join(format!("{}.table", listed["id"].as_str().unwrap()))
    });
    let system_table = system_table.to_str().unwrap();
    let table = table.to_str().unwrap();
    says(&["table", table], 0, &["range delete: system:a to system:b below LSN"]);
    let entries = |table: &str, more: &[&str]| -> Vec<(String, String)> {
        let o = inspect(&[&["table", table, "--entries", "-o", "json"], more].concat());
        assert_eq!(o.status.code(), Some(0), "{more:?}: {}", text(&o));
        let lines = String::from_utf8(o.stdout).unwrap();
        let lines = lines.lines().map(|l| serde_json::from_str::<Value>(l).unwrap());
        lines.map(|l| (l["keyspace"].as_str().unwrap().to_owned(), l["key"].as_str().unwrap().to_owned())).collect()
    };
    let line = |space: &str, key: &str| (space.to_owned(), key.to_owned());
    // The delete hides no older value, so the flush drops it.
    let system = [line("system", "own"), line("system", "user/00")];
    let users = [line("user", "late"), line("user", "user/00")];
    let other = [line("9", "other")];
    assert_eq!(entries(table, &[]), [&users[..], &other].concat());
    assert_eq!(entries(table, &["--keyspace", "0"]), []);
    assert_eq!(entries(system_table, &["--keyspace", "0"]), system);
    assert_eq!(entries(table, &["--keyspace", "1"]), users);
    assert_eq!(entries(table, &["--keyspace", "9"]), other);
    assert_eq!(entries(table, &["--keyspace", "7"]), []);
    assert_eq!(entries(system_table, &["--keyspace", "0", "--start", "own", "--end", "user"]), system[..1]);
    assert_eq!(entries(table, &["--start", "m"]), users[1..], "with a bound and no keyspace: the users'");
    says(&["table", system_table, "--entries", "--keyspace", "0"], 0, &["system\town\t42\tput\tof each"]);
    says(&["table", table, "--keyspace", "0"], 2, &["--entries"]);
    says(&["table", table, "--entries", "--keyspace", "256"], 2, &["--keyspace"]);
}

#[test]
fn damage_is_reported_with_file_and_offset() {
    let test_store = test_store();
    test_store.store.close().unwrap();
    let segment = test_store.only("log", "log");
    let table = test_store.only("tables", "table");
    let manifest = test_store.only("manifest", "manifest");
    let cut = test_store.only("diverged", "records");
    for (part, path, offset, place) in [
        ("log", &segment, 4096 + 60, "offset 4096 (LSN 1)"),
        ("table", &table, 60, "offset 0"),
        ("manifest", &manifest, 30, "offset 24"),
        ("log", &cut, 90, "offset 0 (LSN 42)"),
        ("manifest", &test_store.data.join("IDENTITY"), 20, "offset 0"),
        ("log", &test_store.data.join("EVIDENCE"), 20, "offset 0"),
    ] {
        flip(path, offset);
        let name = path.to_str().unwrap();
        says(
            &[part, test_store.data(), "--verify"],
            4,
            &[&format!("damage: {name} at {place}"), "damaged: in 1 place"],
        );
        let verdict = &json(&[part, test_store.data(), "--verify"])[0];
        assert_eq!((&verdict["ok"], &verdict["damage"][0]["file"]), (&false.into(), &name.into()));
        flip(path, offset);
        says(&[part, test_store.data(), "--verify"], 0, &["ok:"]);
    }
    flip(&segment, 4096 + 60);
    // Without the other files, later records show that the first one was durable.
    says(&["log", segment.to_str().unwrap(), "--verify"], 4, &["was durable"]);
    says(&["log", test_store.data(), "--records"], 1, &["corruption in", "0000000000000001.log at offset 4096"]);
    std::fs::remove_file(&table).unwrap();
    says(&["table", test_store.data(), "--verify"], 4, &["the table file is missing"]);
    says(&["manifest", test_store.data(), "--verify"], 4, &["the table file is missing"]);
}

#[test]
fn a_torn_tail_is_not_reported_as_damage() {
    let test_store = test_store();
    let segment = test_store.only("log", "log");
    let mut end = 0;
    for line in json(&["log", test_store.data(), "--records"]) {
        end = line["offset"].as_u64().unwrap();
    }
    // Nothing shows yet that the newest record is durable.
    flip(&segment, end + 60);
    let note = format!("torn tail, or a write in progress: {} at offset {end} (LSN 41)", segment.display());
    says(&["log", test_store.data(), "--verify"], 0, &[&note, "ok:"]);
    flip(&segment, end + 60);
    test_store.store.close().unwrap();
    flip(&segment, end + 60);
    says(&["log", test_store.data(), "--verify"], 4, &[&format!("offset {end} (LSN 41)"), "was durable"]);
}

#[test]
fn missing_files_and_invalid_arguments_have_their_exit_codes() {
    let test_store = test_store();
    let empty = tempfile::tempdir().unwrap();
    for part in ["log", "table", "manifest"] {
        says(&[part, "/nonexistent/data"], 5, &["does not exist", "next:"]);
        says(&[part, empty.path().to_str().unwrap()], 5, &["has no folder"]);
    }
    says(&["log", test_store.checkpoint.to_str().unwrap()], 5, &["has no folder `log`"]);
    says(&["log", test_store.data(), "--from", "9", "--to", "3"], 2, &["--from 9 is greater than --to 3"]);
    says(&["log", test_store.data(), "--verify", "--records"], 2, &["cannot be used with"]);
    says(&["table", test_store.data(), "--entries"], 2, &["file of a single table"]);
    let segment = test_store.only("log", "log");
    says(&["table", segment.to_str().unwrap()], 1, &["not a table file"]);
}
