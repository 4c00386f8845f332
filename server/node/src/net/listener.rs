//! Accepts the connections of a port.
//!
//! A connection gets to the HTTP server only after it has started to speak the right protocol. Until then, it has ten
//! seconds. Afterwards, HTTP/2 pings find out whether the caller is still there.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mainstay_proto::frames;
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::either::Either;

use super::limit::ConnectionLimiter;
use super::stream::{AcceptedStream, ByteStream, Protocol, Socket};
use super::{CallerCertificate, Connection, H2, PortOptions, Tls};

/// Maximum time from the connection to the first bytes of HTTP.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for a caller to read why its handshake has failed.
const ALERT_TIMEOUT: Duration = Duration::from_secs(1);
/// The answer of a gRPC port to HTTP/1. Without one, a client with the wrong port would retry until its timeout.
const NEEDS_HTTP2: &[u8] = b"HTTP/1.1 400 Bad Request\r\n\r\nthis port is for gRPC; the HTTP port is 7402 by default\n";
/// Pause after the system refused to accept a connection, for example because too many files are open.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of rejections that are logged in an interval.
const REJECTIONS_MAX: usize = 256;
const REJECTIONS_INTERVAL: Duration = Duration::from_secs(3600);

/// The first bytes of every HTTP/2 connection.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The first byte of every TLS connection.
const TLS_HANDSHAKE: u8 = 0x16;

/// Accepts the connections of a port. Dropping it closes the port.
#[derive(Debug)]
pub struct Listener {
    streams: mpsc::Receiver<AcceptedStream>,
}

impl Listener {
    /// Starts to accept connections, each with a permit from `limiter`. Call it in the runtime that handles them.
    ///
    /// # Errors
    /// The runtime cannot watch the socket.
    pub fn new(
        port: PortOptions,
        socket: std::net::TcpListener,
        tls: Option<Arc<Tls>>,
        limiter: Arc<ConnectionLimiter>,
    ) -> io::Result<Self> {
        let tcp = TcpListener::from_std(socket)?;
        let (tx, streams) = mpsc::channel(1);
        let state = Arc::new(PortState { port, tls, limiter, rejections: Mutex::default() });
        tokio::spawn(state.accept_all(tcp, tx));
        Ok(Self { streams })
    }

    /// Returns the next connection, or `None` if the port cannot accept any more.
    pub(super) async fn next(&mut self) -> Option<AcceptedStream> {
        self.streams.recv().await
    }
}

#[derive(Debug)]
struct PortState {
    port: PortOptions,
    tls: Option<Arc<Tls>>,
    limiter: Arc<ConnectionLimiter>,
    rejections: Mutex<Rejections>,
}

