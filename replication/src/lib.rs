//! Replicates a log between the nodes of a cluster, and replaces a failed primary without losing a committed record.
//!
//! This introduction assumes that you know Raft. The protocol is a relative of it, in which a majority is only one of
//! several ways to commit a record. Numbers such as R8 refer to the rules in `replication/RULES.md`, which gives the reason
//! for each rule and the files that enforce it. All times below are those of a cluster on one site.
//!
//! | in Raft | here |
//! |---|---|
//! | term | epoch |
//! | log index | LSN |
//! | leader, follower | primary, replica |
//! | `currentTerm` and `votedFor` | the [`Promise`], which also holds the configuration |
//! | `matchIndex` | [`PeerState::durable`] |
//! | the empty entry of a new leader | the `EpochStart` record |
//! | snapshot | checkpoint |
//!
//! # Members, roles and epochs
//!
//! The [`Configuration`] lists the members, each with a [`Part`]. A *voter* votes and holds the data. A *witness*
//! only votes, and a *learner* only holds the data (R28, R29). Majorities count voters and witnesses. A member is a node
//! together with its disk, so a node that returns with an empty disk cannot pass for the one that voted (R2).
//!
//! At any moment a node has one [`Role`]: it follows, it is a candidate, or it is the primary. Each election is for a new
//! *epoch*, and an epoch has at most one primary. Every record carries its epoch. A vote is a promise, stored on disk, to
//! reject the primaries of all older epochs (R1).
//!
//! # One predicate for commits and elections
//!
//! [`CommitRule::commits`] answers one question: is a record committed if it is durable on exactly these nodes? An
//! election asks the same question about the nodes that did *not* vote. If they could not have committed a record among
//! themselves, then every committed record is on a node that voted. The code says that the votes *block* the rule
//! ([`CommitRule::is_blocked_by`]).
//!
//! | mode | a record is committed when it is on | so these votes block the rule |
//! |---|---|---|
//! | `quorum` | a majority of the voters with data | at least half of these voters |
//! | `sync` | every member of the *in-sync set*, and at least `min_in_sync` nodes | one member of that set |
//! | `semi-sync:K` | the primary and K replicas | the old primary, or all but K − 1 replicas |
//! | `async` | the primary | the old primary |
//!
//! A candidate also needs a majority, which keeps two nodes from leading one epoch (R4). In Raft the two conditions are
//! the same. Here they can differ. Take three nodes in mode `semi-sync:1`: if the primary A dies, B and C are a majority
//! and block the rule. If B and C die instead, A blocks the rule but has no majority. In mode `async`, B and C have a
//! majority but do not block it. Without both conditions the cluster waits for a node to return, or for an operator who
//! accepts a loss (R5).
//!
//! # A write
//!
//! 1. The server appends a record to the primary's log, which assigns the LSN.
//! 2. The primary streams the record to every replica while its own disk is still syncing it.
//! 3. Each replica appends the same bytes, syncs them, and acknowledges its durable LSN.
//! 4. The primary commits the highest LSN for which the predicate holds. The store applies the record, and the server
//!    answers the client.
//! 5. The next message on each stream carries the commit LSN, and the replicas apply the record, too.
//!
//! In mode `sync`, one dead replica would stop all writes. So the primary removes a silent or stuck replica from the
//! in-sync set, and takes it back when it keeps up again (R12, R13). Both are changes of the configuration. That is how a
//! later election finds out that the replica may lack committed records.
//!
//! # An election
//!
//! The primary sends a heartbeat every 50 ms, and a node considers it gone after 1 s without one. A crashed process is
//! noticed much sooner. Its streams break, so each replica tries to connect to the primary's port. If the machine
//! refuses the connection, the replica does not wait for the timeout (R16). It waits only for the end of its read lease,
//! and the failover takes about 0.3 s. A wrong suspicion can cost an election, but never a committed record.
//!
//! ```text
//! replica B                             replica C
//!     | ------------- Probe --------------> |   pre-vote: neither node changes its epoch
//!     | <------------ Report -------------- |
//!     | ----------- RequestVote ----------> |   C waits for its read lease, stores the vote, syncs its log
//!     | <------------- Vote --------------- |   says where C's log ends, and which configuration C holds
//!     | ---- Heartbeat: configuration ----> |   C stores it
//!     | ------- Append: EpochStart -------> |   C syncs it
//!     | <------ HeartbeatReply, Ack ------- |   B confirms the configuration and commits EpochStart
//! ```
//!
//! 1. **Pre-vote.** A node without a live primary probes the others. It becomes a candidate only if their replies show
//!    that it would win, and that a majority has no live primary either (R18). Nodes with equal logs take turns in a
//!    fixed order, so votes rarely split (R19).
//! 2. **Votes.** The candidate votes for itself in a higher epoch, and asks the others. A voter does not compare logs. It
//!    reports where its own log ends, and that end is final, because it no longer accepts records from the old primary.
//! 3. **The tally.** The candidate takes the newest configuration among the votes (R3). It wins if the votes are a
//!    majority, block the rule, and show no newer log than its own (R4). Logs compare by last epoch, then by LSN.
//! 4. **`EpochStart`.** The winner stores a configuration that names it as the primary, and appends an `EpochStart` record
//!    (R6). It commits nothing and answers no fresh reads until the configuration is confirmed, which includes the commit
//!    of that record. Older records are committed only together with it (R9), for the reason in figure 8 of the Raft paper.
//!
//! Each of these steps waits for disks, so their timeout grows with each election that fails, until a record is committed (R41).
//!
//! A primary steps down when it reaches too few nodes, or when its disk is stuck and a replica could lead (R17). For a
//! planned switchover, it holds new writes back until the next primary has every record. Then it gives up its read leases
//! and sends `TakeOver`. That election needs no pre-vote and waits for no lease (R25).
//!
//! # Rejoining and truncation
//!
//! A replica opens its stream with a [`Hello`], which says where its log ends. The primary compares that position with its
//! own log ([`lineage::compare`]), and gives one of three answers:
//!
//! - **Stream.** The replica's log is a prefix of the primary's. Records follow from there.
//! - **Truncate.** The log ends with records that were never committed, which is common for a former primary. The replica
//!   saves them for `mainstay cluster lost-writes`, cuts them, and says hello again.
//! - **Checkpoint.** The primary no longer has the records that the replica needs, or the logs diverge in committed
//!   records, as after an accepted loss. The replica saves what only it has, and replaces its data with a full transfer.
//!
//! A transfer also repairs a damaged replica, which goes on acknowledging writes meanwhile. Before it replaces its data, it copies
//! those records to the new log (R40).
//!
//! After a divergence, the new log can be shorter than the old one. Until it is as long as before, or has
//! all that the present primary has committed, the node cannot *vouch* for it: its vote counts toward a majority, but
//! does not help to block the rule.
//!
//! # Read leases
//!
//! A primary that was replaced without knowing it must not answer a fresh read. So each reply to a heartbeat grants a *read
//! lease*: for 250 ms, the node votes for no candidate (R22). While the primary holds enough leases that every election
//! would need one of their nodes, it answers reads alone (R21). Otherwise a read waits for the replies to a heartbeat that
//! was sent after the read arrived.
//!
//! The primary counts a lease from the moment it sent the heartbeat, and uses only 90 % of it. Clocks therefore need not
//! agree, but must run at about the same speed (R24). Leases are not stored, so a restarted node waits for one lease before
//! it votes (R23).
//!
//! # Changing the configuration
//!
//! The configuration holds the members, the commit mode, the in-sync set and the [`Policy`]. It is not in the log. Each
//! node stores it beside its vote, and heartbeats distribute it. So a witness needs no log, and a primary can change the
//! in-sync set while no record can be committed.
//!
//! The primary proposes a configuration with a higher [`ConfigurationId`]. It is *pending* at first, and lists the
//! rules that it replaces as its *predecessors*. Commits and elections must then satisfy the old and the new rules,
//! much as in Raft's joint consensus (R10). The primary *confirms* it when two things hold (R8):
//!
//! - Majorities of the old and of the new voters have stored it, so every later election finds it.
//! - The new rule holds for all records acknowledged so far, so an election by the new rule alone finds them.
//!
//! # Mode `async` with a bound
//!
//! With `max_lag`, mode `async` separates the acknowledgement from the commit. Records are committed as in mode `quorum`, or
//! as in mode `sync` if there are two data nodes. But the primary acknowledges a write as soon as it is on its own disk, if
//! the uncommitted records stay within the bound and it holds read leases (R26, R27). Only committed records are visible,
//! so a failover can lose an acknowledged write, but never one that a reader has seen.
//!
//! An election without the old primary still needs an operator, unless the policy accepts the loss. A new primary appends
//! [`UNCOMMITTED_MAX`] empty records, so that the LSN of a lost write is never acknowledged again.
//!
//! # Spares and zones
//!
//! A *spare* is a learner that waits for a vote. When a voter with data has been silent for a minute, or for the time in
//! the policy, the primary lets it exchange its part with a spare that has caught up (R30). That is an ordinary change of
//! the configuration, so it needs a majority of the old voters.
//!
//! A *zone* names the building or region of a node. Zones never decide whether a record is committed or a node may
//! lead. They order equal candidates and spares, and a primary outside the preferred zones hands over to a node inside
//! (R33). If the voters are far apart, the primary proposes longer [`Timeouts`], heartbeat intervals and leases (R34).
//!
//! # Differences from Raft
//!
//! | | Raft | here |
//! |---|---|---|
//! | a commit needs | a majority | the predicate of the mode, which can change while the cluster runs |
//! | logs are compared in an election by | each voter | the candidate, because only it sees whether the votes block the rule |
//! | the configuration is | an entry in the log | stored with the vote |
//! | a member is | a server | a node and its disk |
//! | heartbeats are | empty appends | messages of their own, so a large write does not delay them |
//! | a diverging log is found | by rejected appends | by a handshake when the stream opens |
//!
//! `docs/internals/decisions.md` says why Mainstay has a protocol of its own.
//!
//! # Core and driver
//!
//! [`Core`] makes the decisions about votes, commits and the configuration. It is a state machine without I/O, threads
//! or a clock: [`Core::step`] takes an [`Event`] and the current [`LocalFacts`], and returns a list of [`Effect`]s.
//! Records do not pass through it; it sees only their positions.
//!
//! [`Driver`] connects the core to a store, timers and a [`Transport`], and moves the records. It carries out the effects
//! of a step in order, under the core's lock. Safety depends on that order: the core puts `Save` before `Send`, so a vote
//! is on disk before it leaves the node. The server implements the transport; this crate knows neither gRPC nor backups.
//!
//! The simulation in `core/sim` takes the place of the driver. It runs whole clusters of cores with crashing disks and an
//! unreliable network, and repeats any run from its seed. The slower one in `driver/sim` runs the real drivers and stores.
//!
//! # Files
//!
//! The scripts in `core/scenarios` show the protocol at work, step by step. In the code, read `rule.rs` first, then
//! `core/voter.rs`, `core/election.rs` and `core/primary.rs`.
//!
//! | file | contains |
//! |---|---|
//! | `rule.rs` | members, commit modes and the predicate |
//! | `configuration.rs`, `policy.rs` | the configuration and its encoding |
//! | `lineage.rs` | the comparison of two logs |
//! | `core/mod.rs`, `core/message.rs` | state, events, effects and messages |
//! | `core/voter.rs` | votes, replies to heartbeats, and the read leases that a node grants |
//! | `core/election.rs` | the pre-vote, the tally, the start of an epoch, and the creation of a cluster |
//! | `core/election_timeout.rs`, `driver/disk.rs` | how long an election may take, and how long syncs take |
//! | `core/primary.rs` | heartbeats, commits, confirmation, and the read leases that a primary holds |
//! | `core/change.rs`, `core/spare.rs` | proposals, joining, the in-sync set and spares |
//! | `core/successor.rs`, `driver/fitness.rs` | which node leads next, and switchovers |
//! | `core/connections.rs`, `survival.rs` | which members reach each other, and what a loss would cost |
//! | `core/committed.rs`, `driver/commit_file.rs` | what shows that a disk was rolled back |
//! | `core/early_ack.rs`, `driver/early_ack.rs` | mode `async` with a bound |
//! | `core/zones.rs`, `core/distance.rs`, `core/times.rs` | preferred zones, round trips and the sets of timeouts |
//! | `core/format.rs` | which format all members can read during an upgrade |
//! | `core/claim.rs` | whether a node may lead when another cluster continues its data, or the archive has more |
//! | `driver/step.rs`, `driver/run.rs` | the execution of effects, and the main loop |
//! | `driver/ship.rs`, `driver/follow.rs` | the primary's and the replica's end of a stream |
//! | `driver/outgoing.rs`, `driver/checkpoint.rs`, `driver/offer.rs` | a full transfer, and one that leaves out the tables of a base backup |
//! | `driver/staged_transfer.rs`, `driver/staged_log.rs`, `driver/lost.rs` | the installation of a transfer, and the records that it lacks |
//! | `driver/promise_file.rs` | the vote and the configuration on disk |
//! | `driver/requests.rs`, `driver/status.rs`, `driver/leadership.rs`, `driver/trouble.rs` | what the server can request and observe |
//! | `driver/clocks.rs`, `driver/freshness.rs` | the clock of the cluster, and the age of a replica's data |
//!
//! [`Configuration`]: crate::configuration::Configuration
//! [`Core`]: crate::core::Core
//! [`Core::step`]: crate::core::Core::step
//! [`Driver`]: crate::driver::Driver
//! [`Effect`]: crate::core::Effect
//! [`Event`]: crate::core::Event
//! [`LocalFacts`]: crate::core::LocalFacts
//! [`Hello`]: crate::driver::Hello
//! [`Part`]: crate::rule::Part
//! [`ConfigurationId`]: crate::configuration::ConfigurationId
//! [`PeerState::durable`]: crate::core::PeerState::durable
//! [`Policy`]: crate::policy::Policy
//! [`Promise`]: crate::core::Promise
//! [`Role`]: crate::core::Role
//! [`CommitRule::commits`]: crate::rule::CommitRule::commits
//! [`CommitRule::is_blocked_by`]: crate::rule::CommitRule::is_blocked_by
//! [`Timeouts`]: crate::core::Timeouts
//! [`Transport`]: crate::driver::Transport
//! [`UNCOMMITTED_MAX`]: crate::core::UNCOMMITTED_MAX

pub mod configuration;
pub mod core;
#[cfg(any(test, feature = "sim"))]
pub mod decoders;
pub mod driver;
pub mod lineage;
pub mod policy;
pub mod rule;
pub mod survival;
