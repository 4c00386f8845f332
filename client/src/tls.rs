//! The certificates that a client uses.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Status};

use crate::tls_files::{PemFiles, ascii};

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
    fixed: Pems,
    /// The CA, and possibly the certificate and the key of the client.
    files: Option<Arc<Mutex<PemFiles>>>,
}

/// The PEM data from which the settings of a connection are built.
#[derive(Clone, Default)]
struct Pems {
    ca: Vec<u8>,
    identity: Option<IdentityPems>,
}

/// The certificate and the private key of the client.
#[derive(Clone)]
struct IdentityPems {
    certificate: Vec<u8>,
    key: Vec<u8>,
}

impl Pems {
    fn with(&self, files: &[Vec<u8>]) -> Self {
        match files {
            [ca, certificate, key] => Self {
                ca: ca.clone(),
                identity: Some(IdentityPems { certificate: certificate.clone(), key: key.clone() }),
            },
            [ca] => Self { ca: ca.clone(), identity: self.identity.clone() },
            _ => self.clone(),
        }
    }

    fn for_grpc(self) -> ClientTlsConfig {
        let config = ClientTlsConfig::new().domain_name(Tls::NODE_NAME).ca_certificate(Certificate::from_pem(self.ca));
        match self.identity {
            Some(IdentityPems { certificate, key }) => config.identity(Identity::from_pem(certificate, key)),
            None => config,
        }
    }

    fn for_frames(self) -> Result<ClientConfig, Box<dyn std::error::Error + Send + Sync>> {
        let certificates = |pem: &[u8]| CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates(&self.ca)?);
        // Like gRPC, this uses the cryptography that the program has chosen.
        let chosen = crypto::CryptoProvider::get_default().cloned();
        #[allow(
            deprecated,
            reason = "rustls prefers aws-lc, a large C library; a program can install that as its default"
        )]
        let provider = chosen.unwrap_or_else(|| crypto::ring::default_provider().into());
        let config = ClientConfig::builder_with_provider(provider);
        let config = config.with_safe_default_protocol_versions()?.with_root_certificates(roots);
        Ok(match self.identity {
            Some(IdentityPems { certificate, key }) => {
                config.with_client_auth_cert(certificates(&certificate)?, PrivateKeyDer::from_pem_slice(&key)?)?
            }
            None => config.with_no_client_auth(),
        })
    }
}

impl Tls {
    /// The DNS name in the certificate of every node. The client checks this name instead of the node's address, so
    /// that certificates stay valid when addresses change.
    pub const NODE_NAME: &str = "node.mainstay.internal";

    /// Accepts nodes whose certificate is signed by this CA.
    #[must_use]
    pub fn new(ca: impl AsRef<[u8]>) -> Self {
        Self { fixed: Pems { ca: ascii(ca.as_ref()), identity: None }, files: None }
    }

    /// Reads the CA, the certificate of this client and its key from files. When they are renewed, the client connects again
    /// with the new ones. A call checks the files if no call has done so for a second.
    ///
    /// # Errors
    /// A file cannot be read, or is not in PEM format.
    pub fn from_files(ca: impl AsRef<Path>, certificate: impl AsRef<Path>, key: impl AsRef<Path>) -> io::Result<Self> {
        Self::following(&[ca.as_ref(), certificate.as_ref(), key.as_ref()])
    }

    /// Like [`Tls::from_files`], but reads only the CA, for a client that has a token instead of a certificate.
    ///
    /// # Errors
    /// The file cannot be read, or is not in PEM format.
    pub fn from_ca_file(ca: impl AsRef<Path>) -> io::Result<Self> {
        Self::following(&[ca.as_ref()])
    }

    fn following(paths: &[&Path]) -> io::Result<Self> {
        let files = Some(Arc::new(Mutex::new(PemFiles::read(paths)?)));
        Ok(Self { fixed: Pems::default(), files })
    }

