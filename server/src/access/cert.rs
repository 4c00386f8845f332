//! `mainstay cert`: create the certificates for TLS. It needs no running node.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use clap::{Args, Subcommand};
use jiff::Timestamp;
use mainstay_client::Tls;
use mainstay_node::codes::Exit;
use mainstay_node::net::{ADMIN_UNIT, NODE_UNIT, host_names, read};
use mainstay_status::format::time::parse_units;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType, SubjectPublicKeyInfo,
};
use serde::Serialize;
use x509_parser::pem::parse_x509_pem;

use crate::failure::{Hint, usage};
use crate::{GlobalArgs, output};

const DAY: Duration = Duration::from_secs(86_400);
/// Certificates are valid a little earlier, because clocks differ.
const CLOCK_DIFFERENCE: Duration = Duration::from_secs(3600);
/// Default lifetimes in days: of a CA, and of the certificates that it signs.
pub(crate) const CA_DAYS: u32 = 3650;
pub(crate) const DAYS: u32 = 730;
/// Maximum length of a common name.
const NAME_BYTES_MAX: usize = 64;

/// Create certificates for TLS
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  mainstay cert create-ca
  mainstay cert create-node node1 --host db1.example.com,10.0.0.1
  mainstay cert create-client alice --admin
  mainstay cert renew node1")]
pub enum CertCommand {
    /// Create a CA, which signs all other certificates
    #[command(name = "create-ca")]
    Ca(CreateCaArgs),
    /// Create the certificate of a node
    #[command(name = "create-node")]
    Node(CreateNodeArgs),
    /// Create the certificate of a client or an administrator
    #[command(name = "create-client")]
    Client(CreateClientArgs),
    /// Renew the certificate of a node or a client, with the same names and the same key
    Renew(RenewArgs),
}

#[derive(Debug, Args)]
struct DirArgs {
    /// Directory of the CA; the new files are written there, too
    #[arg(long, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
}

/// Create a CA, which signs all other certificates
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay cert create-ca
  mainstay cert create-ca --dir /secure/certs")]
pub struct CreateCaArgs {
    #[command(flatten)]
    location: DirArgs,
    /// How long the certificate is valid: days, or a duration such as 12w
    #[arg(long, value_name = "DAYS", default_value_t = CA_DAYS, value_parser = days)]
    days: u32,
}

/// Create the certificate of a node
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay cert create-node node1
  mainstay cert create-node node2 --host db2.example.com,10.0.0.2

Mainstay nodes and clients that trust the CA accept the certificate at any address. Other programs, such as curl, need --host.")]
pub struct CreateNodeArgs {
    /// Name of the node, used for the names of the files
    name: String,
    /// Host names and IPs at which other programs reach the node
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    host: Vec<String>,
    #[command(flatten)]
    location: DirArgs,
    /// How long the certificate is valid: days, or a duration such as 12w
    #[arg(long, value_name = "DAYS", default_value_t = DAYS, value_parser = days)]
    days: u32,
}

/// Create the certificate of a client or an administrator
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay cert create-client alice --admin
  mainstay cert create-client billing --days 90")]
pub struct CreateClientArgs {
    /// Name of the client
    name: String,
    /// The client may do everything, on every node
    #[arg(long)]
    admin: bool,
    #[command(flatten)]
    location: DirArgs,
    /// How long the certificate is valid: days, or a duration such as 12w
    #[arg(long, value_name = "DAYS", default_value_t = DAYS, value_parser = days)]
    days: u32,
}

/// Renew the certificate of a node or a client, with the same names and the same key
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay cert renew node1
  mainstay cert renew alice --dir /secure/certs --days 90

The command replaces NAME.crt in the directory of the CA. Copy that file to the node or the client, which keeps its key.")]
pub struct RenewArgs {
    /// Name of the certificate's file, such as node1
    name: String,
    #[command(flatten)]
    location: DirArgs,
    /// How long the certificate is valid: days, or a duration such as 12w
    #[arg(long, value_name = "DAYS", default_value_t = DAYS, value_parser = days)]
    days: u32,
}

fn days(text: &str) -> Result<u32, String> {
    parse_units(text, DAY, 1..=36_500).map(|days| days as u32)
}

/// What the certificate of a client allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rights {
    /// What the user with its name may do.
    OfUser,
    Admin,
}

#[derive(Serialize)]
pub(crate) struct CreateOutput {
    certificate: String,
    key: String,
    expires: String,
}

