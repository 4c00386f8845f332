//! The client that the commands share, and the size limits checked before a request is sent. The
//! client retries; commands must not.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use mainstay_client::{Client, Consistency, ReadOptions, StatusResponse, Tls};
use mainstay_engine::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use mainstay_node::codes::Exit;
use mainstay_node::net::{TlsFiles, read};
use mainstay_replication::driver::HAND_OVER_PATIENCE;
use mainstay_status as status;
use mainstay_status::format::file::expand_home;
use mainstay_status::format::time::{self, Moment};
use tokio::time::Instant;

use super::GlobalArgs;
use super::data::get::ReadArgs;
use super::failure::{Hint, usage};
use super::notation::Notation;

/// Time between two searches for the primary.
const POLL: Duration = Duration::from_millis(100);

/// The certificate of a node or a client. The variables for clients are not read by clap, because a node must not use
/// the certificate of the administrator who starts it.
#[derive(Clone, Debug, Default, Args)]
pub struct TlsArgs {
    /// Use TLS with this certificate (PEM); its key and ca.crt are in the same directory [env: MAINSTAY_TLS_CERT]
    #[arg(long, global = true, value_name = "FILE", help_heading = "Global options", hide_short_help = true)]
    pub(super) tls_cert: Option<PathBuf>,
    /// Private key, if it is in another directory [env: MAINSTAY_TLS_KEY]
    #[arg(long, global = true, value_name = "FILE", help_heading = "Global options", hide_short_help = true)]
    pub(super) tls_key: Option<PathBuf>,
    /// Certificate of the CA, if it is in another directory [env: MAINSTAY_TLS_CA]
    #[arg(long, global = true, value_name = "FILE", help_heading = "Global options", hide_short_help = true)]
    pub(super) tls_ca: Option<PathBuf>,
}

impl TlsArgs {
    /// Returns the TLS settings of a client, or `None` if it does not use TLS.
    fn client(&self) -> anyhow::Result<Option<Tls>> {
        let file = |flag: &Option<PathBuf>, variable| {
            flag.clone().or_else(|| std::env::var_os(variable).filter(|v| !v.is_empty()).map(expand_home))
        };
        let cert = file(&self.tls_cert, "MAINSTAY_TLS_CERT");
        let key = file(&self.tls_key, "MAINSTAY_TLS_KEY");
        let ca = file(&self.tls_ca, "MAINSTAY_TLS_CA");
        Ok(match (cert, ca) {
            (Some(cert), ca) => {
                let files = TlsFiles::new(cert, key, ca);
                Some(Tls::from_files(files.ca, files.cert, files.key)?)
            }
            (None, Some(ca)) => Some(Tls::from_ca_file(ca)?),
            (None, None) => None,
        })
    }
}

/// Returns the token of a client, if it has one. It never comes from an argument, because others can see those.
fn token(file: Option<&Path>) -> anyhow::Result<Option<String>> {
    let variable = std::env::var("MAINSTAY_TOKEN").ok().map(|token| token.replace('\u{feff}', ""));
    let Some(file) = file else { return Ok(variable.filter(|token| !token.is_empty())) };
    let token = String::from_utf8(read(file)?).map_err(|_| usage(format!("{} contains no token", file.display())))?;
    if token.trim().is_empty() {
        // A cluster without users accepts it. A command may create several clients.
        static WARNED: Once = Once::new();
        let advice = "`mainstay user token NAME` prints a new token";
        WARNED.call_once(|| crate::output::eprint(format!("warning: {} is empty; {advice}", file.display())));
    }
    Ok(Some(token))
}

/// Returns a client for the cluster named by the global options. It connects on first use.
pub(super) fn client(global: &GlobalArgs) -> anyhow::Result<Client> {
    client_with(global, global.timeout)
}

/// Returns a client with a longer timeout: in mode `async`, a switchover waits for the next primary to catch up.
pub(super) fn patient_client(global: &GlobalArgs) -> anyhow::Result<Client> {
    client_with(global, global.timeout + HAND_OVER_PATIENCE)
}

fn client_with(global: &GlobalArgs, timeout: Duration) -> anyhow::Result<Client> {
    let endpoints: Vec<String> =
        global.endpoints.iter().map(|e| e.trim().to_owned()).filter(|e| !e.is_empty()).collect();
    if endpoints.is_empty() {
        return Err(usage("no endpoint given; use --endpoints HOST:PORT or set MAINSTAY_ENDPOINTS"));
    }
    let mut builder = Client::builder().endpoints(endpoints).timeout(timeout);
    let tls = global.tls.client()?;
    if let Some(token) = token(global.token_file.as_deref())? {
        if tls.is_none() && !global.token_without_tls {
            return Err(usage(
                "a token needs TLS, because others could read it; pass --tls-ca, or --token-without-tls on a network that you trust",
            ));
        }
        builder = builder.token(token).token_without_tls();
    }
    if let Some(tls) = tls {
        builder = builder.tls(tls);
    }
    builder.connect().context("cannot create a client")
}