/// The rejections that were logged recently.
#[derive(Debug)]
struct Rejections {
    since: Instant,
    logged: BTreeSet<Rejection>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rejection {
    caller: IpAddr,
    why: String,
}

impl PortState {
    async fn accept_all(self: Arc<Self>, tcp: TcpListener, streams: mpsc::Sender<AcceptedStream>) {
        loop {
            let accepted = tokio::select! {
                accepted = tcp.accept() => accepted,
                () = streams.closed() => return,
            };
            match accepted {
                Ok((tcp, remote)) => {
                    let permit = self.limiter.take().await;
                    // Without TCP_NODELAY, a small response may wait for the delayed acknowledgement of the one before.
                    let _ = tcp.set_nodelay(true);
                    tokio::spawn(Arc::clone(&self).open(Socket { tcp, permit }, remote, streams.clone()));
                }
                // The caller gave up while it was waiting.
                Err(e) if matches!(e.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset) => {}
                Err(e) => {
                    tracing::warn!(callers = self.port.callers, error = %e, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn open(self: Arc<Self>, socket: Socket, remote: SocketAddr, streams: mpsc::Sender<AcceptedStream>) {
        match tokio::time::timeout(OPEN_TIMEOUT, self.check(socket, remote)).await {
            Ok(Ok(stream)) => {
                let _ = streams.send(stream).await;
            }
            Ok(Err(e)) if e.kind() == io::ErrorKind::InvalidData => {
                let is_denied = e.to_string().contains("ApplicationVerificationFailure");
                let why = if is_denied { "only nodes may use this port".to_owned() } else { e.to_string() };
                self.log_rejection(remote.ip(), why);
            }
            // The caller was silent, or closed the connection. Load balancers check ports this way.
            Ok(Err(_)) | Err(_) => {}
        }
    }

    /// Performs the TLS handshake and reads the first bytes of HTTP/2. Fails with `InvalidData` if the caller must
    /// change something.
    async fn check(self: &Arc<Self>, mut socket: Socket, remote: SocketAddr) -> io::Result<AcceptedStream> {
        let rejected = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why.to_owned());
        let activity = socket.permit.activity();
        let uses_tls = socket.first_byte().await? == TLS_HANDSHAKE;
        let mut watching = JoinSet::new();
        let (mut bytes, certificate) = match &self.tls {
            Some(tls) if uses_tls => {
                let stream = match tls.acceptor(self.port).accept(socket).into_fallible().await {
                    Ok(stream) => stream,
                    Err((e, socket)) => {
                        let _ = tokio::time::timeout(ALERT_TIMEOUT, reject(socket, b"")).await;
                        return Err(e);
                    }
                };
                let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
                let certificate = chain.split_first().and_then(|(own, others)| CallerCertificate::parse(own, others));
                if let Some(certificate) = &certificate {
                    if self.port.is_for_nodes {
                        tls.add_peer(remote.ip(), certificate);
                    }
                    let connection = Connection {
                        remote,
                        certificate: Some(certificate.clone()),
                        activity: Arc::clone(&activity),
                        window: None,
                    };
                    watching.spawn(Arc::clone(self).close_when_invalid(connection, chain.to_vec(), UnixTime::now()));
                }
                (Either::Right(Box::new(stream)), certificate)
            }
            None if !uses_tls => (Either::Left(socket), None),
            Some(_) => {
                let mut first = [0; 3];
                socket.read_exact(&mut first).await?;
                reject(socket, &needs_tls(PREFACE.starts_with(&first))).await?;
                return Err(rejected("the caller does not use TLS, but this node does"));
            }
            None => {
                // Not TLS, so that the caller finds out that this port has none.
                reject(socket, b"HTTP/1.1 400 Bad Request\r\n\r\nthis port does not use TLS\n").await?;
                return Err(rejected("the caller uses TLS, but this node does not"));
            }
        };
        let connection = Connection { remote, certificate, activity, window: None };
        let first = first_bytes(&mut bytes).await?;
        let (protocol, unread) = match first {
            _ if first == PREFACE => (Protocol::Http2, first),
            _ if first == frames::PREFACE && self.port.has_frames => (Protocol::Frames, Vec::new()),
            _ if self.port.alpn == [H2] => {
                let _ = tokio::time::timeout(ALERT_TIMEOUT, reject(bytes, NEEDS_HTTP2)).await;
                return Err(rejected("the caller does not speak HTTP/2"));
            }
            _ => (Protocol::Http1, first),
        };
        match &bytes {
            Either::Left(socket) => socket.permit.opened(),
            Either::Right(tls) => tls.get_ref().0.permit.opened(),
        }
        let rewriter = (protocol == Protocol::Http2 && !self.port.is_for_nodes).then(Box::default);
        Ok(AcceptedStream { bytes, connection, protocol, unread: unread.into(), rewriter, _watching: watching })
    }

    /// Closes a connection when its certificate, which was valid at the time `at`, no longer is. That also ends its watches.
    async fn close_when_invalid(
        self: Arc<Self>,
        connection: Connection,
        chain: Vec<CertificateDer<'static>>,
        at: UnixTime,
    ) {
        let Some(tls) = &self.tls else { return };
        let Some(CallerCertificate { validity, .. }) = &connection.certificate else { return };
        tokio::select! {
            () = tls.ca_removed(&chain, at) => validity.remove_ca(),
            // The certificates of all nodes often expire in the same minute, and that must not stop the cluster.
            () = validity.expired(), if !self.port.is_for_nodes => {}
        }
        connection.activity.close();
        self.log_rejection(connection.remote.ip(), validity.problem().unwrap_or_default().to_owned());
    }

    /// Logs a rejection, but the same one only once an hour.
    fn log_rejection(&self, caller: IpAddr, why: String) {
        let mut rejections = self.rejections.lock();
        if rejections.since.elapsed() > REJECTIONS_INTERVAL {
            *rejections = Rejections::default();
        }
        if rejections.logged.len() < REJECTIONS_MAX && rejections.logged.insert(Rejection { caller, why: why.clone() })
        {
            tracing::warn!(callers = self.port.callers, %caller, %why, "rejected a connection");
        }
    }
}

impl Default for Rejections {
    fn default() -> Self {
        Self { since: Instant::now(), logged: BTreeSet::new() }
    }
}

/// Reads until the bytes are the preface of HTTP/2 or of frames, or cannot become one.
async fn first_bytes(stream: &mut ByteStream) -> io::Result<Vec<u8>> {
    let mut first = [0; PREFACE.len()];
    let mut read = 0;
    while read < first.len() && [PREFACE, frames::PREFACE].iter().any(|p| p.starts_with(&first[..read])) {
        match stream.read(&mut first[read..]).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            more => read += more,
        }
    }
    Ok(first[..read].to_vec())
}

/// Sends a last message and waits until the caller has read it.
async fn reject(mut socket: impl AsyncRead + AsyncWrite + Unpin, message: &[u8]) -> io::Result<()> {
    socket.write_all(message).await?;
    socket.shutdown().await?;
    // Closing a socket with unread bytes would discard the message.
    let mut unread = [0; 1024];
    for _ in 0..64 {
        if socket.read(&mut unread).await? == 0 {
            break;
        }
    }
    Ok(())
}

/// Tells a caller without TLS that it needs TLS.
fn needs_tls(speaks_http2: bool) -> Vec<u8> {
    const INADEQUATE_SECURITY: u32 = 0xc;
    let text = b"this port requires TLS";
    if !speaks_http2 {
        return [b"HTTP/1.1 400 Bad Request\r\n\r\n", &text[..], b"\n"].concat();
    }
    // The HTTP/2 frames SETTINGS and GOAWAY.
    let mut frames = vec![0, 0, 0, 4, 0, 0, 0, 0, 0];
    frames.extend([0, 0, 8 + text.len() as u8, 7, 0, 0, 0, 0, 0]);
    frames.extend(0_u32.to_be_bytes());
    frames.extend(INADEQUATE_SECURITY.to_be_bytes());
    frames.extend(text);
    frames
}
