//! Chooses among the addresses of a name, which may belong to different nodes.
//!
//! The system accepts connections even for a process that is frozen. So an address counts only when a node has answered there.

use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, future};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use tonic::codegen::Service;

use crate::frames::ConnectOptions;
use crate::tls::Tls;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which the next address is tried, too.
const NEXT_AFTER: Duration = Duration::from_millis(100);
/// Maximum time for the choice. After it, the order of the addresses stays as it is.
const CHOICE_TIMEOUT: Duration = Duration::from_millis(750);
/// The preface of HTTP/2, with empty settings.
const GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

impl ConnectOptions {
    /// Returns the addresses of the name, beginning with one at which a node answers.
    pub(crate) async fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        let mut all: Vec<_> = lookup_host(&self.addr).await?.collect();
        if let Ok(Some(chosen)) = timeout(CHOICE_TIMEOUT, choose(&all, self.tls.as_ref())).await {
            all.sort_by_key(|addr| *addr != chosen);
        }
        Ok(all)
    }

    /// Returns a connector for gRPC that tries them in this order.
    pub(crate) fn connector(&self) -> HttpConnector<Self> {
        let mut connector = HttpConnector::new_with_resolver(self.clone());
        connector.enforce_http(false);
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        connector
    }
}

impl Service<Name> for ConnectOptions {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Name) -> Self::Future {
        let options = self.clone();
        Box::pin(async move { Ok(options.addresses().await?.into_iter()) })
    }
}

/// Returns the first address that answers, or the only one that is left.
async fn choose(all: &[SocketAddr], tls: Option<&Tls>) -> Option<SocketAddr> {
    let mut probes = FuturesUnordered::new();
    for addr in all {
        if probes.is_empty() && all.last() == Some(addr) {
            return Some(*addr);
        }
        probes.push(probe(*addr, tls));
        if let Ok(Some(Some(found))) = timeout(NEXT_AFTER, probes.next()).await {
            return Some(found);
        }
    }
    probes.filter_map(future::ready).next().await
}

async fn probe(addr: SocketAddr, tls: Option<&Tls>) -> Option<SocketAddr> {
    let mut tcp = TcpStream::connect(addr).await.ok()?;
    if let Some(tls) = tls {
        let _ = tls.connect(tcp).await.ok()?.shutdown().await;
    } else {
        tcp.write_all(GREETING).await.ok()?;
        tcp.read_u8().await.ok()?;
    }
    Some(addr)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn an_address_that_accepts_connections_but_is_silent_is_passed_over() {
        let listen = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let silent = listen().await;
        let node = listen().await;
        let frozen = silent.local_addr().unwrap();
        let alive = node.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut client, _)) = node.accept().await {
                client.read_exact(&mut [0; GREETING.len()]).await.unwrap();
                client.write_u8(0).await.unwrap();
            }
        });
        for all in [&[frozen, alive][..], &[alive, frozen], &[frozen, frozen, alive]] {
            assert_eq!(choose(all, None).await, Some(alive));
        }
        assert_eq!(choose(&[frozen], None).await, Some(frozen));
    }
}