/// Returns the status of the primary. Waits for one until the timeout.
pub(super) async fn primary_status(global: &GlobalArgs) -> anyhow::Result<StatusResponse> {
    let client = client(global)?;
    let began = Instant::now();
    loop {
        let answers = status::ask(&client).await;
        if let Some((_, primary)) = status::primary(&answers) {
            return Ok(primary.clone());
        }
        if began.elapsed() >= global.timeout {
            let next = "look at `mainstay status`".into();
            return Err(Hint { what: no_primary(&answers), next, exit: Exit::Unavailable }.into());
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Says why no primary is among the answers.
pub(super) fn no_primary(answers: &[status::EndpointResponse]) -> String {
    let up = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
    let errors = answers.iter().filter_map(|(addr, answer)| Some(format!("{addr}: {}", answer.as_ref().err()?)));
    match up.max_by_key(|s| (s.epoch, !s.primary_addr.is_empty())) {
        Some(s) if s.primary_addr.is_empty() => "the cluster has no primary now".to_owned(),
        Some(s) => format!("cannot reach the last known primary at {}", s.primary_addr),
        None => format!("no node answers ({})", errors.collect::<Vec<_>>().join("; ")),
    }
}

/// Returns the options for a read. `lsn_at` returns the LSN of a time.
pub(super) async fn read_options(
    client: &Client,
    args: ReadArgs,
    lsn_at: impl AsyncFnOnce(u64) -> anyhow::Result<u64>,
) -> anyhow::Result<ReadOptions> {
    let any_node = if args.stale { Consistency::Stale } else { Consistency::Primary };
    let consistency = args.max_lag.map_or(any_node, Consistency::MaxLag);
    let at_lsn = match args.at {
        Some(moment) => find_moment(client, moment, lsn_at).await?.lsn,
        None => 0,
    };
    Ok(ReadOptions { consistency, at_lsn })
}

/// Warns if a time has not come yet, and returns whether that is so.
pub(super) fn warn_if_future(time_us: u64) -> bool {
    // The time may be that of a commit, and clocks differ a little.
    let is_future = time_us > time::now_us() + 1_000_000;
    if is_future {
        let then = time::utc_seconds(time_us);
        let now = time::utc_seconds(time::now_us());
        super::output::eprint(format!("warning: {then} is in the future, since it is {now} now; check the time zone"));
    }
    is_future
}

/// The position of a moment in the log.
pub(super) struct FoundMoment {
    pub(super) lsn: u64,
    /// A future moment stands for the present.
    pub(super) is_future: bool,
    /// Whether the moment is a time, and the time of the cluster is known to be wrong.
    pub(super) is_doubtful: bool,
}

/// Returns the position of a moment. `lsn_at` returns the LSN of a time.
pub(super) async fn find_moment(
    client: &Client,
    moment: Moment,
    lsn_at: impl AsyncFnOnce(u64) -> anyhow::Result<u64>,
) -> anyhow::Result<FoundMoment> {
    match moment {
        Moment::Lsn(lsn) => {
            if lsn.abs_diff(time::now_us() / 1_000_000) < 30 * 86_400 {
                super::output::eprint(format!("{lsn} is read as an LSN; for a Unix time, write @{lsn}"));
            }
            Ok(FoundMoment { lsn, is_future: false, is_doubtful: false })
        }
        Moment::Time(us) => {
            // Not every user may see the status.
            let findings = status::ClusterOverview::new(&status::ask(client).await).findings;
            let differs = findings.into_iter().find(|f| f.kind == status::Kind::TimeDiffers).map(|f| f.text);
            if let Some(differs) = &differs {
                super::output::eprint(format!("warning: this may be another moment than you mean, because {differs}"));
            }
            // If the time of the cluster is ahead, a later write may show that the moment has passed there.
            let newest = client.lsn_at(0).await?;
            match lsn_at(us).await? {
                0 => anyhow::bail!("there was no data yet at {}; choose a later time", time::utc(us)),
                lsn => Ok(FoundMoment {
                    lsn,
                    is_future: lsn >= newest && warn_if_future(us),
                    is_doubtful: differs.is_some(),
                }),
            }
        }
    }
}

/// Checks the size of a key.
///
/// # Errors
/// Returns the size and the limit.
pub(super) fn check_key(key: &[u8]) -> Result<(), String> {
    match key.len() {
        n if n > KEY_BYTES_MAX => Err(format!("the key has {n} bytes; the limit is {KEY_BYTES_MAX}")),
        _ => Ok(()),
    }
}

/// Checks the size of a value.
///
/// # Errors
/// Returns the size and the limit.
pub(super) fn check_value(value: &[u8]) -> Result<(), String> {
    let n = value.len();
    if n > VALUE_BYTES_MAX {
        return Err(format!("the value has {n} bytes; the limit is {VALUE_BYTES_MAX} (16 MiB)"));
    }
    Ok(())
}

/// Returns a value from the command line. `-` reads it from stdin, up to the size limit.
pub(super) fn value(text: &str, notation: Notation) -> anyhow::Result<Vec<u8>> {
    let bytes = if text == "-" {
        let mut bytes = Vec::new();
        let max = VALUE_BYTES_MAX as u64 + 1;
        std::io::stdin().lock().take(max).read_to_end(&mut bytes).context("cannot read the value from stdin")?;
        bytes
    } else {
        notation.decode(text)?
    };
    check_value(&bytes).map_err(usage)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_errors_name_the_limit() {
        assert!(check_key(b"").is_ok());
        assert!(check_key(&vec![0; KEY_BYTES_MAX]).is_ok());
        assert!(check_key(&vec![0; KEY_BYTES_MAX + 1]).unwrap_err().contains("65535"));
        assert!(check_value(&vec![0; VALUE_BYTES_MAX + 1]).unwrap_err().contains("16 MiB"));
    }
}
