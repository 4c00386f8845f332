//! Compiles the calls that `docs/guides/clients.md` names only in tables and sentences. Its examples are doctests.

use std::time::Duration;

use mainstay_client::{
    Ack, Builder, Client, Condition, Consistency, Error, ErrorClass, History, ReadOptions, Result, Scan, Side,
    Switching, Tls, Transaction, Write,
};

use crate::node::{Act, Fake};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_calls_for_transactions_and_locks_work() -> Result<()> {
    let node = Fake::start("primary", 1, Act::Serve);
    let client = Client::connect([&node.addr])?;
    let ttl = Duration::from_secs(600);
    let lease = client.lease(ttl).await?;
    let lock = client.try_lock("lock", ttl).await?.unwrap();
    assert!(lock.token() > 0 && lock.time_left() <= ttl);
    let function = async |tx: Transaction| {
        tx.get_many(["a"]).await?;
        futures::TryStreamExt::try_next(&mut tx.scan(Scan::all())).await?;
        tx.put_ttl("b", "2", ttl);
        tx.put_leased("c", "3", &lease);
        tx.delete_range("e", "f");
        tx.delete_prefix("g");
        tx.condition(lock.condition());
        tx.ack(Ack::Archived);
        tx.replicated();
        Ok::<_, Error>(tx.lsn())
    };
    let (read_at, written) = client.transaction_written(function).await?;
    assert!(read_at.is_some() && written.is_some());
    client.revoke_all().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_calls_for_reads_and_writes_work() -> Result<()> {
    let node = Fake::start("primary", 1, Act::Serve);
    let client = Client::connect([&node.addr])?;
    client.compare_endpoints().await?;
    client.increment("visits", 1).await?;
    let write = Write::new().condition(Condition::absent("a")).condition(Condition::version("b", 4));
    client.write(write.put("a", "1").replicated()).await?;
    assert!(client.confirm_writes().await?.is_empty() && client.take_writes_in_doubt().is_empty());

    client.settle_next_read();
    let options = ReadOptions { consistency: Consistency::MaxLag(Duration::from_secs(1)), at_lsn: 0 };
    assert!(client.get_with("a", options).await?.is_some());
    assert_eq!(client.get_stale("a").await?.entry, client.get_or_stale("a").await?.entry);
    client.cache("a").await?;
    assert_eq!(client.stats().nodes.len(), 1);
    assert_eq!(client.cluster_changed(Side::Fallback).await, Side::First);
    client.forget_cluster();
    Ok(())
}

#[expect(dead_code, reason = "the fake node has no TLS, no fallback and no history, so this only has to compile")]
async fn other_calls(builder: Builder) -> Result<(ErrorClass, &'static str, bool)> {
    let tls = Tls::from_files("ca.crt", "app.crt", "app.key").unwrap();
    let fallback_tls = Tls::new("ca").identity("certificate", "key");
    let builder = builder.tls(tls).token_without_tls().switching(Switching::default());
    let client = builder.fallback_tls(fallback_tls).fallback_token("secret").connect()?;
    let error = client.history_with(History::key("user/1")).await.unwrap_err();
    Ok((error.class(), error.kind().as_str(), error.current().is_some()))
}
