//! A link finds the other cluster, and stays up as long as data arrives.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::{Region, data, link, settle};
use crate::support::until;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_finds_a_primary_that_was_added_later() {
    let (mut eu, mut us) = (Region::single("eu").await, Region::single("us").await);
    // The links use the addresses of the members.
    (eu.proxies, us.proxies) = (Vec::new(), Vec::new());
    link(&eu, &us).await;
    eu.cluster.newcomer(&eu.scratch, 2, "voter").start();
    until("the new address", || us.list(), |list| list.links[0].addresses.len() == 2).await;

    // This time, only the other members can say where the primary is.
    us.node().stop();
    eu.cluster.newcomer(&eu.scratch, 3, "voter").start();
    until("the switchover", || eu.client.switch_over(3), Result::is_ok).await.unwrap();
    eu.client.put("after", "1").await.unwrap();
    us.cluster.start();
    us.has(&data(&[("after", "1")])).await;
}

/// Returns an address at which the answers of a node arrive with at most 200 kB a second.
async fn slow_line(node: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let (mut requests, mut near) = near.into_split();
            let (mut answers, mut far) = TcpStream::connect(&node).await.unwrap().into_split();
            tokio::spawn(async move { tokio::io::copy(&mut requests, &mut far).await });
            tokio::spawn(async move {
                let mut piece = [0; 4000];
                while let Ok(n @ 1..) = answers.read(&mut piece).await
                    && near.write_all(&piece[..n]).await.is_ok()
                {
                    tokio::time::sleep(Duration::from_micros(5 * n as u64)).await;
                }
            });
        }
    });
    address
}

/// The value takes longer than a node waits for the answer to a ping.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_value_passes_a_slow_line() {
    let (eu, us) = (Region::single("eu").await, Region::single("us").await);
    let mut invitation = eu.invite().await;
    invitation.contact.as_mut().unwrap().addresses = vec![slow_line(eu.cluster.nodes[0].client.clone()).await];
    us.join(&invitation, false).await.unwrap();
    settle(&[&eu, &us]).await;
    let lsn = eu.client.put("large", vec![b'x'; 1_500_000]).await.unwrap().lsn;
    until(&format!("the write at LSN {lsn}"), || eu.list(), |list| list.links[0].rpo_records == Some(0)).await;
    assert_eq!(us.client.get("large").await.unwrap().unwrap().value.len(), 1_500_000);
    assert!(!us.cluster.nodes[0].log().contains("cannot read from a linked cluster"));
}
