//! The certificate of a node: loading it, checking it, and replacing it without a restart.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context, bail};
use jiff::Timestamp;
use mainstay_client::Tls as ClientTls;
use mainstay_tasks::spawn_blocking;
use parking_lot::Mutex;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig, SignatureScheme,
};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tonic::transport::{Certificate as PemCertificate, ClientTlsConfig, Identity};

use super::certificate::expiry;
use super::validity::{CertificateValidity, has_passed};
use super::{CallerCertificate, CertificateKind, PortOptions};
use crate::events::{self, EventLog};

/// Time between two checks for new certificate files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// The log warns this long before the certificate expires, and then once a day.
const WARN_BEFORE: Duration = Duration::from_secs(30 * 86_400);
const WARN_INTERVAL: Duration = Duration::from_secs(86_400);
/// Maximum size of a certificate file in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The files of a certificate, in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate, followed by intermediate ones, if any.
    pub cert: PathBuf,
    /// The private key of the certificate.
    pub key: PathBuf,
    /// The certificates of the CA that signs the certificates of all nodes and clients.
    pub ca: PathBuf,
}

impl TlsFiles {
    /// Completes the path of a certificate. By default, the key is the file with the ending `.key`, and the CA is
    /// `ca.crt` in the same directory.
    #[must_use]
    pub fn new(cert: PathBuf, key: Option<PathBuf>, ca: Option<PathBuf>) -> Self {
        let key = key.unwrap_or_else(|| cert.with_extension("key"));
        let ca = ca.unwrap_or_else(|| cert.with_file_name("ca.crt"));
        Self { cert, key, ca }
    }

    /// Reads the files.
    ///
    /// # Errors
    /// A file is missing, cannot be read, or is too large.
    pub fn read(&self) -> anyhow::Result<Pem> {
        Ok(Pem { cert: read(&self.cert)?, key: read(&self.key)?, ca: read(&self.ca)? })
    }
}

/// Reads a file with a certificate, a key or a token. These are ASCII, so dropping all other bytes and the zeros converts UTF-16
/// and removes byte order marks, also where several files were joined.
///
/// # Errors
/// The file is missing, cannot be read, or is too large.
#[expect(clippy::disallowed_methods, reason = "the operator's files, not those of the store")]
pub fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    use std::io::Read;
    let cannot = || format!("cannot read {}", path.display());
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .with_context(cannot)?
        .take(FILE_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .with_context(cannot)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        bail!("{} is too large for a certificate", path.display());
    }
    bytes.retain(|byte| (1..0x80).contains(byte));
    Ok(bytes)
}

/// The contents of certificate files.
#[derive(Clone, PartialEq, Eq)]
pub struct Pem {
    /// The certificate, followed by intermediate ones, if any.
    pub cert: Vec<u8>,
    /// The private key of the certificate.
    pub key: Vec<u8>,
    /// The certificates of the CA.
    pub ca: Vec<u8>,
}

impl std::fmt::Debug for Pem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Never print the key.
        f.write_str("Pem")
    }
}

#[derive(Debug)]
struct LoadedCertificate {
    /// Number of certificates that were loaded before this one.
    version: u64,
    pem: Pem,
    /// Checks that one of the CAs has signed the certificate of a caller.
    callers: Arc<dyn ClientCertVerifier>,
    /// The settings of the ports that everybody may use, and of those that only nodes may use.
    for_all: ServerConfig,
    for_nodes: ServerConfig,
    /// The settings for connections to other nodes.
    outgoing: Arc<ClientTlsConfig>,
    expires: Timestamp,
}

/// The TLS settings of a node. They follow the certificate files.
#[derive(Debug)]
pub struct Tls {
    files: TlsFiles,
    loaded: watch::Sender<Arc<LoadedCertificate>>,
    peers: Mutex<Vec<PeerCertificate>>,
}

/// The certificate of an open connection from another node.
#[derive(Debug)]
struct PeerCertificate {
    ip: IpAddr,
    name: String,
    validity: Weak<CertificateValidity>,
}

/// The settings for connections to other nodes.
pub(super) struct OutgoingTls {
    pub(super) config: Arc<ClientTlsConfig>,
    /// Changes with each new certificate.
    pub(super) version: u64,
}

impl Tls {
    /// Loads and checks the certificate.
    ///
    /// # Errors
    /// A file cannot be read, or other nodes would reject the certificate.
    pub fn load(files: &TlsFiles) -> anyhow::Result<Arc<Self>> {
        let loaded = load(&files.read()?, 0).with_context(|| format!("cannot use {}", files.cert.display()))?;
        Ok(Arc::new(Self {
            files: files.clone(),
            loaded: watch::Sender::new(Arc::new(loaded)),
            peers: Mutex::default(),
        }))
    }

    /// Returns when the node's certificate expires.
    #[must_use]
    pub fn expires(&self) -> Timestamp {
        self.loaded.borrow().expires
    }

