//! What causes a transaction to run again, how often, and what ends it.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use futures::TryStreamExt;
use mainstay_client::{Ack, Client, Condition, Entry, Error, ErrorClass, Scan, Transaction, Write};
use mainstay_proto::v1;
use mainstay_proto::v1::kv_client::KvClient;
use parking_lot::Mutex;
use prost::Message;

use crate::security::plain_users::{ADMIN, client, with_users};
use crate::support::{Cluster, PATIENCE, Scratch, succeed, until};

fn started(scratch: &Scratch, nodes: u64, args: &[&str]) -> (Cluster, Client) {
    let mut cluster = Cluster::new(scratch, nodes, "quorum", args);
    cluster.start();
    let client = Client::builder().endpoints(cluster.endpoints()).timeout(2 * PATIENCE).connect().unwrap();
    (cluster, client)
}

fn number(entry: Option<Entry>) -> i64 {
    entry.map_or(0, |entry| String::from_utf8(entry.value).unwrap().parse().unwrap())
}

/// Moves 1 between two keys in a transaction. The future borrows its arguments, and can still be spawned.
async fn transfer(client: &Client, from: &str, to: &str, runs: &AtomicU32) -> Result<(), Error> {
    let function = async |tx: Transaction| {
        runs.fetch_add(1, Relaxed);
        let (source, target) = tokio::try_join!(tx.get(from), tx.get(to))?;
        tx.put(from, (number(source) - 1).to_string());
        tx.put(to, (number(target) + 1).to_string());
        Ok(())
    };
    client.transaction(function).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fifty_transfers_between_two_keys_cause_at_most_250_conflicts() {
    static RUNS: AtomicU32 = AtomicU32::new(0);
    let scratch = Scratch::new();
    let (cluster, client) = started(&scratch, 3, &[]);
    cluster.settled().await;
    client.put("a", "100").await.unwrap();
    let spawn = |client: Client| tokio::spawn(async move { transfer(&client, "a", "b", &RUNS).await.unwrap() });
    futures::future::try_join_all((0..50).map(|_| spawn(client.clone()))).await.unwrap();
    assert_eq!([number(client.get("a").await.unwrap()), number(client.get("b").await.unwrap())], [50, 50]);
    let conflicts = RUNS.load(Relaxed) - 50;
    println!("{conflicts} conflicts");
    assert!((1..=250).contains(&conflicts));
}

/// Returns how often a transaction runs that takes one entry of a scan, if `other` is written during its first run.
async fn runs_with(client: &Client, scan: Scan, other: Write) -> u32 {
    client.write(Write::new().delete_prefix("").put("job/3", "").put("job/5", "").put("job/7", "")).await.unwrap();
    let runs = AtomicU32::new(0);
    let function = async |tx: Transaction| {
        tx.scan(scan.clone()).try_next().await?;
        if runs.fetch_add(1, Relaxed) == 0 {
            client.write(other.clone()).await?;
        }
        tx.put("result", "");
        Ok::<_, Error>(())
    };
    client.transaction(function).await.unwrap();
    runs.into_inner()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_part_of_a_range_that_was_taken_can_conflict() {
    let scratch = Scratch::new();
    let (_cluster, client) = started(&scratch, 1, &[]);
    let first = Scan::prefix("job/");
    let last = Scan::prefix("job/").reverse();
    for (scan, key, runs) in [
        (&first, "job/2", 2),
        (&first, "job/3", 2),
        (&first, "job/3\0", 1),
        (&first, "job/5", 1),
        (&last, "job/6", 1),
        (&last, "job/8", 2),
        (&last, "job0", 1),
        (&Scan::prefix("none/"), "none/1", 2),
    ] {
        assert_eq!(runs_with(&client, scan.clone(), Write::new().put(key, "")).await, runs, "{scan:?} and {key:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_writes_nothing_if_it_only_reads_fails_or_times_out() {
    let scratch = Scratch::new();
    let (cluster, client) = started(&scratch, 1, &[]);
    let lsn = client.put("k", "1").await.unwrap().lsn;
    let read = client.transaction_written(async |tx| tx.contains_key("k").await).await.unwrap();
    assert_eq!(read, (true, None));
    let failed = client.transaction(async |tx| {
        tx.delete("k");
        Err::<(), _>(anyhow::anyhow!("no"))
    });
    assert_eq!(failed.await.unwrap_err().to_string(), "no");
    let unmet = client.transaction(async |tx| {
        tx.put("k", (number(tx.get("k").await?) + 1).to_string());
        tx.condition(Condition::exists("lock"));
        Ok::<_, Error>(())
    });
    assert_eq!(unmet.await.unwrap_err().current().unwrap().condition, 0);
    assert_eq!(client.lsn_at(0).await.unwrap(), lsn);

    let hasty = Client::builder().endpoints(cluster.endpoints()).timeout(Duration::from_secs(1)).connect().unwrap();
    let disturbed = async |tx: Transaction| {
        tx.get("k").await?;
        client.increment("k", 1).await?;
        tx.put("result", "");
        Ok::<_, Error>(())
    };
    // On a busy machine, the last commit can get no answer in time.
    let is_known = |e: &Error| e.class() != ErrorClass::Indeterminate;
    let e = until("a known outcome", async || hasty.transaction(disturbed).await.unwrap_err(), is_known).await;
    assert_eq!((e.class(), e.code()), (ErrorClass::NotExecuted, "TIMEOUT"), "{e}");
    assert_eq!(client.get("result").await.unwrap(), None);

    let scanning = async |tx: Transaction| {
        tx.scan(Scan::prefix("k")).try_collect::<Vec<_>>().await?;
        client.increment("k", 1).await?;
        tx.put("other result", "");
        Ok::<_, Error>(())
    };
    // On a busy machine, the time can be over before the first conflict.
    let had_conflict = |e: &String| e.contains("had a conflict");
    let by_key =
        until("a conflict", async || hasty.transaction(disturbed).await.unwrap_err().to_string(), had_conflict).await;
    let by_range =
        until("a conflict", async || hasty.transaction(scanning).await.unwrap_err().to_string(), had_conflict).await;
    assert!(by_key.ends_with(r#"the key "k" has changed"#), "{by_key}");
    assert!(by_range.ends_with(r#"the range from "k" to "l" has changed"#), "{by_range}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_has_the_options_of_a_write_and_a_scan_sees_large_values_in_pages() {
    let scratch = Scratch::new();
    let (_cluster, client) = started(&scratch, 1, &["--repository", &scratch.bucket()]);
    let lock = client.lock("lock", PATIENCE).await.unwrap();
    let lease = client.lease(PATIENCE).await.unwrap();
    let large = (0..20).fold(Write::new(), |write, n| write.put(format!("large/{n:02}"), vec![7; 300_000]));
    client.write(large).await.unwrap();
    let function = async |tx: Transaction| {
        let mut entries = tx.scan(Scan::prefix("large/").reverse());
        while let Some(entry) = entries.try_next().await? {
            tx.delete(entry.key);
        }
        tx.put_ttl("session", "", PATIENCE * 10);
        tx.put_leased("worker", "", &lease);
        tx.condition(lock.condition());
        tx.ack(Ack::Archived);
        Ok::<_, Error>(())
    };
    assert_eq!(client.transaction_written(function).await.unwrap().1.unwrap().level, "archived");
    client.revoke_all().await.unwrap();
    let left: Vec<_> = client.scan(Scan::all()).await.unwrap().try_collect().await.unwrap();
    assert!(matches!(&left[..], [session] if session.key == b"session" && session.expiry_us > 0), "{left:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_function_runs_again_if_its_history_is_gone_whatever_it_returns() {
    let scratch = Scratch::new();
    let (_cluster, client) = started(&scratch, 1, &[]);
    let runs = AtomicU32::new(0);
    let function = async |tx: Transaction| {
        let n = number(tx.get("n").await?);
        if runs.fetch_add(1, Relaxed) == 0 {
            client.increment("n", 1).await?;
            client.drop_history().await?;
            let gone = until("the history to be gone", || tx.get("n"), Result::is_err).await;
            assert_eq!(gone.unwrap_err().code(), "HISTORY_GONE");
        }
        Ok::<_, Error>(n)
    };
    assert_eq!((client.transaction(function).await.unwrap(), runs.into_inner()), (1, 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_the_largest_values_is_within_the_limits_of_a_commit_and_two_are_not() {
    let scratch = Scratch::new();
    let (mut cluster, client) = started(&scratch, 1, &[]);
    for key in ["j1", "j2", "j3"] {
        client.put(key, vec![7; mainstay_engine::limits::VALUE_BYTES_MAX]).await.unwrap();
    }
    // In the memtable, and then in a table.
    for _ in 0..2 {
        let all = Scan::prefix("j").keys_only();
        for (scan, is_within) in [
            (all.clone().limit(1), true),
            (all.clone().reverse().limit(1), true),
            (Scan::range("j2", "j3").keys_only(), true),
            (all.limit(2), false),
        ] {
            let function = async |tx: Transaction| {
                tx.put("result", "");
                tx.scan(scan.clone()).try_collect::<Vec<_>>().await
            };
            let error = client.transaction(function).await.err();
            assert_eq!(error.as_ref().map(Error::code), (!is_within).then_some("LIMIT"), "{scan:?}: {error:?}");
        }
        cluster.node(1).restart_with_merged_tables(64 << 20);
    }
}

/// Sends a write that depends on a range. Returns the code of its error.
async fn refusal(
    node: &str,
    token: Option<&str>,
    (start, end): (&'static str, &'static str),
    lsn: u64,
    keys: u64,
) -> String {
    let range = Some(v1::ScannedRange { end: end.into(), lsn, keys });
    let delete = v1::operation::Op::Delete(v1::Delete { key: "app/none".into() });
    let mut request = tonic::Request::new(v1::WriteRequest {
        conditions: vec![v1::Condition { key: start.into(), expect: None, range }],
        operations: vec![v1::Operation { op: Some(delete) }],
        ..Default::default()
    });
    if let Some(token) = token {
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    }
    let channel = tonic::transport::Endpoint::from_shared(format!("http://{node}")).unwrap().connect_lazy();
    let done = KvClient::new(channel).write(request).await;
    done.map_or_else(|status| v1::ErrorDetail::decode(status.details()).unwrap().code, |_| String::new())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_needs_the_right_for_the_whole_range() {
    let scratch = Scratch::new();
    let cluster = with_users(&scratch, 1);
    let admin = client(&cluster, ADMIN);
    admin.create_user("app", "read-write", &[b"app/".to_vec()], false).await.unwrap();
    let token = admin.create_token("app").await.unwrap().token;
    let lsn = admin.put("secret", "").await.unwrap().lsn;
    for (range, code) in
        [(("app/", "app0"), ""), (("app/", "t"), "PERMISSION_DENIED"), (("app/", ""), "PERMISSION_DENIED")]
    {
        assert_eq!(refusal(&cluster.nodes[0].client, Some(&token), range, lsn, 0).await, code, "{range:?}");
    }
    let function = async |tx: Transaction| {
        tx.put("app/1", "");
        tx.scan(Scan::prefix("app/").reverse()).try_collect::<Vec<_>>().await
    };
    assert_eq!(client(&cluster, &token).transaction(function).await.unwrap().len(), 1);
}

/// The restored range has as many keys as the first run has read, and none of them is newer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_starts_again_after_a_restore() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let (mut cluster, client) = started(&scratch, 1, &["--repository", &bucket]);
    cluster.whole().await;
    let good = client.put("job/1", "").await.unwrap().lsn.to_string();
    let undone = client.write(Write::new().delete("job/1").put("job/2", "").ack(Ack::Archived)).await.unwrap().lsn;
    let address = cluster.nodes[0].client.clone();
    let node = Mutex::new(Some(&mut cluster.nodes[0]));
    let function = async |tx: Transaction| {
        let jobs: Vec<_> = tx.scan(Scan::prefix("job/")).try_collect().await?;
        if let Some(node) = node.lock().take() {
            node.kill();
            node.data = scratch.join("restored");
            succeed(&["restore", "--repository", &bucket, "--to-lsn", &good, "--data", node.data.to_str().unwrap()]);
            node.start();
        }
        // A commit that is sent into the broken connection would have an unknown outcome.
        client.get("any").await?;
        tx.put("taken", jobs[0].key.clone());
        Ok::<_, Error>(())
    };
    client.transaction(function).await.unwrap();
    assert_eq!(client.get("taken").await.unwrap().unwrap().value, b"job/1");
    assert_eq!(refusal(&address, None, ("job/", "job0"), undone, 1).await, "CONDITION_FAILED");
}
