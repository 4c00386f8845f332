//! Users and their tokens.
//!
//! They are records in the system keyspace. Every node reads them from the data that it has applied, so a change is in
//! effect as soon as the node has applied it. The cluster stores only the hash of a token.
//!
//! A user is valid in one timeline. A restore and a promotion with loss start a new one, and then a deleted user or a
//! revoked token may exist again. So an administrator has to confirm the users first.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::tree::View;
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Error, TimelineId};
use mainstay_proto::v1::{CreateTokenResponse, Quota, SetQuotaRequest, Token, User};
use prost::Message;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::password::{self, Salt};
use super::{Permissions, Role, hash};
use crate::service::system_keys::SystemKey;
use crate::service::{Code, Failure, ReadOptions, RetryClass, Service, Write};

/// First byte of the key of a user in the system keyspace. The name follows.
const USER: u8 = SystemKey::User as u8;
/// First byte of the key of a token. The hash of the token follows.
const TOKEN: u8 = SystemKey::Token as u8;
/// First byte of the key of the salt of a password. The name of the user follows.
const SALT: u8 = SystemKey::Salt as u8;
/// Every token starts with this text, so that scanners for leaked secrets can find it.
pub(super) const TOKEN_PREFIX: &str = "mainstay_";

/// The message for a suspended user. Programs may recognize it by its first four words, which the manual promises.
pub(super) const SUSPENDED: &str = "the user is suspended, because the data was restored or writes were lost; an administrator has to \
                             confirm the users with `mainstay user confirm`";

/// Maximum number of users, of tokens of a user, and of prefixes of a user. All users must fit into a message.
const USERS_MAX: usize = 1000;
const TOKENS_MAX: usize = 10;
const PREFIXES_MAX: usize = 16;
const PREFIX_BYTES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 64;
const PASSWORD_BYTES_MAX: usize = 1024;
/// The first format of the cluster in which all nodes know quotas.
const QUOTA_FORMAT: u32 = 2;
/// Maximum time to wait until the cluster has reached `QUOTA_FORMAT`.
const FORMAT_TIMEOUT: Duration = Duration::from_secs(3);

/// All users and tokens.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct UserTable {
    /// The users, by name.
    pub users: BTreeMap<String, User>,
    /// The tokens, by hash.
    pub tokens: BTreeMap<Vec<u8>, Token>,
    /// The current timeline.
    pub timeline: u64,
}

fn key(kind: u8, rest: &[u8]) -> Vec<u8> {
    [&[kind], rest].concat()
}

fn decode<T: Message + Default>(envelope: &[u8]) -> Result<T, Failure> {
    let value = Value::decode(envelope).map_err(|e| Failure::from(Error::from(e)))?;
    let malformed = |_| Failure::new(Code::Corruption, RetryClass::NeverRetry, "the record of a user is malformed");
    T::decode(value.data).map_err(malformed)
}

fn put(batch: &mut Batch, key: &[u8], record: &impl Message) -> Result<(), Failure> {
    let added = batch.put_with(Keyspace::SYSTEM, key, &Value::plain(&record.encode_to_vec())).map(drop);
    added.map_err(|e| Failure::from(Error::from(e)))
}

fn delete(batch: &mut Batch, key: &[u8]) -> Result<(), Failure> {
    batch.delete_in(Keyspace::SYSTEM, key).map(drop).map_err(|e| Failure::from(Error::from(e)))
}

/// Returns a new token, or another secret of the same strength.
pub(crate) fn secret() -> Result<String, Failure> {
    let mut secret = [0; 32];
    let random = crate::net::crypto_provider().secure_random.fill(&mut secret);
    random.map_err(|_| Failure::not_ready("the system returns no random numbers"))?;
    Ok(format!("{TOKEN_PREFIX}{}", blake3::Hash::from_bytes(secret).to_hex()))
}

fn no_user(name: &str) -> Failure {
    Failure::bad(format!("there is no user {name:?}"))
}

/// Returns the number of users that an administrator has to confirm. Reads from the disk.
///
/// # Errors
/// Reading failed.
pub fn suspended_users(view: &View, timeline: TimelineId) -> Result<u64, Failure> {
    let mut suspended = 0;
    for entry in view.scan_prefix(Keyspace::SYSTEM, &[USER], false) {
        suspended += u64::from(decode::<User>(&entry?.envelope)?.timeline != timeline.0);
    }
    Ok(suspended)
}

