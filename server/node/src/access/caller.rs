//! The sender of a request, and what it may do.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use mainstay_proto::typed::ErrorReason;
use mainstay_proto::v1::Quota;
use mainstay_status::format::text::escaped;

use super::audit::AuditEntry;
use super::meter::{CallerId, MeterHandle};
use super::users::SUSPENDED;
use super::users::UserRights;
use super::{AccessGate, Action, Credential, KeyScope, Permissions, Role};
use crate::net::{CallerCertificate, CertificateKind, Connection};
use crate::service::traffic::RequestSender;
use crate::service::{Code, Failure, RetryClass};

/// The only request that a suspended monitor may send. Without it, the alerts would be blind during a recovery.
const METRICS: &str = "/metrics";

#[derive(Clone, Debug)]
enum Identity {
    /// The caller need not identify itself, because the node trusts every caller.
    Trusted,
    Certificate(CallerCertificate),
    /// The hash of a token.
    Token([u8; 32]),
    /// The token of `access.admin_token_file`.
    Admin,
    /// The caller has sent no credential, and such callers have this role.
    Anonymous(Role),
    Unknown,
}

/// The sender of a request. Cheap to clone.
///
/// Every check uses the current permissions, so a revoked token or an expired certificate stops working at once, also on an
/// open stream.
#[derive(Clone, Debug)]
pub struct Caller {
    gate: AccessGate,
    identity: Identity,
    remote: Option<SocketAddr>,
    route: &'static str,
    notes: Arc<Notes>,
}

/// What the checks and the handler of a request have found out.
#[derive(Debug, Default)]
struct Notes {
    /// A further description of the action, for the audit log.
    detail: OnceLock<String>,
    /// The user and its quota at the first check.
    user: OnceLock<CheckedUser>,
    /// Whether a check has let the user in although it is suspended.
    is_suspended: AtomicBool,
}

#[derive(Debug)]
struct CheckedUser {
    id: CallerId,
    quota: Quota,
}

/// Returns the hash under which a token is stored. A token is random and has 256 bits, so that nobody can try all of them,
/// and a fast hash is enough. A password first goes through a slow one.
pub(crate) fn hash(token: &[u8]) -> [u8; 32] {
    *blake3::hash(token.trim_ascii()).as_bytes()
}

impl Caller {
    pub(super) fn new(
        gate: &AccessGate,
        credential: Credential,
        connection: Option<&Connection>,
        route: &'static str,
    ) -> Self {
        let identity = match (credential, connection.and_then(|c| c.certificate.clone())) {
            _ if !gate.0.checks_users => Identity::Trusted,
            // The token wins, so that several programs can share a certificate.
            (Credential::Token(token), _) => match hash(&token) {
                hash if Some(hash) == gate.0.admin_token => Identity::Admin,
                hash => Identity::Token(hash),
            },
            (Credential::Malformed, _) => Identity::Unknown,
            (Credential::None, Some(certificate)) => Identity::Certificate(certificate),
            (Credential::None, None) => gate.0.anonymous_role.map_or(Identity::Unknown, Identity::Anonymous),
        };
        Self { gate: gate.clone(), identity, remote: connection.map(|c| c.remote), route, notes: Arc::default() }
    }