impl CreateOutput {
    fn new(certificate: &Path, key: &Path, days: u32) -> Self {
        let expires = end(days).strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        Self { certificate: certificate.display().to_string(), key: key.display().to_string(), expires }
    }
}

pub(crate) fn run(global: &GlobalArgs, command: CertCommand) -> anyhow::Result<Exit> {
    let is_renewal = matches!(command, CertCommand::Renew(_));
    let (created, advice) = match command {
        CertCommand::Renew(args) => (renew(&args)?, ""),
        CertCommand::Ca(args) => {
            (create_ca(&args.location.dir, args.days)?, "\nkeep the key secret: it can create administrators")
        }
        CertCommand::Node(args) => (create_node(&args.location.dir, &args.name, &args.host, args.days)?, ""),
        CertCommand::Client(args) => {
            let rights = if args.admin { Rights::Admin } else { Rights::OfUser };
            (create_client(&args.location.dir, &args.name, rights, args.days)?, "")
        }
    };
    output::print(global.output, &created, || {
        let day = created.expires.get(..10).unwrap_or_default();
        let CreateOutput { certificate, key, .. } = &created;
        let done =
            if is_renewal { format!("renewed {certificate}") } else { format!("created {certificate} and {key}") };
        format!("{done}, valid until {day}{advice}")
    })?;
    Ok(Exit::Ok)
}

pub(crate) fn create_ca(dir: &Path, days: u32) -> anyhow::Result<CreateOutput> {
    let key = KeyPair::generate()?;
    // CAs need different names. Otherwise, a certificate of another CA looks like a forged one of this CA.
    let mut id = mainstay_status::format::text::hex(&CertificateParams::default().key_identifier(&key));
    id.truncate(8);
    let mut params = params(&format!("Mainstay CA {id}"), None, days)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.extended_key_usages.clear();
    let certificate = params.self_signed(&key)?;
    write(dir, "ca", &certificate.pem(), &key, days)
}

pub(crate) fn create_node(dir: &Path, name: &str, hosts: &[String], days: u32) -> anyhow::Result<CreateOutput> {
    let mut params = params(name, Some(NODE_UNIT), days)?;
    let hosts = hosts.iter().map(|h| h.trim()).filter(|h| !h.is_empty());
    params.subject_alt_names =
        [Tls::NODE_NAME].into_iter().chain(hosts).map(alternative_name).collect::<Result<_, _>>()?;
    sign(dir, name, params, days)
}

pub(crate) fn create_client(dir: &Path, name: &str, rights: Rights, days: u32) -> anyhow::Result<CreateOutput> {
    let unit = (rights == Rights::Admin).then_some(ADMIN_UNIT);
    sign(dir, name, params(name, unit, days)?, days)
}

fn renew(args: &RenewArgs) -> anyhow::Result<CreateOutput> {
    let RenewArgs { name, location: DirArgs { dir }, days } = args;
    let issuer = issuer(dir)?;
    let file = format!("{}.crt", name.trim_end_matches(".crt"));
    let path = dir.join(&file);
    let refuse = |what: String, next: &str| Hint { what, next: next.to_owned(), exit: Exit::Failed };
    let pem =
        read(&path).map_err(|e| refuse(format!("{e:#}"), "copy the old certificate into the directory of the CA"))?;
    let malformed = || format!("{} contains no certificate", path.display());
    let (_, pem) = parse_x509_pem(&pem).with_context(malformed)?;
    let old = pem.parse_x509().with_context(malformed)?;
    let (_, ca) = parse_x509_pem(&read(&dir.join("ca.crt"))?).context("ca.crt is malformed")?;
    // The file may come from its owner, who must not choose its subject. And a CA that replaces another must not sign the old keys.
    if old.is_ca() || old.verify_signature(Some(ca.parse_x509()?.public_key())).is_err() {
        let what = format!("{} is not a certificate that this CA has issued to a node or a client", path.display());
        return Err(refuse(what, "create a new one; `mainstay cert --help` lists the commands").into());
    }
    let owner = old.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    let unit = old.subject().iter_organizational_unit().next().and_then(|unit| unit.as_str().ok());
    let mut params = params(owner.with_context(malformed)?, unit, *days)?;
    params.subject_alt_names =
        host_names(&pem.contents).iter().map(|host| alternative_name(host)).collect::<Result<_, _>>()?;
    let renewed = params.signed_by(&SubjectPublicKeyInfo::from_der(old.public_key().raw)?, &issuer)?;
    // The file keeps its mode, and a node that reads it meanwhile keeps the old certificate until its next poll.
    #[expect(clippy::disallowed_methods, reason = "the operator's files, not those of the store")]
    std::fs::write(&path, renewed.pem()).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(CreateOutput::new(&path, &path.with_extension("key"), *days))
}

