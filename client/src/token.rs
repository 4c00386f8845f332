//! The token that identifies a client without a certificate.

use mainstay_proto::frames::Hello;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::cluster::KnownCluster;
use crate::error::{Error, ErrorClass, Result};

/// A connection to a node. It adds the token and the cluster to every call.
pub(crate) type Connection = InterceptedService<Channel, CallerInterceptor>;

/// Adds the client's token and cluster to every call.
#[derive(Clone, Debug)]
pub(crate) struct CallerInterceptor {
    pub(crate) token: AuthToken,
    pub(crate) cluster: KnownCluster,
}

impl CallerInterceptor {
    /// Returns the token and the cluster as the `Hello` of a connection without HTTP/2.
    pub(crate) fn hello(&self) -> Hello {
        let bytes = |value: Option<MetadataValue<Ascii>>| value.map(|v| v.as_bytes().to_vec()).unwrap_or_default();
        Hello { authorization: bytes(self.token.0.clone()), cluster: bytes(self.cluster.header()) }
    }
}

impl Interceptor for CallerInterceptor {
    fn call(&mut self, mut request: Request<()>) -> std::result::Result<Request<()>, Status> {
        if let Some(token) = &self.token.0 {
            request.metadata_mut().insert("authorization", token.clone());
        }
        self.cluster.name(request.metadata_mut());
        Ok(request)
    }
}

/// The token of a client, if it has one.
#[derive(Clone, Debug, Default)]
pub(crate) struct AuthToken(Option<MetadataValue<Ascii>>);

impl AuthToken {
    /// # Errors
    /// `BAD_REQUEST` if the token is malformed.
    pub(crate) fn new(token: &str) -> Result<Self> {
        let value = format!("Bearer {}", token.trim()).parse();
        let mut value: MetadataValue<Ascii> = value.map_err(|_| {
            Error::new(ErrorClass::NeverRetry, "BAD_REQUEST", "the token contains characters of no token")
        })?;
        // Never print the token.
        value.set_sensitive(true);
        Ok(Self(Some(value)))
    }
}
