//! The options, enums and streams of the client library.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use mainstay_client::{Client, Condition, ErrorKind, History, Level, Mode, Part, Role, Scan, UserRole, Watch, Write};
use mainstay_node::codes::Code;

use crate::support::{Scratch, TestNode};

const TTL: Duration = Duration::from_secs(60);

pub(super) fn start(scratch: &Scratch) -> (TestNode, Client) {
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
    assert_eq!(client.lsn_at(first.commit_ts_us).await.unwrap(), first.lsn);
    assert_eq!(client.lsn_at(1).await.unwrap(), 0);

    let refused = client.write(Write::new().delete("a0").condition(Condition::absent("a0"))).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConditionFailed);
    let status = client.status(&node.client).await.unwrap();
    assert_eq!((status.role(), status.mode(), status.members[0].part()), (Role::Primary, Mode::Quorum, Part::Voter));
}
