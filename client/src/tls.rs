//! The certificates that a client uses.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Status};

use crate::tls_files::Files;

/// Settings for connections over TLS. All certificates and keys are in PEM format.
///
/// ```no_run
/// # fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use mainstay_client::{Client, Tls};
///
/// let tls = Tls::from_files("ca.crt", "alice.crt", "alice.key")?;
/// let client = Client::builder().endpoints(["node1:7400"]).tls(tls).connect()?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Tls {
    /// Everything that does not come from `files`.
    fixed: ClientTlsConfig,
    /// The CA, and possibly the certificate and the key of the client.
    files: Option<Arc<Mutex<Files>>>,
}

impl Tls {
    /// The DNS name in the certificate of every node. The client checks this name instead of the node's address, so
    /// that certificates stay valid when addresses change.
    pub const NODE_NAME: &str = "node.mainstay.internal";

    /// Accepts nodes whose certificate is signed by this CA.
    #[must_use]
    pub fn new(ca: impl AsRef<[u8]>) -> Self {
        let fixed = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)).domain_name(Self::NODE_NAME);
        Self { fixed, files: None }
    }

    /// Reads the CA, the certificate of this client and its key from files. When they are renewed, the client connects again
    /// with the new ones. A call looks at the files if none has done so for a second.
    ///
    /// # Errors
    /// A file cannot be read, or is not in PEM format.
    pub fn from_files(ca: impl AsRef<Path>, certificate: impl AsRef<Path>, key: impl AsRef<Path>) -> io::Result<Self> {
        Self::following(&[ca.as_ref(), certificate.as_ref(), key.as_ref()])
    }

    /// The same as [`Tls::from_files`] for a client that has a token instead of a certificate.
    ///
    /// # Errors
    /// The file cannot be read, or is not in PEM format.
    pub fn from_ca_file(ca: impl AsRef<Path>) -> io::Result<Self> {
        Self::following(&[ca.as_ref()])
    }

    fn following(paths: &[&Path]) -> io::Result<Self> {
        let files = Some(Arc::new(Mutex::new(Files::read(paths)?)));
        Ok(Self { fixed: ClientTlsConfig::new().domain_name(Self::NODE_NAME), files })
    }

    /// Identifies this client by a certificate and its private key.
    #[must_use]
    pub fn identity(mut self, certificate: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Self {
        self.fixed = self.fixed.identity(Identity::from_pem(certificate, key));
        self
    }

    /// Returns a number that grows when the files are renewed.
    pub(crate) fn version(&self) -> u64 {
        let Some(files) = &self.files else { return 0 };
        let mut files = files.lock().unwrap_or_else(PoisonError::into_inner);
        // This checks that the key belongs to the certificate, and does not connect.
        files.refresh(|new| Endpoint::from_static("https://localhost").tls_config(self.with(new)).is_ok());
        files.version
    }

    /// Returns the settings for a new connection.
    pub(crate) fn config(&self) -> ClientTlsConfig {
        let Some(files) = &self.files else { return self.fixed.clone() };
        self.with(&files.lock().unwrap_or_else(PoisonError::into_inner).contents)
    }

    fn with(&self, files: &[Vec<u8>]) -> ClientTlsConfig {
        let config = self.fixed.clone().ca_certificates(files.first().map(Certificate::from_pem));
        match files {
            [_, certificate, key] => config.identity(Identity::from_pem(certificate, key)),
            _ => config,
        }
    }
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Never print the key.
        f.write_str("Tls")
    }
}

/// Parts of the names of the alerts with which a node rejects a certificate.
const REJECTED: [&str; 4] = ["Certificate", "UnknownCA", "DecryptError", "AccessDenied"];
const REQUIRES_TLS: &str = "the node requires TLS";
const HAS_NO_TLS: &str = "the node does not use TLS";

/// Returns what to change if a [`tls_failure`] comes from the settings of the client, so that waiting does not help.
pub(crate) fn advice(failure: &str) -> Option<&'static str> {
    const PEER_PORT: &str = "this seems to be the port for other nodes; use the port for clients, 7400 by default";
    let known = [
        (REQUIRES_TLS, "the client needs the certificate of the CA, and a certificate of its own or a token"),
        (HAS_NO_TLS, "connect without certificates"),
        ("AccessDenied", PEER_PORT),
        ("CertificateRequired", PEER_PORT),
        ("NoApplicationProtocol", "this seems to be the HTTP port; use the port for clients, 7400 by default"),
    ];
    known.into_iter().find(|(sign, _)| failure.contains(sign)).map(|(_, advice)| advice)
}

/// Returns why a client and a node could not agree on a secure connection, if that is why the call failed. The call was not
/// executed then.
#[must_use]
pub fn tls_failure(status: &Status) -> Option<String> {
    if status.code() == Code::PermissionDenied {
        // The HTTP/2 error INADEQUATE_SECURITY. All other errors with this code have details.
        return Some(REQUIRES_TLS.to_owned());
    }
    // On an open connection, a TLS error says nothing about the calls: the answer to an executed one may be damaged.
    let is_connecting = causes(status).any(|e| e.is::<tonic::ConnectError>());
    causes(status).find_map(|e| {
        let text = e.to_string();
        if is_connecting && text.contains("InvalidContentType") {
            return Some(HAS_NO_TLS.to_owned());
        }
        let is_invalid = e.downcast_ref::<io::Error>().is_some_and(|e| e.kind() == ErrorKind::InvalidData);
        let alert = text.split_once("received fatal alert: ").map(|(_, alert)| alert);
        // The node checks the certificate of the client after the client has completed its part of the handshake.
        let is_rejected = alert.is_some_and(|alert| REJECTED.iter().any(|name| alert.contains(name)));
        (is_rejected || is_connecting && (is_invalid || alert.is_some())).then_some(text)
    })
}

/// Returns the errors that caused a status.
pub(crate) fn causes(status: &Status) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(std::error::Error::source(status), |e| e.source())
}
