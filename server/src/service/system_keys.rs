//! The kinds of keys in the system keyspace. `docs/reference/formats.md` describes their contents.

/// What a key in the system keyspace belongs to. The number is the first byte of the key, and the compiler rejects a
/// number that is used twice. So a scan for one kind never finds another one.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub enum SystemKey {
    /// A repository that was created.
    Repository = b'a',
    /// The settings for backups that nodes without their own use.
    BackupSettings = b'b',
    /// A value that lost against a write in a linked cluster.
    Conflict = b'c',
    /// A key that expires.
    Expiry = b'e',
    /// What the last failovers in mode `async` have lost.
    FailoverLosses = b'f',
    /// The request to give up the history before this key's version.
    DropHistory = b'h',
    /// An invitation to link another cluster.
    Invitation = b'i',
    /// A key that is deleted with its lease.
    LeaseKey = b'k',
    /// A lease.
    Lease = b'l',
    /// A lease that has ended, but whose keys are not deleted yet.
    EndedLease = b'm',
    /// A link to another cluster.
    Link = b'n',
    /// What a linked cluster knows about itself and its group.
    LinkState = b'o',
    /// The revision up to which a client of etcd has compacted.
    CompactRevision = b'p',
    /// How far a link has read.
    LinkPosition = b'q',
    /// The results of increments.
    Increments = b'r',
    /// The result of an exactly-once write. Only the engine uses it.
    Session = b's',
    /// A token of a user.
    Token = b't',
    /// A user.
    User = b'u',
    /// The result of the last test restore.
    TestRestore = b'v',
    /// The salt of a user's password.
    Salt = b'w',
}
