//! The decoders for what clients and other nodes send, by name, for the fuzz target and for the test that replays their corpus.

use std::sync::LazyLock;

use axum::http::Request;
use bytes::{Bytes, BytesMut};
use mainstay_engine::Lsn;
use mainstay_engine::decoders::Decoder;
use mainstay_proto::frames::{self, Hello};
use mainstay_proto::v1;
use prost::Message;
use prost_reflect::{DescriptorPool, MethodDescriptor};

use super::etcd::gateway::json;
use super::forward::envelope::Envelope;
use super::http::{batch, get};
use crate::net::authority::{self, AuthorityRewriter};
use crate::net::{Connection, MESSAGE_BYTES_MAX};
use crate::service::metadata::{EtcdMetadata, PortableMetadata};

/// All decoders of this crate.
#[must_use]
pub fn all() -> Vec<Decoder> {
    vec![
        Decoder::new("value_metadata", metadata, || {
            let mut field = vec![40, 2, b'h', b'i'];
            EtcdMetadata { create_revision: 7, version: 300, lease: u64::MAX }.write(&mut field);
            vec![field]
        }),
        Decoder::new("forwarded_request", forwarded, || {
            let head = Request::put("/v1/kv/a?ttl=1s").header("authorization", "Bearer secret").body(());
            let envelope = |request: Request<()>| {
                Envelope::new(
                    Some(vec![7; 16]),
                    &super::http::PROTOCOL,
                    &Connection::fake(),
                    &request.into_parts().0,
                    "v".into(),
                )
            };
            head.map(|request| envelope(request).encode_to_vec()).into_iter().collect()
        }),
        Decoder::new("etcd_json", etcd_json, || {
            let txn = r#"{"compare":[{"key":"YQ==","target":"MOD","mod_revision":"7"}],"success":[{"request_put":{"key":"YQ=="}}]}"#;
            vec![txn.into(), r#"{"create_request":{"key":"YQ==","prev_kv":true}} {"progress_request":{}}"#.into()]
        }),
        Decoder::new(
            "http_batch",
            |bytes| batch::parse(bytes).is_ok(),
            || {
                vec![r#"{"conditions":[{"key":"a","version":7}],"operations":[{"op":"put","key_base64":"YQ==","value":"v","ttl":"5s"}]}"#.into()]
            },
        ),
        Decoder::new(
            "http_keys",
            |bytes| get::parse(bytes).is_ok(),
            || vec![r#"{"keys":["a","b"]}"#.into(), r#"{"keys_base64":["YQ=="]}"#.into()],
        ),
        Decoder::new("http2_headers", headers, || vec![authority::sample("a:1"), authority::sample("a:1,b:2")]),
        Decoder::new("pipeline_frames", pipeline_frames, || {
            let mut bytes = Vec::new();
            frames::put(&Hello { authorization: "Bearer secret".into(), cluster: "a/1/10".into() }, &mut bytes);
            bytes.extend(frames::EMPTY);
            let reply = Some(v1::reply::Reply::Write(v1::WriteResponse { lsn: 7, ..Default::default() }));
            frames::put(&v1::Replies { replies: vec![v1::Reply { number: 1, reply }] }, &mut bytes);
            vec![bytes]
        }),
    ]
}

fn metadata(bytes: &[u8]) -> bool {
    let Ok(portable) = PortableMetadata::of(bytes) else { return false };
    assert_eq!(PortableMetadata::of(&portable.fields).map(|again| again.fields).as_ref(), Ok(&portable.fields));
    let Ok(field) = EtcdMetadata::read(bytes, Lsn(1)) else { return false };
    let mut written = Vec::new();
    field.write(&mut written);
    assert_eq!(EtcdMetadata::read(&written, Lsn(1)), Ok(field));
    true
}

/// Decodes a forwarded request. The input lacks the checksum, which a fuzzer cannot guess.
fn forwarded(bytes: &[u8]) -> bool {
    let sealed = Bytes::from([bytes, &xxhash_rust::xxh3::xxh3_64(bytes).to_le_bytes()].concat());
    let request = Envelope::open(&sealed).and_then(|envelope| envelope.into_request(Connection::fake()));
    // Without TLS, an envelope cannot assert an identity.
    assert!(request.iter().all(|r| r.extensions().get::<Connection>().is_some_and(|c| c.certificate.is_none())));
    request.is_some()
}

fn etcd_json(bytes: &[u8]) -> bool {
    static METHODS: LazyLock<Vec<MethodDescriptor>> = LazyLock::new(|| {
        let pool = DescriptorPool::decode(mainstay_proto::etcd::DESCRIPTORS).unwrap_or_default();
        let methods = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>());
        methods.filter(|method| matches!(method.name(), "Txn" | "Watch")).collect()
    });
    for method in &*METHODS {
        // A response of the primary.
        json::write(&mut String::new(), &method.output(), bytes);
    }
    METHODS.iter().filter(|method| json::to_grpc(method, bytes).is_ok()).count() > 0
}

/// Rewrites HTTP/2 headers. The result must not depend on how the network splits the bytes.
fn headers(bytes: &[u8]) -> bool {
    let adapt = |part: usize| {
        let mut rewriter = AuthorityRewriter::default();
        bytes.chunks(part).map(|part| rewriter.push(part).ok()).collect::<Option<Vec<_>>>().map(|parts| parts.concat())
    };
    let whole = adapt(usize::MAX);
    assert_eq!(whole, adapt(7));
    whole.is_some()
}

/// Decodes a hello, and then replies. The result must not depend on how the network splits the bytes.
fn pipeline_frames(bytes: &[u8]) -> bool {
    let receive = |part: usize| {
        let mut arrived = BytesMut::new();
        let mut hello = None::<Hello>;
        let mut replies = Vec::<v1::Replies>::new();
        for part in bytes.chunks(part) {
            arrived.extend_from_slice(part);
            if hello.is_none() {
                hello = frames::take(&mut arrived, frames::HELLO_BYTES_MAX).ok()?;
            }
            while hello.is_some()
                && let Some(next) = frames::take(&mut arrived, MESSAGE_BYTES_MAX).ok()?
            {
                replies.push(next);
            }
        }
        Some((hello?, replies))
    };
    let whole = receive(usize::MAX);
    assert_eq!(whole, receive(7));
    whole.is_some()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mainstay_engine::decoders::{replay_corpus, write_seeds};

    #[test]
    fn no_decoder_panics_on_its_corpus() {
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus");
        if std::env::var_os("MAINSTAY_WRITE_CORPUS").is_some() {
            write_seeds(&super::all(), &corpus).unwrap();
        }
        replay_corpus(&super::all(), &corpus, 200).unwrap();
    }
}
