//! Who may use a lease. Its keys live and end with it, so the caller must be allowed to write all of them.

use xxhash_rust::xxh3::xxh3_64;

use super::{Action, Caller, Keys};
use crate::service::{Decided, Failure, LeaseOwner, Revoked, Service};

impl Caller {
    /// Returns the owner of the leases that this caller creates.
    ///
    /// # Errors
    /// Those of [`Self::permissions`].
    pub fn lease_owner(&self) -> Result<LeaseOwner, Failure> {
        let is_limited = !self.permissions()?.prefixes.is_empty();
        Ok(self.user().filter(|_| is_limited).and_then(|name| xxh3_64(name.as_bytes()).try_into().ok()))
    }

    /// Revokes a lease on behalf of this caller. The result says whether the lease existed.
    ///
    /// # Errors
    /// `PermissionDenied`, and those of [`Service::revoke_lease`].
    pub async fn revoke_lease(&self, service: &Service, id: u64) -> Result<Decided<bool>, Failure> {
        let permissions = self.permissions()?;
        self.authorize_with(&permissions, Action::Write, [Keys::Lease(id)])?;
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
