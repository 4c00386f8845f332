//! A forwarded request and its caller, as one Protobuf message followed by its checksum.
//!
//! The primary executes nothing before it has the checksum, so it never takes a part of a value for the whole. Nodes of
//! different versions exchange this message: never change the number or the meaning of a field.

use axum::body::Body;
use axum::extract::Request;
use axum::http::Method;
use axum::http::request::Parts;
use bytes::Bytes;
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::{ForwardableProtocol, ForwardedMarker};
use crate::net::{CertificateKind, Connection};
use crate::service::Service;

/// Headers that concern only the connection to the first node, which has checked them.
const LOCAL_HEADERS: [&str; 7] =
    ["connection", "expect", "host", "keep-alive", "origin", "transfer-encoding", "upgrade"];

#[derive(Message)]
pub(crate) struct Envelope {
    /// The [`ForwardableProtocol::name`] by which the primary finds the router.
    #[prost(string, tag = "1")]
    pub(super) protocol: String,
    /// The cluster of the sender. A witness does not know it.
    #[prost(bytes = "vec", optional, tag = "2")]
    cluster: Option<Vec<u8>>,
    #[prost(string, tag = "3")]
    method: String,
    #[prost(string, tag = "4")]
    path_and_query: String,
    /// The request headers, with the caller's token if it has one.
    #[prost(message, repeated, tag = "5")]
    headers: Vec<Header>,
    #[prost(bytes = "bytes", tag = "6")]
    body: Bytes,
    /// Address of the caller.
    #[prost(string, tag = "7")]
    remote: String,
    /// The name in the certificate of the caller, which the sender has verified.
    #[prost(string, optional, tag = "8")]
    certificate: Option<String>,
    /// Whether the caller's certificate allows everything.
    #[prost(bool, tag = "9")]
    is_admin: bool,
}

#[derive(Message)]
struct Header {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

pub(super) fn cluster(service: &Service) -> Option<Vec<u8>> {
    service.identity().map(|identity| identity.cluster.0.to_be_bytes().to_vec())
}

impl Envelope {
    pub(crate) fn new(
        cluster: Option<Vec<u8>>,
        protocol: &ForwardableProtocol,
        from: &Connection,
        head: &Parts,
        body: Bytes,
    ) -> Self {
        let headers = head.headers.iter().filter(|(name, _)| !LOCAL_HEADERS.contains(&name.as_str()));
        let headers = headers.map(|(name, value)| Header { name: name.to_string(), value: value.as_bytes().to_vec() });
        // The first node removes the body from the answer to a HEAD.
        let method = if head.method == Method::HEAD { &Method::GET } else { &head.method };
        Self {
            protocol: protocol.name.to_owned(),
            cluster,
            method: method.to_string(),
            path_and_query: head.uri.path_and_query().map(ToString::to_string).unwrap_or_default(),
            headers: headers.collect(),
            body,
            remote: from.remote.to_string(),
            certificate: from.certificate.as_ref().map(|c| c.name.clone()),
            is_admin: from.certificate.as_ref().is_some_and(|c| c.kind != CertificateKind::Client),
        }
    }

    pub(super) fn seal(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(self.encoded_len() + size_of::<u64>());
        // Cannot fail: a vector has room for everything.
        let _ = self.encode(&mut bytes);
        bytes.extend(xxh3_64(&bytes).to_le_bytes());
        bytes.into()
    }

    /// Decodes a sealed envelope. Returns `None` if the bytes are incomplete or damaged.
    pub(crate) fn open(bytes: &Bytes) -> Option<Self> {
        let (message, checksum) = bytes.split_last_chunk()?;
        if xxh3_64(message) != u64::from_le_bytes(*checksum) {
            return None;
        }
        Self::decode(bytes.slice_ref(message)).ok()
    }

    /// Whether the sender belongs to another cluster, whose primary had this address before.
    pub(super) fn is_foreign(&self, service: &Service) -> bool {
        self.cluster.is_some() && self.cluster != cluster(service)
    }

    /// Returns the request as its caller has sent it. It gets none of the rights of the sender's `connection`.
    pub(crate) fn into_request(self, mut connection: Connection) -> Option<Request> {
        connection.remote = self.remote.parse().ok()?;
        connection.certificate = connection.certificate.zip(self.certificate).map(|(mut certificate, name)| {
            certificate.name = name;
            certificate.kind = if self.is_admin { CertificateKind::Admin } else { CertificateKind::Client };
            certificate
        });
        let mut request = Request::builder().method(self.method.as_str()).uri(self.path_and_query);
        for header in self.headers {
            request = request.header(header.name, header.value);
        }
        let request = request.extension(ForwardedMarker).extension(connection);
        request.body(Body::from(self.body)).ok()
    }
}
