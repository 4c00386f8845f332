//! Who may revoke a lease: its keys are deleted with it, so the caller must be allowed to write all of them.

use super::{Action, Caller, Keys};
use crate::service::{Decided, Failure, Revoked, Service};

impl Caller {
    /// Revokes a lease on behalf of this caller. The result says whether the lease existed.
    ///
    /// # Errors
    /// `PermissionDenied`, and those of [`Service::revoke_lease`].
    pub async fn revoke_lease(&self, service: &Service, id: u64) -> Result<Decided<bool>, Failure> {
        let permissions = self.permissions()?;
        self.authorize_with(&permissions, Action::Write, [])?;
        let allowed = |key: &[u8]| permissions.allow_keys(Keys::Prefix(key));
        let allowed = (!permissions.prefixes.is_empty()).then_some(allowed);
        let Decided { result, lsn, epoch } = service.revoke_lease(id, allowed).await?;
        if let Revoked::Forbidden(key) = &result {
            // This fails, and records the refusal.
            self.authorize_with(&permissions, Action::Write, [Keys::Prefix(key)])?;
        }
        Ok(Decided { result: result == Revoked::Ended, lsn, epoch })
    }
}
