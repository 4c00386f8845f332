//! The gate that every request of every port passes. It knows no protocol.
//!
//! 1. **Authenticate**: [`AccessGate::authenticate`] returns the [`Caller`].
//! 2. **Authorize**: [`Caller::authorize`] checks an action and its keys. [`AccessGate::enter`] does both steps before the keys are known.
//! 3. **Apply the quota and count**: [`Caller::admit`] returns a [`CallPermit`] for one call. This comes after the decision to forward,
//!    so that only the node that executes a call counts it.
//!
//! A connection or stream with many requests gets a [`PipelinePermit`] instead, which does steps 2 and 3 for each of them.
//!
//! A node that checks no users trusts every caller, unless `presence.rs` keeps its data closed.

mod audience;
mod audit;
mod caller;
mod lease;
mod meter;
mod password;
mod permit;
mod presence;
mod quota;
mod rules;
mod users;

use std::sync::Arc;

use crate::config::Config;
use crate::net::{AdminToken, Connection};
use crate::service::Failure;
pub use audience::VisibleCallers;
use audit::AuditLog;
pub use caller::Caller;
pub(crate) use caller::{hash, unauthenticated};
use meter::CallerMeters;
pub use permit::{CallKind, CallPermit, PipelinePermit};
pub use rules::{Action, KeyScope, Permissions, Role};
pub(crate) use users::secret;
pub use users::{AccountManager, UserTable, suspended_users};

/// Authenticates and authorizes the callers of a node, and applies their quotas. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AccessGate(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    accounts: AccountManager,
    checks_users: bool,
    /// Set if the node trusts its callers only because `access.users` is not set.
    presence: Option<presence::UserPresence>,
    /// The hash of the token that allows everything.
    admin_token: Option<[u8; 32]>,
    /// The role of a certificate without a user, and that of a caller who sends nothing.
    certificate_role: Option<Role>,
    anonymous_role: Option<Role>,
    passwords: password::PasswordVerifier,
    audit: AuditLog,
    meters: CallerMeters,
}

/// What a request contains to identify its caller, besides the certificate of its connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credential {
    /// The request has no credential.
    None,
    /// A token.
    Token(Vec<u8>),
    /// A credential that this node cannot parse.
    Malformed,
}

impl AccessGate {
    /// Creates the gate of a node.
    #[must_use]
    pub fn new(
        accounts: AccountManager,
        config: &Config,
        admin_token: Option<&AdminToken>,
        env: mainstay_engine::Env,
    ) -> Self {
        Self(Arc::new(Inner {
            checks_users: config.checks_users(),
            presence: (!config.checks_users() && config.users.is_none()).then(presence::UserPresence::new),
            admin_token: admin_token.map(|token| hash(token.as_bytes())),
            certificate_role: config.certificate_role.as_deref().and_then(Role::parse),
            anonymous_role: config.anonymous_role.as_deref().and_then(Role::parse),
            passwords: password::PasswordVerifier::default(),
            audit: AuditLog::new(env, &config.data),
            meters: CallerMeters::new(accounts.callers()),
            accounts,
        }))
    }

    /// Whether callers must identify themselves.
    #[must_use]
    pub fn checks_users(&self) -> bool {
        self.0.checks_users
    }

    /// Returns the role of a certificate whose name is no user.
    #[must_use]
    pub fn certificate_role(&self) -> Option<Role> {
        self.0.certificate_role
    }

    /// Returns the sender of a request, who may be unknown. `route` names the request for the audit log, and must not contain
    /// anything that the caller can choose freely.
    #[must_use]
    pub fn authenticate(&self, credential: Credential, connection: Option<&Connection>, route: &'static str) -> Caller {
        Caller::new(self, credential, connection, route)
    }

    /// Returns the sender of a request if its role allows the action. The handler must also authorize the keys.
    ///
    /// # Errors
    /// Those of [`Caller::authorize`].
    pub fn enter(
        &self,
        credential: Credential,
        connection: Option<&Connection>,
        route: &'static str,
        action: Action,
    ) -> Result<Caller, Failure> {
        let caller = self.authenticate(credential, connection, route);
        caller.authorize(action, [])?;
        Ok(caller)
    }
}
