//! A connection that carries the pipeline without HTTP/2; see [`mainstay_proto::frames`].
//!
//! A client opens it after 32 replies. It stays with gRPC while a node has half of its connections
//! in use.

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures::{Stream, StreamExt};
use mainstay_proto::frames::{self, EMPTY, HEARTBEAT, HELLO_BYTES_MAX, PREFACE};
use prost::Message;
use prost::bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout};

use crate::messages::{Replies, Requests};
use crate::pipeline::MESSAGE_BYTES_MAX;
use crate::tls::Tls;
use crate::token::CallerInterceptor;

/// Maximum time to open a framed connection. No request waits for it.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Silence after which the node counts as gone, as with the pings of HTTP/2. If only the client's bytes get lost, one more
/// heartbeat arrives first.
const SILENCE_MAX: Duration = Duration::from_secs(6);
/// Minimum room for one read in bytes.
const READ_BYTES: usize = 4 << 10;

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// The address of a node, and the client's TLS settings and credentials for it.
#[derive(Clone, Debug)]
pub(crate) struct ConnectOptions {
    pub(crate) addr: String,
    pub(crate) tls: Option<Tls>,
    pub(crate) caller: CallerInterceptor,
}

pub(crate) struct FramedConnection {
    socket: Box<dyn Socket>,
    arrived: BytesMut,
}

impl FramedConnection {
    /// Connects to the node process that has sent `offer`. Returns `None` if that process, or the network path to it,
    /// does not allow frames.
    pub(crate) async fn open(options: &ConnectOptions, offer: &str) -> Option<Self> {
        let open = async {
            let tcp = TcpStream::connect(&options.addresses().await?[..]).await?;
            tcp.set_nodelay(true)?;
            let socket: Box<dyn Socket> = match &options.tls {
                Some(tls) => Box::new(tls.connect(tcp).await?),
                None => Box::new(tcp),
            };
            let mut this = Self { socket, arrived: BytesMut::new() };
            // Send the token only to the process that has made the offer.
            if this.ask::<String>(PREFACE).await? != offer {
                return Err(io::Error::other("another node has answered"));
            }
            let mut hello = Vec::new();
            frames::put(&options.caller.hello(), &mut hello);
            this.ask::<()>(&hello).await?;
            Ok(this)
        };
        timeout(OPEN_TIMEOUT, open).await.ok()?.ok()
    }

    async fn ask<M: Message + Default>(&mut self, question: &[u8]) -> io::Result<M> {
        write(&mut self.socket, question).await?;
        loop {
            if let Some(answer) = frames::take(&mut self.arrived, HELLO_BYTES_MAX)? {
                return Ok(answer);
            }
            read(&mut self.socket, &mut self.arrived).await?;
        }
    }

    /// Sends requests and passes the replies to `answer`, until the requests or the connection end.
    pub(crate) async fn exchange(
        self,
        requests: impl Stream<Item = Requests> + Unpin,
        answer: impl FnMut(Replies),
    ) -> io::Result<()> {
        let (reader, writer) = tokio::io::split(self.socket);
        tokio::select! {
            biased;
            ended = receive(reader, self.arrived, answer) => ended,
            ended = send(writer, requests) => ended,
        }
    }
}

async fn read(socket: &mut (impl AsyncRead + Unpin), arrived: &mut BytesMut) -> io::Result<()> {
    // `take` has checked the length. A buffer that grows step by step would copy a large reply several times.
    arrived.reserve(frames::missing_bytes(arrived).max(READ_BYTES));
    match socket.read_buf(arrived).await? {
        0 => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the node ended the stream")),
        _ => Ok(()),
    }
}

async fn write(socket: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    socket.write_all(bytes).await?;
    socket.flush().await
}

async fn receive(
    mut socket: impl AsyncRead + Unpin,
    mut arrived: BytesMut,
    mut answer: impl FnMut(Replies),
) -> io::Result<()> {
    let mut silence = pin!(sleep(SILENCE_MAX));
    loop {
        while let Some(replies) = frames::take(&mut arrived, MESSAGE_BYTES_MAX)? {
            answer(replies);
        }
        if arrived.is_empty() && arrived.try_reclaim(16 * READ_BYTES) {
            // An idle connection must not keep the memory of a large reply.
            arrived = BytesMut::new();
        }
        tokio::select! {
            biased;
            read = read(&mut socket, &mut arrived) => read?,
            () = &mut silence => return Err(io::Error::new(io::ErrorKind::TimedOut, "the node is silent")),
        }
        silence.as_mut().reset(Instant::now() + SILENCE_MAX);
    }
}

async fn send(
    mut socket: impl AsyncWrite + Unpin,
    mut requests: impl Stream<Item = Requests> + Unpin,
) -> io::Result<()> {
    let mut heartbeats = interval_at(Instant::now() + HEARTBEAT, HEARTBEAT);
    heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut frame = Vec::new();
    loop {
        frame.clear();
        frame.shrink_to(16 * READ_BYTES);
        tokio::select! {
            biased;
            next = requests.next() => match next {
                Some(requests) => frames::put(&requests, &mut frame),
                None => return Ok(()),
            },
            _ = heartbeats.tick() => frame.extend(EMPTY),
        }
        write(&mut socket, &frame).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_sends_heartbeats_and_lasts_while_the_node_does() {
        let (near, mut node) = tokio::io::duplex(64);
        let began = Instant::now();
        let frames = FramedConnection { socket: Box::new(near), arrived: BytesMut::new() };
        let exchange = tokio::spawn(frames.exchange(futures::stream::pending(), drop));
        for _ in 0..10 {
            let mut heartbeat = EMPTY;
            node.read_exact(&mut heartbeat).await.unwrap();
            node.write_all(&heartbeat).await.unwrap();
        }
        assert_eq!(exchange.await.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(began.elapsed(), 10 * HEARTBEAT + SILENCE_MAX);
    }
}