    /// Says that the certificate of this node, or of one that is connected to it, has expired. Open connections between nodes
    /// stay, but a failover needs new ones.
    #[must_use]
    pub fn expired(&self) -> Option<String> {
        const EFFECT: &str = "so new connections fail, and a failover may fail, too";
        if has_passed(self.expires()) {
            let file = self.files.cert.display();
            return Some(format!("the certificate of this node has expired, {EFFECT}; replace {file}"));
        }
        let peers = self.peers.lock();
        // Only the newest connection of a node counts. An older one may have been opened before a renewal.
        let newest: BTreeMap<_, _> = peers
            .iter()
            .filter_map(|PeerCertificate { ip, name, validity }| Some(((ip, name), validity.upgrade()?)))
            .collect();
        let ((ip, name), _) = newest.iter().find(|(_, validity)| validity.has_expired())?;
        Some(format!("the certificate {name:?} of the node at {ip} has expired, {EFFECT}; replace it"))
    }

    /// Remembers the certificate of another node while its connection is open.
    pub(super) fn add_peer(&self, ip: IpAddr, certificate: &CallerCertificate) {
        let mut peers = self.peers.lock();
        peers.retain(|peer| peer.validity.strong_count() > 0);
        peers.push(PeerCertificate {
            ip,
            name: certificate.name.clone(),
            validity: Arc::downgrade(&certificate.validity),
        });
    }

    /// Waits until no CA of this node has signed a certificate that was valid at the time `at`.
    pub(super) async fn ca_removed(&self, chain: &[CertificateDer<'_>], at: UnixTime) {
        let Some((own, intermediates)) = chain.split_first() else { return };
        let is_removed =
            |l: &Arc<LoadedCertificate>| l.version > 0 && l.callers.verify_client_cert(own, intermediates, at).is_err();
        // This cannot fail, because `self` holds the sender.
        let _ = self.loaded.subscribe().wait_for(is_removed).await;
    }

    /// Returns a future that is ready when the node uses other files than now.
    pub(super) fn renewed(&self) -> impl Future<Output = ()> + use<> {
        let mut loaded = self.loaded.subscribe();
        async move { drop(loaded.changed().await) }
    }

    /// Returns the certificates of the CA, in PEM format.
    pub(crate) fn ca(&self) -> Vec<u8> {
        self.loaded.borrow().pem.ca.clone()
    }

    pub(super) fn outgoing(&self) -> OutgoingTls {
        let loaded = self.loaded.borrow();
        OutgoingTls { config: Arc::clone(&loaded.outgoing), version: loaded.version }
    }

    pub(super) fn acceptor(&self, port: PortOptions) -> TlsAcceptor {
        let loaded = self.loaded.borrow();
        let mut config = if port.is_for_nodes { loaded.for_nodes.clone() } else { loaded.for_all.clone() };
        config.alpn_protocols = port.alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
        TlsAcceptor::from(Arc::new(config))
    }

    /// Loads changed files, and warns before the certificate expires. Never ends.
    pub async fn follow_files(&self, events: &EventLog) {
        let mut rejected = None;
        let mut warned: Option<tokio::time::Instant> = None;
        loop {
            let files = self.files.clone();
            let read = spawn_blocking(move || files.read().map_err(|e| format!("{e:#}"))).await;
            if let Ok(read) = read {
                // Rejected files are tried again, because a certificate may not be valid yet by this node's clock.
                match self.replace(&read, events) {
                    Ok(is_new) => {
                        rejected = None;
                        warned = warned.filter(|_| !is_new);
                    }
                    Err(_) if rejected.as_ref() == Some(&read) => {}
                    Err(why) => {
                        let file = self.files.cert.display();
                        let text = format!("cannot use the new certificate in {file}; keeping the old one: {why}");
                        events.emit(events::Kind::CertificateRejected, text);
                        rejected = Some(read);
                    }
                }
            }
            #[expect(clippy::disallowed_methods, reason = "TLS judges certificates by the clock of the system")]
            let left = Timestamp::now().duration_until(self.expires());
            let is_soon = left < jiff::SignedDuration::try_from(WARN_BEFORE).unwrap_or_default();
            if is_soon && warned.is_none_or(|at| at.elapsed() > WARN_INTERVAL) {
                warned = Some(tokio::time::Instant::now());
                let file = self.files.cert.display();
                let expires = self.expires();
                let text = format!("the certificate of this node expires at {expires}; replace {file}");
                events.emit(events::Kind::CertificateExpiring, text);
            }
            tokio::time::sleep(RELOAD_INTERVAL).await;
        }
    }

    /// Uses these files from now on. Returns whether they are new.
    fn replace(&self, read: &Result<Pem, String>, events: &EventLog) -> Result<bool, String> {
        let pem = read.as_ref().map_err(Clone::clone)?;
        let old = Arc::clone(&self.loaded.borrow());
        if old.pem == *pem {
            return Ok(false);
        }
        let loaded = load(pem, old.version + 1).map_err(|e| format!("{e:#}"))?;
        let file = self.files.cert.display();
        let text = format!("using the new certificate in {file}, which expires at {}", loaded.expires);
        self.loaded.send_replace(Arc::new(loaded));
        events.emit(events::Kind::CertificateReloaded, text);
        Ok(true)
    }
}

/// Returns the cryptography for all TLS connections and secrets of the program.
#[must_use]
#[expect(deprecated, reason = "rustls prefers aws-lc, a large C library that each build would have to compile")]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

fn load(pem: &Pem, version: u64) -> anyhow::Result<LoadedCertificate> {
    let provider = Arc::new(crypto_provider());
    let chain = certificates(&pem.cert).context("the certificate file is malformed")?;
    let mut roots = RootCertStore::empty();
    for root in certificates(&pem.ca).context("the file of the CA is malformed")? {
        roots.add(root).context("the file of the CA is malformed")?;
    }
    let roots = Arc::new(roots);
    let own = chain.first().context("the certificate file is empty")?;
    let intermediates = chain.get(1..).unwrap_or_default();
    check(own, intermediates, &roots, &provider)?;
    let callers = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build()?;
    callers.verify_client_cert(own, intermediates, UnixTime::now()).map_err(with_advice)?;
    let expires = expiry(own, intermediates).context("the certificate has no end date")?;
    let config = |is_for_nodes| server_config(is_for_nodes, &chain, &pem.key, &roots, &provider);
    let outgoing = ClientTlsConfig::new()
        .ca_certificate(PemCertificate::from_pem(&pem.ca))
        .identity(Identity::from_pem(&pem.cert, &pem.key))
        .domain_name(ClientTls::NODE_NAME);
    Ok(LoadedCertificate {
        version,
        pem: pem.clone(),
        callers,
        for_all: config(false)?,
        for_nodes: config(true)?,
        outgoing: Arc::new(outgoing),
        expires,
    })
}

fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, rustls::pki_types::pem::Error> {
    CertificateDer::pem_slice_iter(pem).collect()
}

/// Fails if other nodes would reject this node's certificate when they connect to it.
fn check(
    own: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &Arc<RootCertStore>,
    provider: &Arc<CryptoProvider>,
) -> anyhow::Result<()> {
    if CallerCertificate::parse(own, intermediates).is_none_or(|c| c.kind != CertificateKind::Node) {
        bail!("it is not the certificate of a node; create one with `mainstay cert create-node`");
    }
    let name = ServerName::try_from(ClientTls::NODE_NAME).context("invalid name")?;
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::clone(roots), Arc::clone(provider)).build()?;
    verifier.verify_server_cert(own, intermediates, &name, &[], UnixTime::now()).map_err(with_advice)?;
    Ok(())
}