/// Whether the data has a user other than those of links, which a cluster creates by itself. Reads from the disk.
pub(super) fn has_users(view: &View) -> Result<bool, Failure> {
    for entry in view.scan_prefix(Keyspace::SYSTEM, &[USER], false) {
        if decode::<User>(&entry?.envelope)?.role != Role::Link.as_str() {
            return Ok(true);
        }
    }
    Ok(false)
}

impl UserTable {
    fn read(view: &View, timeline: u64) -> Result<Self, Failure> {
        let mut all = Self { timeline, ..Self::default() };
        for entry in view.scan_prefix(Keyspace::SYSTEM, &[USER], false) {
            let user: User = decode(&entry?.envelope)?;
            all.users.insert(user.name.clone(), user);
        }
        for entry in view.scan_prefix(Keyspace::SYSTEM, &[TOKEN], false) {
            let entry = entry?;
            all.tokens.insert(entry.key[1..].to_vec(), decode(&entry.envelope)?);
        }
        Ok(all)
    }

    fn tokens_of<'a>(&'a self, user: &'a str) -> impl Iterator<Item = (&'a Vec<u8>, &'a Token)> {
        self.tokens.iter().filter(move |(_, t)| t.user == user)
    }
}

/// What a user may do.
#[derive(Debug)]
pub(super) enum UserRights {
    Active(Permissions),
    /// The user is from an earlier timeline, and no administrator has confirmed it yet.
    Suspended {
        is_monitor: bool,
    },
}

/// Reads and changes the users of the cluster, as far as this node knows them. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AccountManager {
    service: Service,
    /// Held during a change of the users.
    changing: Arc<Mutex<()>>,
}

impl AccountManager {
    /// Creates the account manager of a node.
    #[must_use]
    pub fn new(service: Service) -> Self {
        Self { service, changing: Arc::default() }
    }

    pub(super) const fn service(&self) -> &Service {
        &self.service
    }

    pub(super) fn callers(&self) -> crate::metrics::CallerRegistry {
        self.service.metrics().callers.clone()
    }

    /// Whether this node knows the users. A witness does not.
    #[must_use]
    pub fn are_known(&self) -> bool {
        self.service.identity().is_some()
    }

    /// Returns the token with this hash, as far as this node knows.
    ///
    /// # Errors
    /// This node has no data, or reading failed.
    pub fn token(&self, hash: &[u8; 32]) -> Result<Option<Token>, Failure> {
        let found = self.service.system_value(&key(TOKEN, hash))?;
        found.map(|envelope| decode(&envelope)).transpose()
    }

    /// Returns the salt of a user's password, as far as this node knows.
    pub(super) fn salt(&self, user: &str) -> Result<Option<Salt>, Failure> {
        let found = self.service.system_value(&key(SALT, user.as_bytes()))?;
        Ok(found.and_then(|envelope| Value::decode(&envelope).ok()?.data.try_into().ok()))
    }

    /// Returns a user's rights, as far as this node knows. A name without a user has the role `default`.
    ///
    /// # Errors
    /// `Unauthenticated` if there is no such user. This node has no data, or reading failed.
    pub(super) fn rights(&self, name: &str, default: Option<Role>) -> Result<UserRights, Failure> {
        let found = self.service.system_value(&key(USER, name.as_bytes()))?;
        if let Some(role) = default.filter(|_| found.is_none()) {
            return Ok(UserRights::Active(Permissions { role, ..Permissions::ALL }));
        }
        let denied = |text: String| Failure::new(Code::Unauthenticated, RetryClass::NeverRetry, text);
        let user: User = decode(&found.ok_or_else(|| denied(format!("there is no user {name:?}")))?)?;
        if user.timeline != self.service.timeline()?.0 {
            return Ok(UserRights::Suspended { is_monitor: user.role == Role::Monitor.as_str() });
        }
        let role = Role::parse(&user.role).ok_or_else(|| denied(format!("this version has no role {}", user.role)))?;
        let quota = user.quota.unwrap_or_default();
        let prefixes = user.prefixes.into_iter().map(Into::into).collect();
        Ok(UserRights::Active(Permissions { role, prefixes, quota }))
    }

    /// Returns all users and tokens.
    ///
    /// # Errors
    /// This node is not the primary, or reading failed.
    pub async fn users(&self) -> Result<UserTable, Failure> {
        let view = self.service.system_view(ReadOptions::default()).await?.view;
        UserTable::read(&view, self.service.timeline()?.0)
    }

