//! Decides whether a user may do something. Everything here is a pure function.

use mainstay_engine::KeyRange;
use mainstay_proto::v1::Quota;

/// What a user may do in general.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Role {
    /// Everything
    Admin,
    /// Read and write keys
    ReadWrite,
    /// Read keys
    ReadOnly,
    /// Take base backups
    Backup,
    /// See the status and the metrics
    Monitor,
    /// Read all keys, for a linked cluster
    Link,
}

impl Role {
    const ALL: [Role; 6] = [Role::Admin, Role::ReadWrite, Role::ReadOnly, Role::Backup, Role::Monitor, Role::Link];

    /// The name on the command line and in the protocol.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Role::Admin => "admin",
            Role::ReadWrite => "read-write",
            Role::ReadOnly => "read-only",
            Role::Backup => "backup",
            Role::Monitor => "monitor",
            Role::Link => "link",
        }
    }

    /// Returns the role with this name.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.as_str() == name)
    }

    /// Whether users with this role can be limited to some keys.
    #[must_use]
    pub const fn has_keys(self) -> bool {
        matches!(self, Role::ReadWrite | Role::ReadOnly)
    }
}

/// The kinds of operations. Each request is one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// See the status and the metrics, which contain no keys and values.
    Observe,
    /// Read keys.
    Read,
    /// Write keys.
    Write,
    /// Take a base backup, or wait for the archive.
    Backup,
    /// Follow the changes as a linked cluster.
    Follow,
    /// Any operation that no other action covers, such as managing users or members.
    Administer,
}

impl Action {
    /// Whether the audit log records this action if it changes something. It records the refusals of all actions.
    #[must_use]
    pub const fn is_audited(self) -> bool {
        matches!(self, Self::Backup | Self::Administer)
    }
}

/// The keys that an operation reads or writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyScope<'a> {
    /// One key, or all keys with this prefix.
    Prefix(&'a [u8]),
    /// The keys of a range.
    Range(KeyRange<&'a [u8]>),
    /// The keys of a lease, for an operation that keeps it alive or adds a key to it. 0 is no lease.
    Lease(u64),
}

impl KeyScope<'_> {
    /// All keys.
    pub const ALL: Self = Self::Prefix(&[]);
}

/// The permissions of a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permissions {
    /// The role, which decides the allowed actions.
    pub role: Role,
    /// The user may only use keys with one of these prefixes. If there are none, the user may use all keys.
    pub prefixes: Vec<Vec<u8>>,
    /// The load that the user may cause.
    pub quota: Quota,
}

impl Permissions {
    /// The permissions of an administrator.
    pub const ALL: Self = Self {
        role: Role::Admin,
        prefixes: Vec::new(),
        quota: Quota { requests_per_second: 0, bytes_per_second: 0, in_flight: 0 },
    };

    /// Whether the role allows an action. Call [`Self::allow_keys`], too, if the action reads or writes keys.
    #[must_use]
    pub const fn allow(&self, action: Action) -> bool {
        match self.role {
            Role::Admin => true,
            Role::ReadWrite => matches!(action, Action::Observe | Action::Read | Action::Write),
            Role::ReadOnly => matches!(action, Action::Observe | Action::Read),
            Role::Backup => matches!(action, Action::Observe | Action::Backup),
            Role::Monitor => matches!(action, Action::Observe),
            Role::Link => matches!(action, Action::Follow),
        }
    }

    /// Whether the user may do all that a role allows on all keys.
    #[must_use]
    pub fn cover(&self, role: Role) -> bool {
        let other = Self { role, ..Self::ALL };
        let actions =
            [Action::Observe, Action::Read, Action::Write, Action::Backup, Action::Follow, Action::Administer];
        actions.into_iter().all(|action| self.allow(action) || !other.allow(action))
            && (self.prefixes.is_empty() || !other.allow(Action::Read))
    }

    /// Whether the user may use all of these keys.
    #[must_use]
    pub fn allow_keys(&self, keys: KeyScope<'_>) -> bool {
        let contains = |prefix: &Vec<u8>| match keys {
            KeyScope::Prefix(key) => key.starts_with(prefix),
            // The keys of a lease are not known here.
            KeyScope::Lease(id) => id == 0,
            KeyScope::Range(KeyRange { start, end }) => {
                let ends_inside = end.key().is_some_and(|end| end.starts_with(prefix));
                start.starts_with(prefix) && (ends_inside || end == KeyRange::prefix(prefix).end.borrowed())
            }
        };
        self.prefixes.is_empty() || self.prefixes.iter().any(contains)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_role_allows_only_its_actions() {
        use Action::{Administer, Backup, Follow, Observe, Read, Write};
        let actions = [Observe, Read, Write, Backup, Follow, Administer];
        for (role, allowed) in [
            (Role::Admin, &actions[..]),
            (Role::ReadWrite, &[Observe, Read, Write]),
            (Role::ReadOnly, &[Observe, Read]),
            (Role::Backup, &[Observe, Backup]),
            (Role::Monitor, &[Observe]),
            (Role::Link, &[Follow]),
        ] {
            let permissions = Permissions { role, ..Permissions::ALL };
            let found: Vec<_> = actions.into_iter().filter(|a| permissions.allow(*a)).collect();
            assert_eq!(found, allowed, "{role:?}");
            assert_eq!(Role::parse(role.as_str()), Some(role));
        }
        assert_eq!(Role::parse("root"), None);
    }

    #[test]
    fn prefixes_limit_keys_and_ranges() {
        let limited = |prefixes: &[&[u8]]| Permissions {
            role: Role::ReadWrite,
            prefixes: prefixes.iter().map(|p| p.to_vec()).collect(),
            ..Permissions::ALL
        };
        let user = limited(&[b"app/", b"z\xff"]);
        for (keys, allowed) in [
            (KeyScope::Prefix(b"app/1"), true),
            (KeyScope::Prefix(b"app/"), true),
            (KeyScope::Prefix(b"app"), false),
            (KeyScope::Prefix(b""), false),
            (KeyScope::Prefix(b"b"), false),
            (KeyScope::Prefix(b"z\xff\xff"), true),
            (KeyScope::Range(KeyRange::decode(b"app/", b"app0")), true),
            (KeyScope::Range(KeyRange::decode(b"app/1", b"app/2")), true),
            (KeyScope::Range(KeyRange::decode(b"app/", b"")), false),
            (KeyScope::Range(KeyRange::decode(b"app/", b"app1")), false),
            (KeyScope::Range(KeyRange::decode(b"app", b"app/2")), false),
            (KeyScope::Range(KeyRange::decode(b"", b"")), false),
            (KeyScope::Range(KeyRange::decode(b"z\xff", b"{")), true),
            (KeyScope::Range(KeyRange::decode(b"app/1", b"z\xff1")), false),
        ] {
            assert_eq!(user.allow_keys(keys), allowed, "{keys:?}");
            assert!(limited(&[]).allow_keys(keys), "{keys:?}");
        }
        // All keys from 0xff to the end have this prefix.
        assert!(limited(&[b"\xff"]).allow_keys(KeyScope::Range(KeyRange::decode(b"\xff", b""))));
    }
}
