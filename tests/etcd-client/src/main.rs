//! Runs the usual operations of the crate `etcd-client` against a new node. The argument is the `mainstay` binary.

use std::process::Stdio;
use std::time::Duration;

use etcd_client::{
    Client, Compare, CompareOp, DeleteOptions, EventType, GetOptions, LeaseTimeToLiveOptions, LockOptions,
    ProclaimOptions, PutOptions, ResignOptions, Txn, TxnOp, WatchOptions,
};
use tokio::io::{AsyncBufReadExt, BufReader};

type Outcome = Result<(), Box<dyn std::error::Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let dir = tempfile::tempdir()?;
    let mut server = tokio::process::Command::new(std::env::args().nth(1).ok_or("name the mainstay binary")?);
    server.args(["server", "--data"]).arg(dir.path().join("data"));
    for port in ["--listen", "--peer-listen", "--http-listen", "--etcd-listen"] {
        server.args([port, "127.0.0.1:0"]);
    }
    let mut node = server.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let checks = async {
        let ready =
            BufReader::new(node.stdout.take().unwrap()).lines().next_line().await?.ok_or("the node did not start")?;
        let address = ready.split(' ').find_map(|word| word.strip_prefix("etcd=")).unwrap();
        let mut client = Client::connect([address], None).await?;
        keys(&mut client).await?;
        leases_and_watches(&mut client).await?;
        locks_and_elections(&mut client).await?;
        cluster(&mut client, address).await
    };
    tokio::time::timeout(Duration::from_secs(120), checks).await??;
    node.kill().await?;
    println!("etcd-client: ok");
    Ok(())
}

async fn keys(client: &mut Client) -> Outcome {
    let first = client.put("k/a", "1", None).await?.header().unwrap().revision();
    let update = Txn::new()
        .when([Compare::mod_revision("k/a", CompareOp::Equal, first)])
        .and_then([TxnOp::put("k/a", "2", None), TxnOp::put("k/b", "3", None)])
        .or_else([TxnOp::get("k/a", None)]);
    assert!(client.txn(update.clone()).await?.succeeded());
    assert!(!client.txn(update).await?.succeeded());
    let page = client.get("k/", Some(GetOptions::new().with_prefix().with_limit(1))).await?;
    let kv = &page.kvs()[0];
    assert_eq!(
        (page.count(), page.more(), kv.value_str()?, kv.version(), kv.create_revision()),
        (2, true, "2", 2, first)
    );
    let old = Some(GetOptions::new().with_revision(first));
    assert_eq!(client.get("k/a", old.clone()).await?.kvs()[0].value(), b"1");
    client.compact(kv.mod_revision(), None).await?;
    assert!(client.get("k/a", old).await.unwrap_err().to_string().contains("has been compacted"));
    let deleted = client.delete("k/", Some(DeleteOptions::new().with_prefix().with_prev_key())).await?;
    assert_eq!((deleted.deleted(), deleted.prev_kvs().len()), (2, 2));
    Ok(())
}

async fn leases_and_watches(client: &mut Client) -> Outcome {
    let lease = client.lease_grant(600, None).await?.id();
    let put = client.put("leased", "v", Some(PutOptions::new().with_lease(lease))).await?;
    let from = WatchOptions::new().with_start_revision(put.header().unwrap().revision()).with_prev_key();
    let mut watch = client.watch("leased", Some(from)).await?;
    let (mut keeper, mut answers) = client.lease_keep_alive(lease).await?;
    keeper.keep_alive().await?;
    assert_eq!(answers.message().await?.unwrap().ttl(), 600);
    let left = client.lease_time_to_live(lease, Some(LeaseTimeToLiveOptions::new().with_keys())).await?;
    assert_eq!(left.keys(), [b"leased"]);
    assert_eq!(client.leases().await?.leases()[0].id(), lease);
    client.lease_revoke(lease).await?;
    let mut seen = Vec::new();
    while seen.len() < 2 {
        let response = watch.message().await?.unwrap();
        seen.extend(response.events().iter().map(|e| (e.event_type(), e.prev_kv().map(|kv| kv.lease()))));
    }
    assert_eq!(seen, [(EventType::Put, None), (EventType::Delete, Some(lease))]);
    Ok(())
}

async fn locks_and_elections(client: &mut Client) -> Outcome {
    let lease = client.lease_grant(600, None).await?.id();
    let lock = client.lock("lock", Some(LockOptions::new().with_lease(lease))).await?;
    assert_eq!(client.get(lock.key(), None).await?.kvs()[0].lease(), lease);
    client.unlock(lock.key()).await?;
    assert_eq!(client.get(lock.key(), None).await?.count(), 0);
    let leader = client.campaign("election", "first", lease).await?.leader().unwrap().clone();
    client.proclaim("second", Some(ProclaimOptions::new().with_leader(leader.clone()))).await?;
    assert_eq!(client.leader("election").await?.kv().unwrap().value(), b"second");
    client.resign(Some(ResignOptions::new().with_leader(leader))).await?;
    assert!(client.leader("election").await.unwrap_err().to_string().contains("no leader"));
    Ok(())
}

async fn cluster(client: &mut Client, address: &str) -> Outcome {
    let list = client.member_list().await?;
    assert_eq!(list.members()[0].client_urls(), [format!("http://{address}")]);
    assert_eq!(client.status().await?.leader(), list.members()[0].id());
    client.defragment().await?;
    Ok(())
}
