//! The options, enums, streams and locks of the client library.

use std::time::{Duration, SystemTime};

use futures::{StreamExt, TryStreamExt};
use mainstay_client::{Client, Condition, ErrorKind, History, Level, Mode, Part, Role, Scan, UserRole, Watch, Write};
use mainstay_node::codes::Code;

use crate::support::{Cluster, PATIENCE, Scratch, TestNode};

const TTL: Duration = Duration::from_secs(60);

fn start(scratch: &Scratch) -> (TestNode, Client) {
    let mut node = TestNode::new(scratch, 1, &[]);
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    (node, client)
}

#[test]
fn every_code_of_the_server_has_a_kind() {
    for code in Code::ALL {
        assert_eq!(ErrorKind::from(code.as_str()).as_str(), code.as_str());
    }
    assert_eq!((Mode::from("semi-sync:2"), UserRole::from("newer")), (Mode::SemiSync(2), UserRole::Unknown));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scans_and_watches_are_streams_and_no_zero_means_none() {
    let scratch = Scratch::new();
    let (node, client) = start(&scratch);
    let first = client.write(Write::new().put("a/1", "1").put_ttl("a/2", "2", TTL).put("a0", "3")).await.unwrap();
    assert_eq!(first.level(), Level::Committed);
    let mut scan = client.scan(Scan::prefix("a/")).await.unwrap();
    let scanned = scan.position().await.unwrap();
    let expiries: Vec<_> = scan.map_ok(|entry| entry.expires_at()).try_collect().await.unwrap();
    assert!(matches!(expiries[..], [None, Some(at)] if at > first.commit_time() && at <= first.commit_time() + TTL));
    let last = client.delete_prefix("a/").await.unwrap();
    assert_eq!(client.scan(Scan::all()).await.unwrap().count().await, 1);

    let watch = async |watch| client.watch_with(watch).await.unwrap().try_collect::<Vec<_>>().await.unwrap();
    let all = watch(Watch::prefix("a/").after(0).until(last.lsn)).await;
    assert_eq!(all.iter().map(|c| c.commit_time()).collect::<Vec<_>>(), [first.commit_time(), last.commit_time()]);
    assert_eq!(all[0].operations.iter().map(|o| o.ttl().map(|t| t > TTL / 2)).collect::<Vec<_>>(), [None, Some(true)]);
    assert_eq!(watch(Watch::all().after(scanned).until(last.lsn)).await, all[1..]);
    assert_eq!(watch(Watch::all().until(0)).await, []);

    let history = async |history| client.history_with(history).await.unwrap();
    assert_eq!(history(History::prefix("a/")).await.changes.len(), 4);
    assert_eq!(history(History::prefix("a/").group_deletes()).await.changes.len(), 3);
    let since = history(History::key("a/1").since(last.commit_time())).await.changes;
    assert_eq!(since.iter().map(|c| c.commit_time()).collect::<Vec<_>>(), [Some(last.commit_time())]);
    assert!(matches!(history(History::key("a/1").limit(0)).await, h if h.changes.is_empty() && h.more));
    assert_eq!(client.lsn_at_time(first.commit_time()).await.unwrap(), Some(first.lsn));
    assert_eq!(client.lsn_at_time(SystemTime::UNIX_EPOCH).await.unwrap(), None);

    let refused = client.write(Write::new().delete("a0").condition(Condition::absent("a0"))).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConditionFailed);
    let status = client.status(&node.client).await.unwrap();
    assert_eq!((status.role(), status.mode(), status.members[0].part()), (Role::Primary, Mode::Quorum, Part::Voter));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_has_one_holder_and_fences_the_one_before() {
    let scratch = Scratch::new();
    let (_node, client) = start(&scratch);
    let first = client.lock("lock", TTL).await.unwrap();
    assert!(client.try_lock("lock", TTL).await.unwrap().is_none());
    // A waiter that gives up leaves nothing behind.
    assert!(tokio::time::timeout(Duration::from_millis(200), client.lock("lock", TTL)).await.is_err());
    let (token, fence) = (first.token(), first.condition());
    client.write(Write::new().put("a", "1").condition(fence.clone())).await.unwrap();
    drop(first);
    let second = tokio::time::timeout(TTL / 2, client.lock("lock", TTL)).await.unwrap().unwrap();
    assert!(second.token() > token);
    let late = client.write(Write::new().put("a", "2").condition(fence)).await.unwrap_err();
    assert_eq!(late.kind(), ErrorKind::ConditionFailed);
    second.unlock().await.unwrap();
    assert!(client.try_lock("lock", TTL).await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_take_a_lock_in_turn_through_a_failover() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let (lead, client) = (cluster.settled().await.node_id, cluster.client());
    let held = client.lock("lock", TTL).await.unwrap();
    let append = async |client: Client| {
        let lock = client.lock("lock", TTL).await.unwrap();
        let before = client.get("tokens").await.unwrap().map_or_else(Vec::new, |entry| entry.value);
        client.put("tokens", [before, lock.token().to_be_bytes().to_vec()].concat()).await.unwrap();
    };
    let waiters: Vec<_> = (0..6).map(|_| tokio::spawn(append(client.clone()))).collect();
    cluster.settled().await;
    cluster.node(lead).kill();
    assert_eq!(client.get("tokens").await.unwrap(), None);
    held.unlock().await.unwrap();
    tokio::time::timeout(PATIENCE, futures::future::try_join_all(waiters)).await.unwrap().unwrap();
    let tokens = client.get("tokens").await.unwrap().unwrap().value;
    assert!(tokens.len() == 6 * 8 && tokens.chunks(8).is_sorted(), "{tokens:?}");
}