    /// Checks that the caller may do something with some keys now. Records a refusal in the audit log.
    ///
    /// # Errors
    /// `Unauthenticated` or `PermissionDenied`, or `NotReady` if this node has no data yet.
    pub fn authorize<'k>(&self, action: Action, keys: impl IntoIterator<Item = KeyScope<'k>>) -> Result<(), Failure> {
        self.authorize_with(&self.permissions()?, action, keys)
    }

    /// Checks like [`Self::authorize`], with permissions that [`Self::permissions`] has just returned.
    ///
    /// # Errors
    /// `PermissionDenied`.
    pub fn authorize_with<'k>(
        &self,
        permissions: &Permissions,
        action: Action,
        keys: impl IntoIterator<Item = KeyScope<'k>>,
    ) -> Result<(), Failure> {
        let refused = |text: String| self.refused(Failure::new(Code::PermissionDenied, RetryClass::NeverRetry, text));
        self.gate.check_known(action)?;
        if !permissions.allow(action) {
            if matches!(self.identity, Identity::Certificate(_)) && !self.gate.0.accounts.are_known() {
                // The user may well have the right.
                return Err(users_unknown());
            }
            let role = permissions.role.as_str();
            let who =
                if matches!(self.identity, Identity::Anonymous(_)) { "callers without a token" } else { "this user" };
            return Err(refused(format!("the role {role} of {who} does not allow this request")));
        }
        for keys in keys.into_iter().take_while(|_| !permissions.prefixes.is_empty()) {
            let (is_allowed, why) = match keys {
                KeyScope::Lease(id @ 1..) => {
                    let is_own = |key: &[u8]| permissions.allow_keys(KeyScope::Prefix(key));
                    let is_open = self.gate.0.accounts.service().lease_is_open_to(id, self.lease_owner()?, is_own)?;
                    (is_open, "the lease has others, or is an empty one of another user")
                }
                _ => (permissions.allow_keys(keys), "the request has others"),
            };
            if !is_allowed {
                let allowed = list(&permissions.prefixes);
                return Err(refused(format!("this user may only use keys that start with {allowed}, and {why}")));
            }
        }
        Ok(())
    }

    /// Returns what the caller may do now. Records a refusal in the audit log.
    ///
    /// # Errors
    /// `Unauthenticated`, or `NotReady` if this node has no data yet.
    pub fn permissions(&self) -> Result<Permissions, Failure> {
        self.find_permissions().map_err(|failure| self.refused(failure))
    }

    /// Returns what the caller may do now, without recording a refusal in the audit log.
    ///
    /// # Errors
    /// Those of [`Self::permissions`].
    pub fn find_permissions(&self) -> Result<Permissions, Failure> {
        if let Identity::Certificate(c) = &self.identity
            && let Some(problem) = c.validity.problem()
        {
            // The client may have a renewed certificate for its next connection.
            let text = format!("{problem}; connect again with a new certificate");
            return Err(Failure::new(Code::Unauthenticated, RetryClass::NotExecuted, text));
        }
        let accounts = &self.gate.0.accounts;
        let name = match &self.identity {
            Identity::Trusted => return self.gate.check_open().map(|()| Permissions::ALL),
            Identity::Admin => return Ok(Permissions::ALL),
            Identity::Anonymous(role) => return Ok(Permissions { role: *role, ..Permissions::ALL }),
            // A node has all data, so limiting it here would protect nothing.
            Identity::Certificate(c) if c.kind != CertificateKind::Client => return Ok(Permissions::ALL),
            // A witness does not know the users, so this one may be deleted. Show only the state of this node. The JSON of
            // the console has that of the whole cluster.
            Identity::Certificate(_) if !accounts.are_known() => {
                if self.route.starts_with("/v1/") {
                    let text = "this node has no data, so it does not know the users; ask another node";
                    return Err(Failure::not_ready(text));
                }
                return Ok(Permissions { role: Role::Monitor, ..Permissions::ALL });
            }
            Identity::Certificate(c) => c.name.clone(),
            Identity::Token(_) if !accounts.are_known() => return Err(users_unknown()),
            Identity::Token(hash) => match accounts.token(hash)? {
                Some(token) => token.user,
                None => {
                    return Err(unauthenticated("the token does not exist or was revoked, or the password is wrong"));
                }
            },
            Identity::Unknown => return Err(unauthenticated("the request needs a client certificate or a token")),
        };
        let default = self.gate.0.certificate_role.filter(|_| matches!(self.identity, Identity::Certificate(_)));
        let permissions = match accounts.rights(&name, default)? {
            UserRights::Active(permissions) => permissions,
            UserRights::Suspended { is_monitor: true } if self.route == METRICS => {
                self.notes.is_suspended.store(true, Relaxed);
                Permissions { role: Role::Monitor, ..Permissions::ALL }
            }
            UserRights::Suspended { .. } => {
                return Err(Failure { reason: Some(ErrorReason::UserSuspended), ..unauthenticated(SUSPENDED) });
            }
        };
        self.notes.user.get_or_init(|| CheckedUser { id: CallerId::User(name), quota: permissions.quota });
        Ok(permissions)
    }

    /// Whether a check has let the caller in although it is suspended.
    pub(super) fn is_suspended(&self) -> bool {
        self.notes.is_suspended.load(Relaxed)
    }

    /// Returns the name of the user that the first check has found.
    pub(super) fn user(&self) -> Option<&str> {
        match &self.notes.user.get()?.id {
            CallerId::User(name) => Some(name),
            _ => None,
        }
    }

    /// Starts to count a request of this caller, with the quota that the first check has read.
    pub(super) fn meter(&self) -> MeterHandle {
        let meters = &self.gate.0.meters;
        if let Some(user) = self.notes.user.get() {
            let meter = meters.open(&user.id);
            meter.set_quota(user.quota);
            return meter;
        }
        meters.open(&match (&self.identity, self.remote) {
            (Identity::Certificate(c), _) => CallerId::Admin(c.name.clone()),
            (_, Some(remote)) => CallerId::Address(remote.ip().to_canonical()),
            (_, None) => CallerId::Others,
        })
    }

    /// Checks that the caller has a valid token of this user, or that of the administrator. Records a refusal in the audit log.
    ///
    /// # Errors
    /// Those of [`Self::permissions`].
    pub fn check_token_of(&self, user: &str) -> Result<(), Failure> {
        self.permissions()?;
        match &self.identity {
            Identity::Admin => Ok(()),
            Identity::Token(hash) if self.gate.0.accounts.token(hash)?.is_some_and(|t| t.user == user) => Ok(()),
            _ => Err(self.refused(unauthenticated("the token belongs to another user"))),
        }
    }

    /// Describes an action further for the audit log. `text` must not contain keys, values or secrets.
    pub fn note(&self, text: impl Into<String>) {
        let _ = self.notes.detail.set(text.into());
    }

    /// Returns the name in the certificate or the ID of the token, if the caller has either.
    #[must_use]
    pub fn name(&self) -> Option<String> {
        match &self.identity {
            Identity::Certificate(c) => Some(c.name.clone()),
            Identity::Token(hash) => self.gate.0.accounts.token(hash).ok()?.map(|t| t.id),
            // No user has a name with a colon.
            Identity::Admin => Some(":admin".to_owned()),
            Identity::Trusted | Identity::Anonymous(_) | Identity::Unknown => None,
        }
    }

    /// Names the caller as the subject of a sentence, with the user that the first check has found.
    #[must_use]
    pub fn describe(&self) -> String {
        let who = self.user().map(|user| format!("user {user}"));
        let who = who.or_else(|| self.name().map(|name| format!("administrator {}", name.trim_start_matches(':'))));
        let from = self.remote.map(|addr| format!(" at {}", addr.ip().to_canonical())).unwrap_or_default();
        who.unwrap_or_else(|| "a client".to_owned()) + &from
    }

    /// Names the caller for the busiest keys and the slow requests, as the metrics do, and with its address.
    #[must_use]
    pub fn request_sender(&self) -> RequestSender {
        let user = match (self.notes.user.get(), &self.identity) {
            (Some(user), _) => user.id.label(),
            (None, Identity::Certificate(c)) => CallerId::Admin(c.name.clone()).label(),
            (None, Identity::Admin) => "admin:token".to_owned(),
            _ => String::new(),
        };
        RequestSender { user, address: self.remote }
    }

    fn entry(&self, result: &str) -> AuditEntry {
        AuditEntry {
            who: self.name(),
            from: self.remote.map_or_else(String::new, |addr| addr.ip().to_string()),
            what: self.route.to_owned(),
            detail: self.notes.detail.get().filter(|d| !d.is_empty()).cloned(),
            result: result.to_owned(),
        }
    }

    fn refused(&self, failure: Failure) -> Failure {
        if matches!(failure.code, Code::Unauthenticated | Code::PermissionDenied) {
            self.gate.0.audit.refusal(self.entry(failure.code.as_str()));
        }
        failure
    }

    /// Records an action in the audit log; see [`Action::is_audited`]. `result` is `ok`, or the code of the failure.
    pub fn record(&self, result: &str) {
        self.gate.0.audit.action(&self.entry(result));
    }
}

/// Lists prefixes for a message, which must fit in a header.
fn list(prefixes: &[Vec<u8>]) -> String {
    const CHARS_MAX: usize = 400;
    let all: Vec<_> = prefixes.iter().map(|prefix| format!("\"{}\"", escaped(prefix))).collect();
    let mut text = all.join(" or ");
    if let Some((end, _)) = text.char_indices().nth(CHARS_MAX) {
        text.replace_range(end.., "…");
    }
    text
}

pub(super) fn users_unknown() -> Failure {
    let text = "this node does not know the users, because it is a witness or has no data yet; ask another node";
    Failure::not_ready(text)
}

pub(crate) fn unauthenticated(text: &str) -> Failure {
    Failure::new(Code::Unauthenticated, RetryClass::NeverRetry, text)
}
