//! The meaning of a certificate: whom it stands for, and until when.
//!
//! A certificate is only trusted after TLS has verified it. This module reads the subject.

use std::net::IpAddr;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use super::validity::{CertificateValidity, has_passed};

/// Organizational unit (OU) in the certificate of a node.
pub const NODE_UNIT: &str = "mainstay-node";
/// Organizational unit (OU) in the certificate of an administrator.
pub const ADMIN_UNIT: &str = "mainstay-admin";

/// What the owner of a certificate may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateKind {
    /// A node of the cluster.
    Node,
    /// An administrator.
    Admin,
    /// A client. Its permissions are those of the user with the same name.
    Client,
}

/// The verified certificate of a caller.
#[derive(Clone, Debug)]
pub struct CallerCertificate {
    /// The common name (CN).
    pub name: String,
    /// What the owner of the certificate may be.
    pub kind: CertificateKind,
    /// Whether the certificate is still valid. Check this for each request.
    pub validity: Arc<CertificateValidity>,
}

impl CallerCertificate {
    /// Reads the subject. Returns `None` if the certificate is malformed or has no name.
    pub(super) fn parse(der: &[u8], intermediates: &[CertificateDer<'_>]) -> Option<Self> {
        let (_, x509) = X509Certificate::from_der(der).ok()?;
        let subject = x509.subject();
        let name = subject.iter_common_name().next()?.as_str().ok()?.to_owned();
        let unit = subject.iter_organizational_unit().next().and_then(|unit| unit.as_str().ok());
        let kind = match unit {
            Some(NODE_UNIT) => CertificateKind::Node,
            Some(ADMIN_UNIT) => CertificateKind::Admin,
            _ => CertificateKind::Client,
        };
        Some(Self { name, kind, validity: Arc::new(CertificateValidity::until(expiry(der, intermediates)?)) })
    }
}

/// Returns the host names and IPs for which a certificate is valid.
#[must_use]
pub fn host_names(der: &[u8]) -> Vec<String> {
    let Ok((_, x509)) = X509Certificate::from_der(der) else { return Vec::new() };
    let names = x509.subject_alternative_name().ok().flatten().into_iter().flat_map(|names| &names.value.general_names);
    let text = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(ip) => {
            let v4 = <[u8; 4]>::try_from(ip).map(IpAddr::from);
            Some(v4.or_else(|_| <[u8; 16]>::try_from(ip).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    };
    names.filter_map(text).collect()
}

/// Returns when a certificate that was just verified expires, or the first of its intermediate ones.
pub(super) fn expiry(der: &[u8], intermediates: &[CertificateDer<'_>]) -> Option<jiff::Timestamp> {
    // The verification cannot have used those that have expired already.
    let others = intermediates.iter().filter_map(|der| end(der)).filter(|end| !has_passed(*end));
    others.chain([end(der)?]).min()
}

fn end(der: &[u8]) -> Option<jiff::Timestamp> {
    let (_, x509) = X509Certificate::from_der(der).ok()?;
    // Certificates without an end name the last second of the year 9999, which is beyond the range of a timestamp.
    Some(jiff::Timestamp::from_second(x509.validity().not_after.timestamp()).unwrap_or(jiff::Timestamp::MAX))
}