/// Adds advice to the reason why the node's own certificate is invalid.
fn with_advice(e: rustls::Error) -> anyhow::Error {
    use CertificateError::{InvalidPurpose, InvalidPurposeContext};
    if matches!(e, rustls::Error::InvalidCertificate(InvalidPurpose | InvalidPurposeContext { .. })) {
        let advice = "a node accepts and opens connections, so its certificate needs the extended key usages serverAuth \
                      and clientAuth";
        return anyhow::Error::new(e).context(advice);
    }
    e.into()
}

fn server_config(
    is_for_nodes: bool,
    chain: &[CertificateDer<'static>],
    key: &[u8],
    roots: &Arc<RootCertStore>,
    provider: &Arc<CryptoProvider>,
) -> anyhow::Result<ServerConfig> {
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), Arc::clone(provider));
    // Clients without a certificate use a token.
    let verifier = if is_for_nodes { verifier } else { verifier.allow_unauthenticated() };
    let verifier = Arc::new(SubjectVerifier { chain: verifier.build()?, is_for_nodes });
    let key = PrivateKeyDer::from_pem_slice(key).context("the key file is malformed")?;
    let mut config = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain.to_vec(), key)
        .context("the key does not belong to the certificate")?;
    // Every connection must prove again that its certificate is valid.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Verifies a certificate and also its subject: only nodes may use the port for peers.
#[derive(Debug)]
struct SubjectVerifier {
    chain: Arc<dyn ClientCertVerifier>,
    is_for_nodes: bool,
}

impl ClientCertVerifier for SubjectVerifier {
    fn offer_client_auth(&self) -> bool {
        self.chain.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.chain.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.chain.verify_client_cert(end_entity, intermediates, now)?;
        match CallerCertificate::parse(end_entity, intermediates) {
            Some(c) if !self.is_for_nodes || c.kind == CertificateKind::Node => Ok(verified),
            _ => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        self.chain.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        self.chain.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}
