//! Connections to other clusters. They check the other cluster's certificate with its own CA, and present none.

use std::time::Duration;

use mainstay_client::{Tls, tls_failure};
use mainstay_proto::v1::ErrorDetail;
use mainstay_proto::v1::links_client::LinksClient;
use prost::Message;
use tonic::Status;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};

use super::MESSAGE_BYTES_MAX;
use crate::service::{Class, Code, Failure};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of bytes that can be on their way. With a delay of 100 ms, a link can copy 80 MiB a second.
const WINDOW_BYTES: u32 = 8 << 20;

/// Returns a client for one node. `ca` is empty if the cluster does not use TLS.
pub(super) fn dial(address: &str, ca: &[u8]) -> Result<LinksClient<Channel>, Failure> {
    let failed = |e| Failure::bad(format!("cannot connect to {address}: {:#}", anyhow::Error::new(e)));
    let scheme = if ca.is_empty() { "http" } else { "https" };
    let mut endpoint = Endpoint::from_shared(format!("{scheme}://{address}")).map_err(failed)?;
    if !ca.is_empty() {
        let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)).domain_name(Tls::NODE_NAME);
        endpoint = endpoint.tls_config(tls.timeout(CONNECT_TIMEOUT)).map_err(failed)?;
    }
    let channel = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(Duration::from_secs(1))
        .keep_alive_timeout(Duration::from_secs(4))
        .tcp_nodelay(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .connect_lazy();
    Ok(LinksClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

/// Converts the error of a call. Its code is `NotPrimary` if the node is not the primary.
pub(super) fn failure(address: &str, status: &Status) -> Failure {
    let detail = ErrorDetail::decode(status.details()).unwrap_or_default();
    let (code, class) = match detail.class.as_str() {
        _ if detail.code == Code::NotPrimary.as_str() => (Code::NotPrimary, Class::NotExecuted),
        "never_retry" => (Code::BadRequest, Class::NeverRetry),
        _ => (Code::NotReady, Class::NotExecuted),
    };
    let why = match tls_failure(status) {
        _ if !detail.code.is_empty() => status.message().to_owned(),
        _ if status.code() == tonic::Code::Unimplemented => {
            "its release has no links, or this is not its port for clients".into()
        }
        Some(why) => why,
        None => {
            let causes = std::iter::successors(std::error::Error::source(status), |e| e.source());
            causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string)
        }
    };
    Failure::new(code, class, format!("{address}: {why}"))
}

/// The failure of a call that has taken too long.
pub(super) fn no_answer(address: &str) -> Failure {
    Failure::new(Code::NotReady, Class::NotExecuted, format!("{address} does not answer"))
}

/// Returns the failure that says more about a cluster. Most of its nodes only say that they are not the primary.
pub(super) fn more_telling(old: Option<Failure>, new: Failure) -> Failure {
    let rank = |f: &Failure| (f.class == Class::NeverRetry, f.code != Code::NotPrimary);
    old.filter(|old| rank(old) >= rank(&new)).unwrap_or(new)
}
