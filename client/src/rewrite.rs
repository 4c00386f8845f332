//! Writes values that were read earlier or from another cluster, together with their metadata and their leases.

use std::time::Duration;

use mainstay_proto::v1;
use mainstay_proto::v1::operation::Op;

use crate::attempt::Attempt;
use crate::client::Client;
use crate::error::{Error, ErrorClass, Result};
use crate::nodes::CallKind;
use crate::write::{Write, ttl_ms};

/// What other protocols store beside a value. It is empty after a put of this library.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metadata {
    /// The lease that a client of etcd or a rewrite has given the key, or 0.
    pub lease: u64,
    /// All other fields, encoded.
    pub fields: Vec<u8>,
}

impl Write {
    /// Sets a key to a value that was read earlier or elsewhere. For etcd's clients, the key keeps its create revision and
    /// gets its next version. If the lease has ended, the key is left as it is; see [`Client::write_skipping`].
    ///
    /// Rewrites are executed after the other puts and the deletes of a write.
    #[must_use]
    pub fn rewrite(
        self,
        key: impl Into<Vec<u8>>,
        value: impl Into<Vec<u8>>,
        ttl: Option<Duration>,
        metadata: &Metadata,
    ) -> Self {
        self.op(Op::Put(v1::Put {
            key: key.into().into(),
            value: value.into().into(),
            ttl_ms: ttl.map_or(0, ttl_ms),
            lease: metadata.lease,
            rewrite: true,
            metadata: metadata.fields.clone().into(),
        }))
    }
}

impl Client {
    /// Creates a lease with the ID that it has in another cluster. If it exists, it gets its full time to live again. The
    /// client does not keep it alive.
    ///
    /// # Errors
    /// `BAD_REQUEST` if `id` is 0 or `ttl` is not from 1 to 9 billion seconds, or no primary was found in time.
    pub async fn ensure_lease(&self, id: u64, ttl: Duration) -> Result<()> {
        if id == 0 {
            return Err(Error::new(ErrorClass::NeverRetry, "BAD_REQUEST", "the ID of a lease must not be 0"));
        }
        let request = v1::GrantLeaseRequest { id, ttl_ms: ttl_ms(ttl) };
        let call = |a: Attempt| async move { a.kv().grant_lease(a.request(request)).await };
        // It is safe to repeat this request, like a query.
        self.at_primary(CallKind::Query, call).await.map(drop)
    }
}