fn alternative_name(host: &str) -> anyhow::Result<SanType> {
    let name = || host.try_into().ok().filter(|_| !host.contains(':')).map(SanType::DnsName);
    let parsed = host.parse().ok().map(SanType::IpAddress).or_else(name);
    parsed.ok_or_else(|| usage(format!("--host {host}: expected a host name or an IP, without a port")))
}

fn end(days: u32) -> Timestamp {
    Timestamp::now().saturating_add(DAY * days).unwrap_or(Timestamp::MAX)
}

/// Returns the settings that all certificates have in common.
fn params(name: &str, unit: Option<&str>, days: u32) -> anyhow::Result<CertificateParams> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || " .-_@".contains(c);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(allowed) || name.starts_with(['.', '-']) {
        return Err(usage(format!("{name:?} is not a name: use up to 64 letters, digits, and . - _ @")));
    }
    let time = |t: Timestamp| {
        let since_1970 = Duration::from_secs(u64::try_from(t.as_second()).unwrap_or(0));
        rcgen::date_time_ymd(1970, 1, 1) + since_1970
    };
    let mut params = CertificateParams::default();
    params.not_before = time(Timestamp::now() - CLOCK_DIFFERENCE);
    params.not_after = time(end(days));
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages.extend((unit == Some(NODE_UNIT)).then_some(ExtendedKeyUsagePurpose::ServerAuth));
    params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    if let Some(unit) = unit {
        params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
    }
    Ok(params)
}

fn issuer(dir: &Path) -> anyhow::Result<Issuer<'static, KeyPair>> {
    let read = |file: &str| {
        let path = dir.join(file);
        let bytes = read(&path).map_err(|e| Hint {
            what: format!("{e:#}"),
            next: "run `mainstay cert create-ca` first, or give the directory of the CA with --dir".to_owned(),
            exit: Exit::Failed,
        })?;
        String::from_utf8(bytes).with_context(|| format!("{} is not in PEM format", path.display()))
    };
    let ca_key = KeyPair::from_pem(&read("ca.key")?).context("ca.key is malformed")?;
    Issuer::from_ca_cert_pem(&read("ca.crt")?, ca_key).context("ca.crt is malformed")
}

/// Signs a certificate for a new key with the CA in `dir`, and writes both there.
fn sign(dir: &Path, name: &str, params: CertificateParams, days: u32) -> anyhow::Result<CreateOutput> {
    let key = KeyPair::generate()?;
    let certificate = params.signed_by(&key, &issuer(dir)?)?;
    write(dir, name, &certificate.pem(), &key, days)
}

/// Creates a file with this text and mode. Never overwrites one.
#[expect(clippy::disallowed_methods, reason = "the operator's files, not those of the store")]
pub(crate) fn create_file(path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    use std::os::unix::fs::OpenOptionsExt;
    let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    file.and_then(|mut f| f.write_all(text.as_bytes()).and_then(|()| f.sync_all()))
        .with_context(|| format!("cannot create {}", path.display()))
}

/// Writes `NAME.crt` and `NAME.key`. Never overwrites a file.
#[expect(clippy::disallowed_methods, reason = "the operator's files, not those of the store")]
fn write(dir: &Path, name: &str, certificate: &str, key: &KeyPair, days: u32) -> anyhow::Result<CreateOutput> {
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let paths = [format!("{name}.crt"), format!("{name}.key")].map(|file| dir.join(file));
    let [cert_path, key_path] = &paths;
    for path in &paths {
        if path.exists() {
            let next =
                "choose another name, or move the old files away; `mainstay cert renew NAME` renews a certificate"
                    .to_owned();
            return Err(Hint { what: format!("{} exists already", path.display()), next, exit: Exit::Failed }.into());
        }
    }
    create_file(key_path, &key.serialize_pem(), 0o600)?;
    create_file(cert_path, certificate, 0o644)?;
    Ok(CreateOutput::new(cert_path, key_path, days))
}
