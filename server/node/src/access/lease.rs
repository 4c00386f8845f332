//! Who may use a lease. Its keys live and end with it, so the caller must be allowed to write all of them.

use xxhash_rust::xxh3::xxh3_64;

use super::{Action, Caller, KeyScope};
use crate::service::{Failure, LeaseOwner, RevokeResult, Service, TransactionResult};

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
    pub async fn revoke_lease(&self, service: &Service, id: u64) -> Result<TransactionResult<bool>, Failure> {
        let permissions = self.permissions()?;
        self.authorize_with(&permissions, Action::Write, [KeyScope::Lease(id)])?;
        let allowed = |key: &[u8]| permissions.allow_keys(KeyScope::Prefix(key));
        let allowed = (!permissions.prefixes.is_empty()).then_some(allowed);
        let TransactionResult { result, lsn, epoch } = service.revoke_lease(id, allowed).await?;
        if let RevokeResult::Forbidden(key) = &result {
            // This fails, and records the refusal.
            self.authorize_with(&permissions, Action::Write, [KeyScope::Prefix(key)])?;
        }
        Ok(TransactionResult { result: result == RevokeResult::Ended, lsn, epoch })
    }
}
