//! An accepted connection, with or without TLS.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use super::Connection;
use super::authority::AuthorityRewriter;
use super::limit::ConnectionPermit;

/// A TCP connection that fails when the node needs its permit or its memory, or no longer accepts its certificate.
#[derive(Debug)]
pub(super) struct Socket {
    pub(super) tcp: TcpStream,
    pub(super) permit: ConnectionPermit,
}

impl Socket {
    /// Waits for the first byte, without taking it from the socket.
    pub(super) async fn first_byte(&mut self) -> io::Result<u8> {
        let mut first = [0];
        let read = poll_fn(|cx| {
            self.check_permit(cx)?;
            self.tcp.poll_peek(cx, &mut ReadBuf::new(&mut first))
        });
        if read.await? == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(first[0]) }
    }

    /// Fails if the connection must close. Otherwise, wakes the reader when that happens.
    fn check_permit(&self, cx: &Context<'_>) -> io::Result<()> {
        match self.permit.poll_closed(cx) {
            Poll::Ready(()) => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "closed by this node")),
            Poll::Pending => Ok(()),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_permit(cx)?;
        let before = buf.filled().len();
        let read = Pin::new(&mut this.tcp).poll_read(cx, buf);
        if buf.filled().len() > before {
            this.permit.record_read();
        }
        read
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        // A caller that does not read blocks writes, and then nothing reads either.
        self.check_permit(cx)?;
        let this = self.get_mut();
        let written = Pin::new(&mut this.tcp).poll_write(cx, buf);
        if let Poll::Ready(Ok(bytes)) = written {
            this.permit.record_write(bytes);
        }
        written
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_permit(cx)?;
        let this = self.get_mut();
        let written = Pin::new(&mut this.tcp).poll_write_vectored(cx, bufs);
        if let Poll::Ready(Ok(bytes)) = written {
            this.permit.record_write(bytes);
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.tcp.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_permit(cx)?;
        Pin::new(&mut self.get_mut().tcp).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().tcp).poll_shutdown(cx)
    }
}

pub(super) type ByteStream = Either<Socket, Box<TlsStream<Socket>>>;

/// The protocol that a caller has started to speak.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Http1,
    Http2,
    Frames,
}

/// A connection that a [`Listener`](super::Listener) has accepted and checked.
#[derive(Debug)]
pub(super) struct AcceptedStream {
    pub(super) bytes: ByteStream,
    pub(super) connection: Connection,
    pub(super) protocol: Protocol,
    /// What was read from `bytes`, but not by the HTTP server.
    pub(super) unread: bytes::Bytes,
    /// Rewrites an invalid `:authority`. Removed if the first request does not need it.
    pub(super) rewriter: Option<Box<AuthorityRewriter>>,
    /// The task that closes the connection when its certificate is no longer valid. It ends with the connection.
    pub(super) _watching: JoinSet<()>,
}

impl AsyncRead for AcceptedStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.unread.is_empty() {
            let before = buf.filled().len();
            ready!(Pin::new(&mut this.bytes).poll_read(cx, buf))?;
            let Some(rewriter) = this.rewriter.as_mut().filter(|_| buf.filled().len() > before) else {
                return Poll::Ready(Ok(()));
            };
            this.unread = rewriter.push(&buf.filled()[before..])?.into();
            buf.set_filled(before);
            this.rewriter.take_if(|rewriter| rewriter.is_needless());
        }
        buf.put_slice(&this.unread.split_to(this.unread.len().min(buf.remaining())));
        if this.unread.is_empty() {
            // An idle connection must not keep the buffer.
            this.unread = bytes::Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for AcceptedStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().bytes).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().bytes).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.bytes.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().bytes).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().bytes).poll_shutdown(cx)
    }
}
