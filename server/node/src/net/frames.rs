//! Serves `Kv/Pipeline` on a connection without HTTP/2; see [`mainstay_proto::frames`].
//!
//! The bytes of the connection are the bodies of a gRPC call. So it passes the same router, with the same checks and limits. One
//! task reads the requests, executes them and writes the replies.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE};
use axum::http::{Extensions, Request, Version};
use bytes::{Buf, Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use mainstay_proto::frames::{self, EMPTY, HEARTBEAT, HELLO_BYTES_MAX, Hello};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};
use tokio_util::io::{poll_read_buf, poll_write_buf};
use tokio_util::sync::CancellationToken;
use tonic::codegen::Service;

use super::Connection;
use super::listener::OPEN_TIMEOUT;
use super::stream::AcceptedStream;

const READ_BYTES: usize = 16 << 10;

/// A random ID that distinguishes this process from others behind the same address.
#[expect(clippy::disallowed_methods, reason = "sockets belong to the process")]
static PROCESS: LazyLock<String> = LazyLock::new(|| format!("{:016x}", mainstay_engine::Env::real().rng.next_u64()));

impl Connection {
    /// Returns the value of the header [`frames::OFFER`], unless the node is short of connections.
    #[must_use]
    pub fn offer_of_frames(&self) -> Option<&'static str> {
        self.activity.had_room().then(|| PROCESS.as_str())
    }
}

/// Receives the future that serves a framed call, so that the connection's own task can run it.
#[derive(Clone, Default)]
struct CallFutureSlot(Arc<Mutex<Option<BoxFuture<'static, ()>>>>);

/// Runs the future that produces the response of a call, even while the client reads nothing of it. The future must end
/// when the response is dropped.
pub fn spawn_for_call(call: &Extensions, work: impl Future<Output = ()> + Send + 'static) {
    match call.get::<CallFutureSlot>() {
        Some(CallFutureSlot(of_connection)) => *of_connection.lock() = Some(work.boxed()),
        None => drop(tokio::spawn(work)),
    }
}

/// A connection, which the body of the request shares with the writer of the response.
struct SharedSocket {
    stream: AcceptedStream,
    arrived: BytesMut,
    /// How long the node has been waiting for bytes, if it is. Counted in heartbeats, so that the node's own pauses do
    /// not count.
    silence: Option<Duration>,
}

impl SharedSocket {
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>> {
        if self.arrived.is_empty() {
            self.arrived.reserve(READ_BYTES);
            if poll_read_buf(Pin::new(&mut self.stream), cx, &mut self.arrived)?.is_pending() {
                self.silence.get_or_insert_default();
                return Poll::Pending;
            }
        }
        self.silence = None;
        Poll::Ready((!self.arrived.is_empty()).then(|| Ok(self.arrived.split().freeze())))
    }
}

/// Serves a connection that has sent the preface. Closes it if the client sends or reads nothing for `patience`.
pub(super) async fn serve(router: Router, mut stream: AcceptedStream, patience: Duration, end: CancellationToken) {
    let from = stream.connection.clone();
    let mut arrived = BytesMut::new();
    let greeted = end.run_until_cancelled(timeout(OPEN_TIMEOUT, greet(&mut stream, &mut arrived))).await;
    let Some(Ok(Ok(hello))) = greeted else { return };
    let wire = Arc::new(Mutex::new(SharedSocket { stream, arrived, silence: None }));
    tokio::select! {
        biased;
        served = call(router, from.clone(), hello, &wire, patience) => {
            if let Err(error) = served {
                tracing::debug!(?error, "a connection has failed");
            }
        }
        // The socket says so, too, but only to a task that reads or writes.
        () = poll_fn(|cx| from.activity.poll_closed(cx)) => {}
    }
}

async fn greet(stream: &mut AcceptedStream, arrived: &mut BytesMut) -> anyhow::Result<Hello> {
    anyhow::ensure!(stream.connection.offer_of_frames().is_some(), "the node is short of connections");
    let mut process = Vec::new();
    frames::put(&*PROCESS, &mut process);
    stream.write_all(&process).await?;
    stream.flush().await?;
    loop {
        if let Some(hello) = frames::take(arrived, HELLO_BYTES_MAX)? {
            return Ok(hello);
        }
        anyhow::ensure!(stream.read_buf(arrived).await? > 0, "the client has closed the connection");
    }
}

async fn call(
    mut router: Router,
    from: Connection,
    hello: Hello,
    wire: &Arc<Mutex<SharedSocket>>,
    patience: Duration,
) -> anyhow::Result<()> {
    let work = CallFutureSlot::default();
    let mut request = Request::post("/mainstay.v1.Kv/Pipeline").version(Version::HTTP_2);
    for (name, value) in [(AUTHORIZATION.as_str(), hello.authorization), ("mainstay-cluster", hello.cluster)] {
        if !value.is_empty() {
            request = request.header(name, value);
        }
    }
    let reader = Arc::clone(wire);
    let requests = Body::from_stream(futures::stream::poll_fn(move |cx| reader.lock().poll_read(cx)));
    let request = request.header(CONTENT_TYPE, "application/grpc").extension(from).extension(work.clone());
    let Ok(response) = router.call(request.body(requests)?).await;
    // The client then stays with gRPC, and learns the reason there.
    let Some(work) = work.0.lock().take() else { anyhow::bail!("the call was refused") };
    tokio::select! {
        biased;
        never = work.then(|()| std::future::pending()) => never,
        replied = reply(wire, response.into_body(), patience) => replied?,
    }
    // Closing a socket with unread bytes resets the connection. The client would not see the last replies.
    let discard = async {
        poll_fn(|cx| Pin::new(&mut wire.lock().stream).poll_shutdown(cx)).await?;
        while poll_fn(|cx| wire.lock().poll_read(cx)).await.transpose()?.is_some() {}
        anyhow::Ok(())
    };
    timeout(HEARTBEAT, discard).await?
}

/// Writes replies and heartbeats until the response ends.
async fn reply(wire: &Mutex<SharedSocket>, replies: Body, patience: Duration) -> anyhow::Result<()> {
    let mut replies = replies.into_data_stream();
    // Halfway between those of the client, so that each of them gets its answer.
    let mut heartbeats = interval_at(Instant::now() + HEARTBEAT / 2, HEARTBEAT);
    heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // Each part of the body consists of whole messages, so a heartbeat fits between any two.
    let mut part = Bytes::from_static(&EMPTY);
    loop {
        while part.has_remaining() {
            let write = poll_fn(|cx| poll_write_buf(Pin::new(&mut wire.lock().stream), cx, &mut part));
            anyhow::ensure!(timeout(patience, write).await?? > 0, "the connection takes no more bytes");
        }
        // It counts as an unread response until it is dropped.
        drop(part);
        timeout(patience, poll_fn(|cx| Pin::new(&mut wire.lock().stream).poll_flush(cx))).await??;
        part = tokio::select! {
            biased;
            part = replies.next() => match part {
                Some(part) => part?,
                None => return Ok(()),
            },
            _ = heartbeats.tick() => {
                let mut wire = wire.lock();
                let silence = wire.silence.unwrap_or_default();
                anyhow::ensure!(silence < patience, "the client is silent");
                wire.silence = wire.silence.map(|silence| silence + HEARTBEAT);
                // A silent client gets none. So it also notices if only its own bytes get lost.
                if silence.is_zero() { Bytes::from_static(&EMPTY) } else { Bytes::new() }
            }
        };
    }
}
