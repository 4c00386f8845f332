//! As much of HTTP/1.1 as the clients of a bucket use, at a limited rate.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use bytes::Bytes;

/// Bytes between two pauses of a connection with a limited rate.
const CHUNK: usize = 256 << 10;

/// A request without its body.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// The method, such as `PUT`.
    pub method: String,
    /// The path and the query.
    pub target: String,
    /// The headers, with their names in lower case.
    pub headers: BTreeMap<String, String>,
}

impl Request {
    /// The name of the object. It is empty in a request for the whole bucket.
    #[must_use]
    pub fn object(&self) -> String {
        let path = self.target.split('?').next().unwrap_or_default();
        // The clients encode `&`, `=` and `+`, so the name decodes like that of a parameter.
        let name = path.trim_start_matches("/bucket").trim_start_matches('/');
        url::form_urlencoded::parse(name.as_bytes()).map(|(name, _)| name).collect()
    }

    /// The value of a parameter in the query.
    #[must_use]
    pub fn parameter(&self, name: &str) -> Option<String> {
        let query = self.target.split_once('?')?.1;
        url::form_urlencoded::parse(query.as_bytes()).find(|(n, _)| n == name).map(|(_, value)| value.into_owned())
    }

    /// Whether this asks for a listing.
    #[must_use]
    pub fn is_listing(&self) -> bool {
        self.parameter("list-type").is_some()
    }

    /// What S3 Standard charges for this request, in dollars. Deletes are free.
    #[must_use]
    pub fn price(&self) -> f64 {
        match self.method.as_str() {
            _ if self.method == "DELETE" || self.parameter("delete").is_some() => 0.0,
            "GET" | "HEAD" if !self.is_listing() => 0.4e-6,
            _ => 5e-6,
        }
    }
}

/// An HTTP response of the bucket.
#[derive(Clone, Debug)]
pub struct Answer {
    status: u16,
    headers: String,
    body: Bytes,
}

impl Answer {
    /// A response with this status and body.
    pub fn new(status: u16, body: impl Into<Bytes>) -> Self {
        Self { status, headers: String::new(), body: body.into() }
    }

    /// An error, as S3 writes it.
    #[must_use]
    pub fn refusal(status: u16, code: &str, message: &str) -> Self {
        Self::new(status, format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>"))
    }

    /// Adds a header.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl std::fmt::Display) -> Self {
        self.headers.push_str(&format!("{name}: {value}\r\n"));
        self
    }

    /// Returns what follows the headers.
    pub(crate) fn body_for(&self, request: &Request) -> &[u8] {
        if request.method == "HEAD" { &[] } else { &self.body }
    }
}

pub(crate) struct Connection(BufReader<TcpStream>);

/// Waits until a transfer that began at `start` may have carried `bytes`.
fn keep_pace(start: Instant, bytes: usize, rate: Option<u64>) {
    if let Some(rate) = rate {
        std::thread::sleep(Duration::from_secs_f64(bytes as f64 / rate as f64).saturating_sub(start.elapsed()));
    }
}

impl Connection {
    pub(crate) fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Reads the next request and its body.
    pub(crate) fn read(&mut self, rate: impl FnOnce() -> Option<u64>) -> io::Result<(Request, Bytes)> {
        let mut lines = self.0.by_ref().lines();
        let first = lines.next().ok_or(io::ErrorKind::UnexpectedEof)??;
        let mut words = first.split(' ').map(str::to_owned);
        let (method, target) = words.next().zip(words.next()).ok_or(io::ErrorKind::InvalidData)?;
        let mut headers = BTreeMap::new();
        while let Some((name, value)) = lines.next().ok_or(io::ErrorKind::UnexpectedEof)??.split_once(':') {
            headers.insert(name.to_lowercase(), value.trim().to_owned());
        }
        let mut body = vec![0; headers.get("content-length").and_then(|n| n.parse().ok()).unwrap_or(0)];
        let start = Instant::now();
        let rate = rate();
        let mut done = 0;
        for chunk in body.chunks_mut(CHUNK) {
            self.0.read_exact(chunk)?;
            done += chunk.len();
            keep_pace(start, done, rate);
        }
        Ok((Request { method, target, headers }, body.into()))
    }

    pub(crate) fn write(&mut self, request: &Request, answer: &Answer, rate: Option<u64>) -> io::Result<()> {
        let Answer { status, headers, body } = answer;
        let stream = self.0.get_mut();
        let head = format!("HTTP/1.1 {status} \r\n{headers}content-length: {}\r\n\r\n", body.len());
        stream.write_all(head.as_bytes())?;
        let start = Instant::now();
        let mut done = 0;
        for chunk in answer.body_for(request).chunks(CHUNK) {
            done += chunk.len();
            keep_pace(start, done, rate);
            stream.write_all(chunk)?;
        }
        Ok(())
    }
}
