//! The gate that every request of every port passes. It knows no protocol.
//!
//! 1. **Authenticate**: [`Gate::authenticate`] returns the [`Caller`].
//! 2. **Authorize**: [`Caller::authorize`] checks an action and its keys. [`Gate::enter`] does both steps before the keys are known.
//! 3. **Apply the quota and count**: [`Caller::admit`] returns a [`Pass`] for one call. This comes after the decision to forward,
//!    so that only the node that executes a call counts it.
//!
//! A connection or stream with many requests gets a [`PipelinePass`] instead, which does steps 2 and 3 for each of them.
//!
//! A node without TLS trusts every caller, because it listens only on its own machine or was started with `--insecure`.

mod audit;
mod caller;
mod lease;
mod meter;
mod pass;
mod quota;
mod rules;
mod users;

use std::path::Path;
use std::sync::Arc;

use crate::net::Connection;
use crate::service::Failure;
use audit::Audit;
pub use caller::Caller;
pub(crate) use caller::{hash, unauthenticated};
use meter::Meters;
pub use pass::{CallKind, Pass, PipelinePass};
pub use rules::{Action, Keys, Permissions, Role};
pub(crate) use users::secret;
pub use users::{Accounts, Users};

/// Checks the callers of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Gate(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    accounts: Accounts,
    uses_tls: bool,
    audit: Audit,
    meters: Meters,
}

/// What a request contains to identify its caller, besides the certificate of its connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Login {
    /// Nothing.
    None,
    /// A token.
    Token(Vec<u8>),
    /// Something that this node does not understand.
    Malformed,
}

impl Gate {
    /// Creates the gate of a node. The audit log is in the directory `data`.
    #[must_use]
    pub fn new(accounts: Accounts, uses_tls: bool, data: &Path, env: mainstay_engine::Env) -> Self {
        let meters = Meters::new(accounts.callers());
        Self(Arc::new(Inner { accounts, uses_tls, audit: Audit::new(env, data), meters }))
    }

    /// Returns the sender of a request, who may be unknown. `route` names the request for the audit log, and must not contain
    /// anything that the caller can choose freely.
    #[must_use]
    pub fn authenticate(&self, login: Login, connection: Option<&Connection>, route: &'static str) -> Caller {
        Caller::new(self, login, connection, route)
    }

    /// Returns the sender of a request if its role allows the action. The handler must also authorize the keys.
    ///
    /// # Errors
    /// Those of [`Caller::authorize`].
    pub fn enter(
        &self,
        login: Login,
        connection: Option<&Connection>,
        route: &'static str,
        action: Action,
    ) -> Result<Caller, Failure> {
        let caller = self.authenticate(login, connection, route);
        caller.authorize(action, [])?;
        Ok(caller)
    }
}
