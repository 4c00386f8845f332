//! `mainstay user quota`: limits the load that a user may cause.

use clap::Args;
use mainstay_client::{Client, Quota, SetQuotaRequest};
use mainstay_status::format::size;
use mainstay_status::format::size::parse_bytes;

/// Limit the load that a user may cause on each node
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay user create reports --role read-only
  mainstay user quota reports --requests 500 --bytes 10MiB --in-flight 32
  mainstay user quota reports --bytes 0  # removes this limit and keeps the others

A request over a rate limit waits up to a second, and is then rejected. `mainstay top` shows who causes the load.")]
pub struct QuotaArgs {
    /// Name of the user
    name: String,
    #[command(flatten)]
    limits: Limits,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct Limits {
    /// Maximum number of requests per second; 0 means no limit
    #[arg(long, value_name = "N")]
    requests: Option<u64>,
    /// Maximum bytes of requests and responses per second, such as 10MiB; 0 means no limit
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    bytes: Option<u64>,
    /// Maximum number of requests in flight; 0 means no limit
    #[arg(long, value_name = "N")]
    in_flight: Option<u64>,
}

/// Changes the quota. Returns what was done.
pub(super) async fn set(client: &Client, args: QuotaArgs) -> anyhow::Result<String> {
    let Limits { requests, bytes, in_flight } = args.limits;
    let request =
        SetQuotaRequest { user: args.name.clone(), requests_per_second: requests, bytes_per_second: bytes, in_flight };
    let quota = text(client.set_quota(request).await?).unwrap_or_else(|| "none".to_owned());
    Ok(format!("quota of {}: {quota}", args.name))
}

/// Describes a quota, if it has a limit.
pub(super) fn text(quota: Quota) -> Option<String> {
    let parts = [
        (quota.requests_per_second, format!("{} requests/s", quota.requests_per_second)),
        (quota.bytes_per_second, format!("{}/s", size::bytes(quota.bytes_per_second))),
        (quota.in_flight, format!("{} in flight", quota.in_flight)),
    ];
    let parts: Vec<_> = parts.into_iter().filter(|(limit, _)| *limit > 0).map(|(_, text)| text).collect();
    (!parts.is_empty()).then(|| parts.join(", "))
}

/// Writes a quota as JSON, with `null` for no limit.
pub(super) fn serialize<S: serde::Serializer>(quota: &Quota, to: S) -> Result<S::Ok, S::Error> {
    let limits = [
        ("requests_per_second", quota.requests_per_second),
        ("bytes_per_second", quota.bytes_per_second),
        ("in_flight", quota.in_flight),
    ];
    to.collect_map(limits.map(|(name, limit)| (name, (limit > 0).then_some(limit))))
}
