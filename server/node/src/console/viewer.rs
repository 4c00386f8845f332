//! Tells the page who is signed in, and which of its buttons that user may use. The node still checks each request.

use serde::Serialize;

use crate::access::{Action, Caller, KeyScope, Permissions};
use crate::service::Failure;

/// The user who looks at the page.
#[derive(Debug, Serialize)]
pub(super) struct Viewer {
    /// The name that the metrics use for the caller. `None` if it has not identified itself.
    user: Option<String>,
    role: &'static str,
    may: Rights,
}

#[derive(Debug, Serialize)]
struct Rights {
    switch_over: bool,
    back_up: bool,
    read_keys: bool,
    /// The busiest keys and the slow requests need this.
    read_all_keys: bool,
}

impl Viewer {
    /// # Errors
    /// The caller has lost its access since the request arrived.
    pub(super) fn of(caller: &Caller) -> Result<Self, Failure> {
        let permissions = caller.permissions()?;
        let user = Some(caller.request_sender().user).filter(|name| !name.is_empty());
        Ok(Self { user, role: permissions.role.as_str(), may: Rights::of(&permissions) })
    }
}

impl Rights {
    fn of(permissions: &Permissions) -> Self {
        let read_keys = permissions.allow(Action::Read);
        Self {
            switch_over: permissions.allow(Action::Administer),
            back_up: permissions.allow(Action::Backup),
            read_keys,
            read_all_keys: read_keys && permissions.allow_keys(KeyScope::ALL),
        }
    }
}