    /// Identifies this client by a certificate and its private key.
    #[must_use]
    pub fn identity(mut self, certificate: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Self {
        self.fixed.identity = Some(IdentityPems { certificate: ascii(certificate.as_ref()), key: ascii(key.as_ref()) });
        self
    }

    /// Returns a number that grows when the files are renewed.
    pub(crate) fn version(&self) -> u64 {
        let Some(files) = &self.files else { return 0 };
        let mut files = files.lock().unwrap_or_else(PoisonError::into_inner);
        // This checks that the key belongs to the certificate, and does not connect.
        files.refresh(|new| {
            Endpoint::from_static("https://localhost").tls_config(self.fixed.with(new).for_grpc()).is_ok()
        });
        files.version
    }

    pub(crate) fn config(&self) -> ClientTlsConfig {
        self.pems().for_grpc()
    }

    /// Secures a connection that does not carry HTTP/2.
    pub(crate) async fn connect(&self, tcp: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let config = self.pems().for_frames().map_err(io::Error::other)?;
        let name = ServerName::try_from(Self::NODE_NAME).map_err(io::Error::other)?;
        tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, tcp).await
    }

    fn pems(&self) -> Pems {
        let Some(files) = &self.files else { return self.fixed.clone() };
        self.fixed.with(&files.lock().unwrap_or_else(PoisonError::into_inner).contents)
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

/// How the endpoints or the TLS settings of a client fail to match a node. Waiting does not help then.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TlsMismatch {
    /// The node requires TLS, and the client does not use it.
    NodeRequiresTls,
    /// The client uses TLS, and the node does not.
    NodeHasNoTls,
    /// The endpoint seems to be the port for other nodes.
    PeerPort,
    /// The endpoint seems to be the HTTP port.
    HttpPort,
}

impl TlsMismatch {
    /// Recognizes the wrong kind of port by the alert that the TLS library names in its error.
    fn of_alert(text: &str) -> Option<Self> {
        if text.contains("AccessDenied") || text.contains("CertificateRequired") {
            return Some(Self::PeerPort);
        }
        text.contains("NoApplicationProtocol").then_some(Self::HttpPort)
    }

    /// Returns what the user has to change.
    pub(crate) const fn advice(self) -> &'static str {
        match self {
            Self::NodeRequiresTls => {
                "the client needs the certificate of the CA, and a certificate of its own or a token"
            }
            Self::NodeHasNoTls => "connect without certificates",
            Self::PeerPort => "this seems to be the port for other nodes; use the port for clients, 7400 by default",
            Self::HttpPort => "this seems to be the HTTP port; use the port for clients, 7400 by default",
        }
    }
}

/// Why a client and a node could not agree on a secure connection.
pub(crate) struct TlsFailure {
    pub(crate) text: String,
    pub(crate) mismatch: Option<TlsMismatch>,
}

impl TlsFailure {
    /// Returns `None` if the call has failed for another reason.
    pub(crate) fn of(status: &Status) -> Option<Self> {
        if status.code() == Code::PermissionDenied {
            // The HTTP/2 error INADEQUATE_SECURITY. All other errors with this code have details.
            return Some(Self {
                text: "the node requires TLS".to_owned(),
                mismatch: Some(TlsMismatch::NodeRequiresTls),
            });
        }
        // On an open connection, a TLS error says nothing about the calls: the answer to an executed one may be damaged.
        let is_connecting = causes(status).any(|e| e.is::<tonic::ConnectError>());
        causes(status).find_map(|e| {
            let text = e.to_string();
            if is_connecting && text.contains("InvalidContentType") {
                let text = "the node does not use TLS".to_owned();
                return Some(Self { text, mismatch: Some(TlsMismatch::NodeHasNoTls) });
            }
            let is_invalid = e.downcast_ref::<io::Error>().is_some_and(|e| e.kind() == ErrorKind::InvalidData);
            let alert = text.split_once("received fatal alert: ").map(|(_, alert)| alert);
            // The node checks the certificate of the client after the client has completed its part of the handshake.
            let is_rejected = alert.is_some_and(|alert| REJECTED.iter().any(|name| alert.contains(name)));
            let has_failed = is_rejected || is_connecting && (is_invalid || alert.is_some());
            has_failed.then(|| Self { mismatch: TlsMismatch::of_alert(&text), text })
        })
    }
}

/// Returns why a client and a node could not agree on a secure connection, if that is why the call failed. The call was not
/// executed then.
#[must_use]
pub fn tls_failure(status: &Status) -> Option<String> {
    TlsFailure::of(status).map(|failure| failure.text)
}

pub(crate) fn causes(status: &Status) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(std::error::Error::source(status), |e| e.source())
}
