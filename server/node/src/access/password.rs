//! Passwords. Argon2 turns a password into a token, and the cluster stores that like any other: as a hash. So a login writes
//! nothing, its token is valid on every node, and the requests after it pay nothing for Argon2.
//!
//! A node computes one hash at a time, and the addresses of the callers take turns. So a flood of logins takes at most one core.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use argon2::{Algorithm, Argon2, Params, Version};
use mainstay_tasks::blocking;
use parking_lot::Mutex;
use tokio::sync::{Mutex as Turn, Semaphore};
use xxhash_rust::xxh3::xxh3_64;

use super::users::TOKEN_PREFIX;
use super::{AccessGate, hash};
use crate::limits::Limit;
use crate::net::Connection;
use crate::service::Failure;

/// Number of login queues. Each client address uses one of them.
const QUEUES: usize = 64;
/// Maximum number of logins that wait in a queue.
const WAITING_MAX: usize = 128;
/// Time for which a queue pauses after a wrong password.
const PAUSE: Duration = Duration::from_millis(100);

pub(super) type Salt = [u8; 16];

/// Returns the token for a password. The parameters are part of the stored format.
pub(super) async fn derive(password: Vec<u8>, salt: Salt) -> Result<String, Failure> {
    blocking(move || {
        let mut key = [0; 32];
        Params::new(19 << 10, 2, 1, Some(key.len()))
            .and_then(|p| {
                Argon2::new(Algorithm::Argon2id, Version::V0x13, p).hash_password_into(&password, &salt, &mut key)
            })
            .map_err(|e| Failure::bad(format!("cannot hash the password: {e}")))?;
        Ok(format!("{TOKEN_PREFIX}{}", blake3::Hash::from_bytes(key).to_hex()))
    })
    .await
}

pub(super) struct PasswordVerifier {
    queues: [LoginQueue; QUEUES],
    computing: Turn<()>,
    /// By user. HTTP sends a password with each request.
    verified: Mutex<HashMap<String, VerifiedPassword>>,
}

struct LoginQueue {
    /// One permit for each login that may wait.
    permits: Semaphore,
    turn: Arc<Turn<()>>,
}

/// The last right password of a user.
struct VerifiedPassword {
    /// A fast hash of the salt and the password.
    fast: blake3::Hash,
    token: String,
}

impl Default for PasswordVerifier {
    fn default() -> Self {
        let queues = std::array::from_fn(|_| LoginQueue { permits: Semaphore::new(WAITING_MAX), turn: Arc::default() });
        Self { queues, computing: Turn::default(), verified: Mutex::default() }
    }
}

impl std::fmt::Debug for PasswordVerifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Never print the tokens.
        f.debug_struct("PasswordVerifier").finish_non_exhaustive()
    }
}

impl PasswordVerifier {
    fn verified(&self, user: &str, fast: blake3::Hash) -> Option<Vec<u8>> {
        self.verified.lock().get(user).filter(|known| known.fast == fast).map(|known| known.token.clone().into())
    }
}

impl AccessGate {
    /// Returns the token that a name and a password stand for. It is valid only if the password is right. A token stands for itself.
    ///
    /// # Errors
    /// Too many logins wait, or this node has no data.
    pub async fn log_in(&self, user: &str, password: &[u8], from: Option<&Connection>) -> Result<Vec<u8>, Failure> {
        let is_token =
            password.trim_ascii().starts_with(TOKEN_PREFIX.as_bytes()) || Some(hash(password)) == self.0.admin_token;
        if is_token || user.is_empty() || !self.0.checks_users {
            return Ok(password.trim_ascii().to_vec());
        }
        if !self.0.accounts.are_known() {
            return Err(super::caller::users_unknown());
        }
        // A user without a password takes as long as any other.
        let salt = self.0.accounts.salt(user)?.unwrap_or_default();
        let fast = blake3::Hasher::new().update(&salt).update(password).finalize();
        let passwords = &self.0.passwords;
        if let Some(token) = passwords.verified(user, fast) {
            return Ok(token);
        }
        let address = from.map_or(IpAddr::from([0; 4]), |from| from.remote.ip());
        let LoginQueue { permits, turn } = &passwords.queues[xxh3_64(address.to_string().as_bytes()) as usize % QUEUES];
        let full = |_| Failure::at_limit(Limit::Logins, "too many logins are waiting; try again shortly");
        let _permit = permits.try_acquire().map_err(full)?;
        let turn = Arc::clone(turn).lock_owned().await;
        // A program may log in on many connections at once.
        if let Some(token) = passwords.verified(user, fast) {
            return Ok(token);
        }
        let gate = self.clone();
        let user = user.to_owned();
        let password = password.to_vec();
        // In a task, so that a caller who hangs up still has to wait for its next turn.
        let checked = mainstay_tasks::spawn(async move {
            let _turn = turn;
            let computing = gate.0.passwords.computing.lock().await;
            let token = derive(password, salt).await?;
            drop(computing);
            if gate.0.accounts.token(&hash(token.as_bytes()))?.is_some() {
                gate.0.passwords.verified.lock().insert(user, VerifiedPassword { fast, token: token.clone() });
            } else {
                tokio::time::sleep(PAUSE).await;
            }
            Ok(token.into())
        });
        checked.await.unwrap_or_else(|_| Err(super::unauthenticated("the node is stopping")))
    }
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    async fn the_token_of_a_password_never_changes() {
        let token = super::derive(b"correct horse".to_vec(), *b"0123456789abcdef").await.unwrap();
        assert_eq!(token, "mainstay_ae4d8c8b713876044c8347c76986a9b5655944aaacfffe9bea4dff9e7b6a1899");
    }
}
