//! The connection to the etcd that is imported. It sends no request that changes a key or a lease.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use futures::{StreamExt, stream};
use mainstay_node::codes::Exit;
use mainstay_node::net::read;
use mainstay_proto::etcd::auth_client::AuthClient;
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::lease_client::LeaseClient;
use mainstay_proto::etcd::watch_client::WatchClient;
use mainstay_proto::etcd::watch_request::RequestUnion;
use mainstay_proto::etcd::{
    AuthenticateRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest, RangeRequest, RangeResponse, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use prost::Message;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::failure::{Hint, usage};

/// The first key of the keyspace. As the end of a range, it means all later keys.
pub(super) const ALL: &[u8] = b"\0";
/// Intended size of a page. etcd limits only the number of keys, so that number follows the size of the page before.
const PAGE_BYTES: usize = 4 << 20;
const PAGE_KEYS_MAX: usize = 10_000;
/// Maximum size of an answer of etcd.
const MESSAGE_BYTES_MAX: usize = 128 << 20;
const PASSWORD: &str = "MAINSTAY_ETCD_PASSWORD";

/// How to reach etcd.
#[derive(Debug, Args)]
pub(super) struct SourceArgs {
    /// Copy a running etcd, and follow its changes until Ctrl-C; separate its members by commas
    #[arg(long, value_name = "etcd://HOST:PORT", conflicts_with_all = ["file", "batch_records", "parallel", "key_column"])]
    from: Option<String>,
    /// Use TLS for etcd, and trust this CA (PEM)
    #[arg(long, value_name = "FILE", conflicts_with = "file")]
    from_ca: Option<PathBuf>,
    /// Client certificate for etcd (PEM)
    #[arg(long, value_name = "FILE", requires_all = ["from_ca", "from_key"])]
    from_cert: Option<PathBuf>,
    /// Private key of that certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<PathBuf>,
    /// User name for etcd; set MAINSTAY_ETCD_PASSWORD to the password
    #[arg(long, value_name = "NAME", conflicts_with = "file")]
    from_user: Option<String>,
}

impl SourceArgs {
    fn member(&self, url: &str) -> anyhow::Result<Endpoint> {
        // The message must not repeat the URL, which may contain a password.
        let invalid = || usage("--from must be etcd://HOST:PORT, without a path or a user; see also --from-user");
        let (scheme, addr) = url.trim().split_once("://").unwrap_or(("etcd", url.trim()));
        let addr = addr.trim_end_matches('/');
        let has_port =
            addr.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
        if !matches!(scheme, "etcd" | "http" | "https") || !has_port || addr.contains(['@', '/']) {
            return Err(invalid());
        }
        let Some(ca) = &self.from_ca else {
            ensure!(scheme != "https", usage("https needs the certificate of etcd's CA in --from-ca"));
            return Endpoint::from_shared(format!("http://{addr}")).map_err(|_| invalid());
        };
        let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(ca)?));
        if let (Some(cert), Some(key)) = (&self.from_cert, &self.from_key) {
            tls = tls.identity(Identity::from_pem(read(cert)?, read(key)?));
        }
        let member = Endpoint::from_shared(format!("https://{addr}")).map_err(|_| invalid())?;
        let host = member.uri().host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        member.tls_config(tls.domain_name(host)).context("cannot use --from-ca, --from-cert and --from-key")
    }

    fn login(&self) -> anyhow::Result<Option<AuthenticateRequest>> {
        let Some(name) = self.from_user.clone() else { return Ok(None) };
        let password =
            std::env::var(PASSWORD).map_err(|_| usage(format!("--from-user needs the password in {PASSWORD}")))?;
        Ok(Some(AuthenticateRequest { name, password }))
    }
}

#[derive(Clone, Copy)]
struct SeenRevision {
    cluster_id: u64,
    revision: i64,
}

/// An etcd cluster, and the connection to one of its members.
pub(super) struct EtcdSource {
    /// The members of etcd. The last one is connected.
    members: Vec<Endpoint>,
    channel: Channel,
    timeout: Duration,
    login: Option<AuthenticateRequest>,
    token: Option<AsciiMetadataValue>,
    /// What etcd has reported last.
    seen: Option<SeenRevision>,
    page_keys: usize,
}

impl EtcdSource {
    pub(super) fn new(args: &SourceArgs, timeout: Duration) -> anyhow::Result<Self> {
        // etcd closes connections that send more than one ping in five seconds.
        let with_pings = |member: Endpoint| member.http2_keep_alive_interval(Duration::from_secs(10));
        let urls = args.from.as_deref().unwrap_or_default().split(',');
        let members = urls.map(|url| args.member(url).map(with_pings)).collect::<anyhow::Result<Vec<_>>>()?;
        let channel = members[0].connect_lazy();
        Ok(Self { members, channel, timeout, login: args.login()?, token: None, seen: None, page_keys: 16 })
    }

    /// Connects to the next member that answers. Returns the current revision.
    pub(super) async fn connect(&mut self) -> anyhow::Result<i64> {
        for _ in 1..self.members.len() {
            match self.connect_next().await {
                Err(e) if e.downcast_ref::<Hint>().is_some_and(|hint| hint.exit == Exit::Unavailable) => {}
                result => return result,
            }
        }
        self.connect_next().await
    }