    /// Changes users and tokens. One change at a time, so that each one knows the result of the one before.
    async fn change_users<T>(
        &self,
        change: impl FnOnce(&UserTable, &mut Batch) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let _turn = self.changing.lock().await;
        let all = self.users().await?;
        let mut batch = Batch::new();
        let done = change(&all, &mut batch)?;
        if !batch.is_empty() {
            self.service.write(Write::of_users(batch)).await?;
        }
        Ok(done)
    }

    /// Creates a user. With `replace`, changes the role and the prefixes of an existing one.
    ///
    /// # Errors
    /// The name, the role or the prefixes are invalid, the user exists with other permissions, or the errors of a write.
    pub async fn create_user(
        &self,
        name: &str,
        role: &str,
        prefixes: Vec<Vec<u8>>,
        replace: bool,
    ) -> Result<(), Failure> {
        check_user(name, role, &prefixes)?;
        self.change_users(|all, batch| {
            let old = all.users.get(name);
            // A suspended user stays suspended.
            let timeline = old.map_or(all.timeline, |old| old.timeline);
            let prefixes = prefixes.into_iter().map(Into::into).collect();
            let quota = old.and_then(|old| old.quota);
            let user = User { name: name.to_owned(), role: role.to_owned(), prefixes, timeline, quota };
            match old {
                // A retry after a lost response must succeed.
                Some(old) if *old == user => Ok(()),
                Some(_) if !replace => Err(Failure::bad(format!("the user {name:?} exists already"))),
                None if replace => Err(no_user(name)),
                None if all.users.len() >= USERS_MAX => {
                    Err(Failure::limit_exceeded(format!("there are already {USERS_MAX} users")))
                }
                _ => put(batch, &key(USER, name.as_bytes()), &user),
            }
        })
        .await
    }

    /// Changes the limits of a user that the request names. Returns the whole quota.
    ///
    /// # Errors
    /// There is no such user, an older release can still become the primary, or the errors of a write.
    pub async fn set_quota(&self, request: &SetQuotaRequest) -> Result<Quota, Failure> {
        let format = || self.service.cluster().configuration.as_ref().map_or(0, |c| c.format);
        // Only the primary should wait. It needs a moment to learn that all nodes of a new cluster know quotas.
        self.service.view(ReadOptions::default()).await?;
        let end = Instant::now() + FORMAT_TIMEOUT;
        while format() < QUOTA_FORMAT && Instant::now() < end {
            tokio::time::sleep(FORMAT_TIMEOUT / 30).await;
        }
        self.change_users(|all, batch| {
            let user = all.users.get(&request.user).ok_or_else(|| no_user(&request.user))?;
            let old = user.quota.unwrap_or_default();
            let quota = Quota {
                requests_per_second: request.requests_per_second.unwrap_or(old.requests_per_second),
                bytes_per_second: request.bytes_per_second.unwrap_or(old.bytes_per_second),
                in_flight: request.in_flight.unwrap_or(old.in_flight),
            };
            let stored = Some(quota).filter(|quota| *quota != Quota::default());
            // An older release would ignore the quota, and drop it with the next change of the user.
            if stored.is_some() && format() < QUOTA_FORMAT {
                let text =
                    "not all nodes are known to run a release with quotas; upgrade them, and start those that are down";
                return Err(Failure::new(Code::Refused, RetryClass::NeverRetry, text));
            }
            put(batch, &key(USER, user.name.as_bytes()), &User { quota: stored, ..user.clone() })?;
            Ok(quota)
        })
        .await
    }

    /// Creates a token of a user. Returns its ID and the token itself, which the cluster does not store.
    ///
    /// # Errors
    /// There is no such user, the user has too many tokens, or the errors of a write.
    pub async fn create_token(&self, user: &str) -> Result<CreateTokenResponse, Failure> {
        let token = secret()?;
        let hash = hash(token.as_bytes());
        let id = format!("{user}:{}", &blake3::Hash::from_bytes(hash).to_hex()[..8]);
        let CommitTs(created_us) = self.service.now();
        self.change_users(|all, batch| {
            if !all.users.contains_key(user) {
                return Err(no_user(user));
            }
            if all.tokens_of(user).count() >= TOKENS_MAX {
                let text = format!("the user {user:?} has already {TOKENS_MAX} tokens; revoke one first");
                return Err(Failure::limit_exceeded(text));
            }
            put(batch, &key(TOKEN, &hash), &Token { id: id.clone(), user: user.to_owned(), created_us })
        })
        .await?;
        Ok(CreateTokenResponse { id, token })
    }