    async fn connect_next(&mut self) -> anyhow::Result<i64> {
        self.channel = self.members[0].connect_lazy();
        self.members.rotate_left(1);
        self.token = None;
        if let Some(login) = self.login.clone() {
            let answer = self.answer(AuthClient::new(self.channel.clone()).authenticate(login)).await;
            self.token =
                Some(answer.map_err(|e| self.failed(&e))?.token.parse().context("etcd sent an invalid token")?);
        }
        self.revision().await
    }

    /// Returns the revision of the last acknowledged write.
    pub(super) async fn revision(&mut self) -> anyhow::Result<i64> {
        let answer = self.range(RangeRequest { key: ALL.into(), count_only: true, ..RangeRequest::default() }).await;
        let header = answer.map_err(|e| self.failed(&e))?.header.context("the answer of etcd has no revision")?;
        let continues =
            self.seen.is_none_or(|seen| seen.cluster_id == header.cluster_id && seen.revision <= header.revision);
        ensure!(
            continues,
            "etcd was restored or replaced during the import; to copy its new data, import again with --replace"
        );
        self.seen = Some(SeenRevision { cluster_id: header.cluster_id, revision: header.revision });
        Ok(header.revision)
    }

    /// Whether this is the etcd port of the Mainstay cluster with this ID. That port reports the first half of the ID.
    pub(super) fn is_port_of(&self, cluster_id: &str) -> bool {
        self.seen.is_some_and(|seen| cluster_id.starts_with(&format!("{:016x}", seen.cluster_id)))
    }

    /// Returns the next keys from `start` on.
    pub(super) async fn page(&mut self, start: &[u8], revision: i64) -> anyhow::Result<RangeResponse> {
        loop {
            let key = start.to_vec().into();
            let limit = i64::try_from(self.page_keys)?;
            match self
                .range(RangeRequest { key, range_end: ALL.into(), limit, revision, ..RangeRequest::default() })
                .await
            {
                Ok(page) => {
                    let fitting = PAGE_BYTES * page.kvs.len() / page.encoded_len().max(1);
                    self.page_keys = fitting.clamp(1, PAGE_KEYS_MAX).min(self.page_keys * 4);
                    return Ok(page);
                }
                // The page may be too large.
                Err(e)
                    if limit > 1
                        && matches!(e.code(), Code::OutOfRange | Code::ResourceExhausted | Code::DeadlineExceeded) =>
                {
                    self.page_keys = 1;
                }
                Err(e) => return Err(self.failed(&e)),
            }
        }
    }

    /// Watches all keys.
    pub(super) async fn watch(&self, start_revision: i64) -> anyhow::Result<Streaming<WatchResponse>> {
        let create = WatchCreateRequest {
            key: ALL.into(),
            range_end: ALL.into(),
            start_revision,
            fragment: true,
            // In Mainstay, some revisions change no key.
            progress_notify: true,
            ..WatchCreateRequest::default()
        };
        let requests = stream::iter([WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }]);
        let mut client = WatchClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        self.answer(client.watch(self.request(requests.chain(stream::pending())))).await.map_err(|e| self.failed(&e))
    }

    /// Returns the leases that the connected member knows. It may lag behind the others.
    pub(super) async fn leases(&self) -> anyhow::Result<impl Iterator<Item = i64>> {
        let mut client = LeaseClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let answer = self.answer(client.lease_leases(self.request(LeaseLeasesRequest {}))).await;
        Ok(answer.map_err(|e| self.failed(&e))?.leases.into_iter().map(|lease| lease.id))
    }

    /// Returns the full time to live of a lease, or `None` if it has ended.
    pub(super) async fn granted_ttl(&self, id: i64) -> anyhow::Result<Option<Duration>> {
        let request = self.request(LeaseTimeToLiveRequest { id, keys: false });
        let answer = self.answer(LeaseClient::new(self.channel.clone()).lease_time_to_live(request)).await;
        let seconds = answer.map_err(|e| self.failed(&e))?.granted_ttl;
        Ok((seconds > 0).then(|| Duration::from_secs(seconds.unsigned_abs())))
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let mut client = KvClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        self.answer(client.range(self.request(request))).await
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    async fn answer<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
        let answer = tokio::time::timeout(self.timeout, call).await;
        answer.map_err(|_| Status::deadline_exceeded("no answer in time"))?.map(Response::into_inner)
    }

    /// Describes an error of etcd. Its exit code is `Unavailable` if another attempt can succeed.
    pub(super) fn failed(&self, status: &Status) -> anyhow::Error {
        let member = self.members.last().and_then(|member| member.uri().authority()).map_or("", |addr| addr.as_str());
        let causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
        let message = if status.message().is_empty() { status.code().description() } else { status.message() };
        let why = causes.last().map_or_else(|| message.to_owned(), ToString::to_string);
        // etcd asks for a new login with this text after its users have changed.
        let is_final = !why.contains("revision of auth store is old");
        let (next, exit) = match status.code() {
            Code::InvalidArgument | Code::PermissionDenied | Code::FailedPrecondition if is_final => (
                format!(
                    "if etcd has users, name one with the role root in --from-user, and its password in {PASSWORD}"
                ),
                Exit::Failed,
            ),
            _ => {
                let next = "check that this is the client port of a running etcd; with TLS, check --from-ca, --from-cert and --from-key";
                (next.to_owned(), Exit::Unavailable)
            }
        };
        Hint { what: format!("cannot read from etcd at {member}: {why:?}"), next, exit }.into()
    }
}