    /// Gives a user a password, instead of an earlier one. It is stored as the token `USER:password`.
    ///
    /// # Errors
    /// There is no such user, the password is empty or too long, or the errors of a write.
    pub async fn set_password(&self, user: &str, password: &str) -> Result<(), Failure> {
        if password.is_empty() || password.len() > PASSWORD_BYTES_MAX || password.trim().starts_with(TOKEN_PREFIX) {
            let text =
                format!("a password must have 1 to {PASSWORD_BYTES_MAX} bytes, and must not start with {TOKEN_PREFIX}");
            return Err(Failure::bad(text));
        }
        let mut salt = Salt::default();
        salt.copy_from_slice(&hash(secret()?.as_bytes())[..size_of::<Salt>()]);
        let hash = hash(password::derive(password.into(), salt).await?.as_bytes());
        let token = Token { id: format!("{user}:password"), user: user.to_owned(), created_us: self.service.now().0 };
        self.change_users(|all, batch| {
            if !all.users.contains_key(user) {
                return Err(no_user(user));
            }
            for (old, _) in all.tokens_of(user).filter(|(_, old)| old.id == token.id) {
                delete(batch, &key(TOKEN, old))?;
            }
            batch.put_with(Keyspace::SYSTEM, &key(SALT, user.as_bytes()), &Value::plain(&salt)).map_err(Error::from)?;
            put(batch, &key(TOKEN, &hash), &token)
        })
        .await
    }

    /// Revokes the token with this ID, or all tokens of the user with this name. Returns the IDs of the revoked tokens.
    ///
    /// # Errors
    /// There is neither such a token nor such a user, or the errors of a write.
    pub async fn revoke_tokens(&self, which: &str) -> Result<Vec<String>, Failure> {
        self.change_users(|all, batch| {
            let mut revoked = Vec::new();
            for (hash, token) in all.tokens.iter().filter(|(_, t)| t.id == which || t.user == which) {
                delete(batch, &key(TOKEN, hash))?;
                revoked.push(token.id.clone());
            }
            if revoked.is_empty() && !all.users.contains_key(which) {
                return Err(Failure::bad(format!("there is no token and no user {which:?}")));
            }
            Ok(revoked)
        })
        .await
    }

    /// Deletes a user and all tokens of the user.
    ///
    /// # Errors
    /// There is no such user, or the errors of a write.
    pub async fn delete_user(&self, name: &str) -> Result<(), Failure> {
        self.change_users(|all, batch| {
            if !all.users.contains_key(name) {
                return Err(no_user(name));
            }
            for (hash, _) in all.tokens_of(name) {
                delete(batch, &key(TOKEN, hash))?;
            }
            delete(batch, &key(SALT, name.as_bytes()))?;
            delete(batch, &key(USER, name.as_bytes()))
        })
        .await
    }

    /// Lets suspended users in again.
    ///
    /// # Errors
    /// There is no such user, or the errors of a write.
    pub async fn confirm_users(&self, names: &[String]) -> Result<(), Failure> {
        self.change_users(|all, batch| {
            for name in names {
                let user = all.users.get(name).ok_or_else(|| no_user(name))?;
                let confirmed = User { timeline: all.timeline, ..user.clone() };
                if confirmed != *user {
                    put(batch, &key(USER, name.as_bytes()), &confirmed)?;
                }
            }
            Ok(())
        })
        .await
    }
}

fn check_user(name: &str, role: &str, prefixes: &[Vec<u8>]) -> Result<(), Failure> {
    // The same characters as in a certificate. A colon separates the name in the ID of a token.
    let allowed = |c: char| c.is_ascii_alphanumeric() || " .-_@".contains(c);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(allowed) {
        return Err(Failure::bad(format!("{name:?} is not a name: use up to 64 letters, digits, and . - _ @")));
    }
    let role = Role::parse(role).ok_or_else(|| Failure::bad(format!("there is no role {role:?}")))?;
    if !prefixes.is_empty() && !role.has_keys() {
        let text = format!("users with the role {} cannot be limited to prefixes", role.as_str());
        return Err(Failure::bad(text));
    }
    if prefixes.len() > PREFIXES_MAX || prefixes.iter().any(|p| p.is_empty() || p.len() > PREFIX_BYTES_MAX) {
        let text = format!("a user can have at most {PREFIXES_MAX} prefixes of 1 to {PREFIX_BYTES_MAX} bytes");
        return Err(Failure::bad(text));
    }
    Ok(())
}
