//! Uses the whole public interface of the client library: every function, type, field, variant and trait implementation.
//!
//! Programs of users rely on all of it, so every change must leave this file as it is. Only add to it. The messages from
//! the `.proto` files may gain fields, so create them with `..Default::default()`.

use std::error::Error as StdError;
use std::fmt::{Debug, Display};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Duration;

use mainstay_client::{
    Ack, BackupProgress, Breaker, Builder, Change, Changes, CircuitState, Client, Condition, Consistency,
    CreateBackupProgress, CreateTokenResponse, Current, DamagedTable, Entries, Entry, Error, ErrorClass,
    HistoryResponse, InProgress, KeyChange, Lease, Limits, ListDamageResponse, ListUsersResponse, LostChanges,
    LostWrites, Member, NodeStats, Operation, PromoteResponse, Read, ReadOptions, RepairTableResponse, Result, Retry,
    Scan, ScrubProgress, Scrubbing, Stats, StatusResponse, Tls, Transaction, Write, Written, tls_failure,
};
use mainstay_proto::v1;

use crate::node::{Act, Fake};

/// Every type can move between threads.
fn anywhere<T: Debug + Send + Sync + Unpin + 'static>() {}
fn cloned<T: Debug + Clone + Send + Sync + Unpin + 'static>() {}
fn compared<T: PartialEq>() {}
fn equal<T: Eq>() {}
fn copied<T: Copy + Debug + Send + Sync + Unpin + 'static>() {}
fn default<T: Default>() {}
fn unwound<T: UnwindSafe + RefUnwindSafe>() {}
fn failure<T: StdError + Display + Send + Sync + 'static>() {}
fn converted<A: Into<B>, B>() {}

#[test]
fn types_implement_the_promised_traits() {
    anywhere::<(Changes, LostChanges, Entries, Lease, BackupProgress, Scrubbing)>();
    cloned::<(Client, Builder, Tls, Scan, Write)>();
    cloned::<(Condition, Read, Entry, Change, Operation, Written, Stats, NodeStats, Error, Current)>();
    cloned::<(StatusResponse, Member, DamagedTable, ListDamageResponse, LostWrites, PromoteResponse)>();
    cloned::<(RepairTableResponse, CreateBackupProgress, ScrubProgress, HistoryResponse, KeyChange)>();
    cloned::<(ListUsersResponse, CreateTokenResponse)>();
    copied::<(Retry, Breaker, Limits, CircuitState, ErrorClass, Consistency, ReadOptions, Ack, InProgress)>();
    compared::<(Condition, Retry)>();
    equal::<(Read, Entry, Change, Operation, Written, Stats, NodeStats, Error, Current)>();
    equal::<(Breaker, Limits, CircuitState, ErrorClass, Consistency, ReadOptions, Ack, InProgress)>();
    default::<(Retry, Breaker, Limits, CircuitState, Consistency, ReadOptions, Ack)>();
    default::<(Scan, Write, Written, Stats, NodeStats, InProgress)>();
    unwound::<(Client, Builder, Tls, Scan, Write, Lease)>();
    unwound::<(Condition, Read, Entry, Change, Operation, Written, Stats, NodeStats, Error, Current)>();
    failure::<Error>();
    converted::<v1::KeyValue, Entry>();
    converted::<v1::CurrentKey, Current>();
}

/// Neither structs nor enums can gain a part, because programs list all of them.
#[test]
fn programs_can_create_and_take_apart_every_value() {
    let ms = Duration::from_millis(1);
    let Retry { attempts: _, pause: _, pause_max: _, jitter: _, budget: _ } =
        Retry { attempts: 1, pause: ms, pause_max: ms, jitter: 0.0, budget: 0.0 };
    let Breaker { failures: _, slow: _, pause: _ } = Breaker { failures: 1, slow: ms, pause: ms };
    let Limits { reads: _, writes: _, scans: _, watches: _, waiting: _ } =
        Limits { reads: 1, writes: 1, scans: 1, watches: 1, waiting: 1 };
    let ReadOptions { consistency: _, at_lsn: _ } = ReadOptions { consistency: Consistency::MaxLag(ms), at_lsn: 0 };
    let Entry { key, value, version: _, expiry_us: _ } =
        Entry { key: b"k".to_vec(), value: Vec::new(), version: 1, expiry_us: 0 };
    let Read { entry: _, lsn: _, age: _ } = Read { entry: None, lsn: 0, age: Some(ms) };
    let Current { condition: _, version: _, value: _ } =
        Current { condition: 0, version: Some(1), value: Some(Vec::new()) };
    let Written { epoch: _, lsn: _, level: _, degraded: _, commit_ts_us: _, incremented: _ } =
        Written { epoch: 1, lsn: 1, level: String::new(), degraded: false, commit_ts_us: 1, incremented: vec![1] };
    let in_progress = InProgress { reads: 0, writes: 0, scans: 0, watches: 0 };
    let InProgress { reads: _, writes: _, scans: _, watches: _ } = in_progress;
    let closed = CircuitState::Closed;
    let node =
        NodeStats { addr: String::new(), read_circuit: closed, write_circuit: closed, opened: 0_u64, in_progress };
    let NodeStats { addr: _, read_circuit: _, write_circuit: _, opened: _, in_progress: _ } = &node;
    let Stats { retries: _, over_budget: _, rejected: _, hedges: _, hedges_won: _, nodes: _ } =
        Stats { retries: 0, over_budget: 0, rejected: 0, hedges: 0, hedges_won: 0, nodes: vec![node] };
    let operations = vec![
        Operation::Put { key: key.clone(), value, ttl_ms: 0 },
        Operation::Delete { key: key.clone() },
        Operation::DeleteRange { start: key, end: Vec::new() },
    ];
    let Change { lsn: _, epoch: _, commit_ts_us: _, operations } =
        Change { lsn: 1, epoch: 1, commit_ts_us: 1, operations };
    let number = |o: &Operation| match o {
        Operation::Put { key: _, value: _, ttl_ms: _ } => 0,
        Operation::Delete { key: _ } => 1,
        Operation::DeleteRange { start: _, end: _ } => 2,
    };
    assert_eq!(operations.iter().map(number).collect::<Vec<_>>(), [0, 1, 2]);
    match ErrorClass::NotExecuted {
        ErrorClass::NotExecuted | ErrorClass::Indeterminate | ErrorClass::NeverRetry => {}
    }
    match CircuitState::Closed {
        CircuitState::Closed | CircuitState::Open | CircuitState::HalfOpen => {}
    }
    match Consistency::Primary {
        Consistency::Primary | Consistency::Stale | Consistency::MaxLag(_) => {}
    }
    match Ack::Committed {
        Ack::Committed | Ack::Local | Ack::Archived => {}
    }
}

/// These functions can be called in constants.
const fn tuned(builder: Builder) -> Builder {
    let retry = Retry {
        attempts: u32::MAX,
        pause: Duration::from_millis(20),
        pause_max: Duration::from_millis(500),
        jitter: 1.0,
        budget: 0.2,
    };
    let breaker = Breaker { failures: 10, slow: Duration::from_secs(5), pause: Duration::from_millis(500) };
    let limits = Limits { reads: 1024, writes: 1024, scans: 64, watches: 256, waiting: 16_384 };
    builder.retry(retry).breaker(breaker).limits(limits)
}

const fn once(builder: Builder) -> Builder {
    builder.no_retries()
}

const fn narrowed(scan: Scan, options: ReadOptions) -> Scan {
    scan.limit(10).reverse().keys_only().read(options)
}

const fn class(error: &Error) -> ErrorClass {
    error.class()
}

const fn position(entries: &Entries) -> u64 {
    entries.lsn()
}

const fn number(lease: &Lease) -> u64 {
    lease.id()
}

const NODE_NAME: &str = Tls::NODE_NAME;

/// A program may spawn every call, also with borrowed arguments.
fn spawned<T>(call: impl Future<Output = T> + Send) -> impl Future<Output = T> + Send {
    call
}

#[test]
fn a_program_can_describe_its_connection() {
    assert_eq!(NODE_NAME, "node.mainstay.internal");
    let tls = Tls::new("ca").identity(b"certificate", vec![1]);
    let all: Builder = Client::builder().endpoints(vec![String::from("node1:7400")]).timeout(Duration::from_secs(5));
    let refused: Error = tuned(all).tls(tls).token(String::from("secret")).connect().unwrap_err();
    assert_eq!((class(&refused), refused.code()), (ErrorClass::NeverRetry, "BAD_REQUEST"));
    assert!(refused.current().is_none() && !refused.to_string().is_empty());
    assert_eq!(tls_failure(&tonic::Status::unavailable("")), None::<String>);
    let _: fn(Vec<&'static str>) -> Result<Client> = Client::connect;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_can_read_and_write() -> Result<()> {
    let node = Fake::start("primary", 1, Act::Serve);
    let client: Client = Client::connect([&node.addr])?;
    let written: Written = spawned(client.put("k", "v")).await?;
    assert_eq!((written.epoch, &*written.level), (1, "committed"));
    spawned(client.delete(b"k".as_slice())).await?;
    let write = Write::new()
        .put("a", vec![1])
        .put_ttl("b", String::from("2"), Duration::from_secs(1))
        .delete("c")
        .delete_range("d", "e")
        .increment("f", -1)
        .condition(Condition::exists("a"))
        .condition(Condition::absent("b"))
        .condition(Condition::version("c", 4))
        .condition(Condition::value("d", "e"))
        .ack(Ack::Local);
    spawned(client.write(write)).await?;
    let _: i64 = spawned(client.increment("visits", 1)).await?;

    let entry: Option<Entry> = spawned(client.get("k")).await?;
    assert_eq!(entry.map(|e| e.key), Some(b"k".to_vec()));
    let options = ReadOptions { consistency: Consistency::Stale, at_lsn: 0 };
    assert!(spawned(client.get_with("k", options)).await?.is_some());
    let many: Vec<Entry> = spawned(client.get_many(["a", "b"], options)).await?;
    assert_eq!(many.len(), 2);
    let _: Read = spawned(client.get_stale("k")).await?;
    let _: Read = spawned(client.get_or_stale("k")).await?;
    let _: u64 = spawned(client.lsn_at(0)).await?;

    let _ = narrowed(Scan::range("a", "b"), options);
    let _ = Scan::prefix("a/");
    let mut entries: Entries = spawned(client.scan(Scan::all())).await?;
    let _: Option<Entry> = spawned(entries.next()).await?;
    assert_eq!(position(&entries), 9);
    let mut changes: Changes = spawned(client.watch(1, "", 2)).await?;
    let _: Option<Change> = spawned(changes.next()).await?;

    let lease: Lease = spawned(client.lease(Duration::from_secs(10))).await?;
    spawned(client.write(Write::new().put_leased("k", "v", &lease))).await?;
    assert!(lease.is_alive() && number(&lease) > 0);
    assert!(tokio::time::timeout(Duration::ZERO, spawned(lease.lost())).await.is_err());
    spawned(client.revoke(lease)).await?;
    spawned(client.revoke_all()).await?;
    let _: Stats = client.clone().stats();
    client.forget_cluster();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_can_take_a_lock() -> Result<()> {
    anywhere::<mainstay_client::Lock>();
    let node = Fake::start("primary", 1, Act::Serve);
    let (client, ttl) = (Client::connect([&node.addr])?, Duration::from_secs(600));
    let lock = spawned(client.lock("k", ttl)).await?;
    let _: (u64, Condition) = (lock.token(), lock.condition());
    assert!((ttl / 2..=ttl).contains(&lock.time_left()));
    assert!(tokio::time::timeout(Duration::ZERO, spawned(lock.lost())).await.is_err());
    spawned(lock.unlock()).await?;
    assert!(spawned(client.try_lock("k", ttl)).await?.is_some());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_can_run_a_transaction() -> Result<()> {
    cloned::<Transaction>();
    let node = Fake::start("primary", 1, Act::Serve);
    let client = Client::connect([&node.addr])?;
    let lease = client.lease(Duration::from_secs(10)).await?;
    let function = async |tx: Transaction| {
        let _: (Option<Entry>, bool, Vec<Entry>) =
            (tx.get("a").await?, tx.contains_key("a").await?, tx.get_many(["a"]).await?);
        let _: Option<Entry> = futures::TryStreamExt::try_next(&mut tx.scan(Scan::all())).await?;
        tx.put("a", vec![1]);
        tx.put_ttl("b", "2", Duration::from_secs(1));
        tx.put_leased("c", "3", &lease);
        tx.delete("d");
        tx.delete_range("e", "f");
        tx.delete_prefix("g");
        tx.condition(Condition::exists("a"));
        tx.ack(Ack::Committed);
        tx.replicated();
        Ok::<_, Error>(tx.lsn())
    };
    assert_eq!(spawned(client.transaction(function)).await?, Some(1));
    let _: (Option<u64>, Option<Written>) = spawned(client.transaction_written(function)).await?;
    Ok(())
}

/// The fake node does not implement these calls, so this only shows that they end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_can_operate_a_cluster() -> Result<()> {
    let node = Fake::start("primary", 1, Act::Serve);
    let at = node.addr.as_str();
    let client = once(Client::builder().endpoints([at])).connect()?;
    let status: StatusResponse = spawned(client.status(at)).await?;
    assert_eq!(status.role, "primary");
    let all: Vec<(String, Result<StatusResponse>)> = spawned(client.status_all()).await;
    assert_eq!(all.len(), 1);
    let _: Result<u64> = spawned(client.switch_over(2)).await;
    let _: Result<()> = spawned(client.set_mode("sync", 2)).await;
    let _: Result<()> = spawned(client.remove_member(3)).await;
    let _: Result<PromoteResponse> = spawned(client.promote(at, true, &[2])).await;
    let _: Result<Vec<LostWrites>> = spawned(client.lost_writes(at)).await;
    if let Ok(mut changes) = spawned(client.read_lost_writes(at, "name")).await {
        let _: Result<Option<Change>> = spawned(changes.next()).await;
    }
    if let Ok(mut backup) = spawned(client.create_backup(at, false, "")).await {
        let _: Result<Option<CreateBackupProgress>> = spawned(backup.next()).await;
    }
    let _: Result<u64> = spawned(client.wait_archived()).await;
    let _: Result<ListDamageResponse> = spawned(client.damage(at)).await;
    if let Ok(mut scrub) = spawned(client.scrub(at, 0)).await {
        let _: Result<Option<ScrubProgress>> = spawned(scrub.next()).await;
    }
    let copy = Some(futures::stream::iter([vec![1_u8]]));
    let _: Result<RepairTableResponse> = spawned(client.repair_table(at, 1_u128, copy)).await;
    let _ = spawned(client.repair_table::<futures::stream::Empty<Vec<u8>>>(at, 1, None)).await;
    let _: Result<v1::DiagnoseResponse> = spawned(client.diagnose(at, 0)).await;
    let _: Result<HistoryResponse> = spawned(client.history("a", "b", 0, 10)).await;
    let _: Result<mainstay_client::TrafficResponse> = spawned(client.traffic(at, "/")).await;
    let _: Result<mainstay_client::UsageResponse> = spawned(client.usage(Some(at), Default::default())).await;

    let _: Result<()> = spawned(client.create_user("zoe", "read-only", &[b"zoe/".to_vec()], false)).await;
    let _: Result<ListUsersResponse> = spawned(client.users()).await;
    let _: Result<CreateTokenResponse> = spawned(client.create_token("zoe")).await;
    let _: Result<Vec<String>> = spawned(client.revoke_tokens("zoe")).await;
    let _: Result<()> = spawned(client.delete_user("zoe")).await;
    let _: Result<()> = spawned(client.confirm_users(&["zoe".to_owned()])).await;
    Ok(())
}

#[test]
fn more_types_implement_the_promised_traits() {
    use mainstay_client::{Cache, History, InDoubt, LossPolicy, Metadata, Side, Switching, Watch};
    use mainstay_client::{ErrorKind, Level, Mode, Part, Role, UserRole};
    cloned::<(Cache, History, Metadata, Watch)>();
    copied::<(InDoubt, LossPolicy, Side, Switching, ErrorKind, Level, Mode, Part, Role, UserRole)>();
    equal::<(InDoubt, LossPolicy, Side, Switching, ErrorKind, Level, Mode, Part, Role, UserRole)>();
    equal::<(Metadata, Watch)>();
    default::<(History, Metadata, Side, Switching, Watch)>();
    let (Side::First | Side::Fallback) = Side::First;
    let (LossPolicy::Never | LossPolicy::Auto) = LossPolicy::Never;
    let Switching { leave_after: _, return_after: _ } = Switching::default();
    let Metadata { lease: _, fields: _ } = Metadata { lease: 0, fields: Vec::new() };
    let _: (Role, Mode) = (StatusResponse::default().role(), StatusResponse::default().mode());
    let _: (Part, UserRole) = (Member::default().part(), v1::User::default().role());
    let _: mainstay_client::LinkState = v1::LinkStatus::default().state();
    let _: mainstay_client::ReplicaState = v1::PeerStatus::default().state();
    let _: [Option<std::time::SystemTime>; 2] =
        [KeyChange::default().commit_time(), HistoryResponse::default().complete_since()];
    let _: [&'static str; 2] = [ErrorKind::NotPrimary.as_str(), Level::Local.as_str()];
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_can_name_a_fallback() -> Result<()> {
    use mainstay_client::{ErrorKind, Side, Switching};
    const fn switched(builder: Builder, switching: Switching) -> Builder {
        builder.switching(switching).token_without_tls()
    }
    let _: [std::io::Result<Tls>; 2] = [Tls::from_files("", "", ""), Tls::from_ca_file("")];
    let builder = switched(Client::builder(), Switching::default()).fallback(["node2:7400"]);
    let _: Builder = builder.fallback_tls(Tls::new("ca")).fallback_token("secret");

    let node = Fake::start("primary", 1, Act::Serve);
    let client = Client::connect([&node.addr])?;
    assert_eq!(client.cluster(), Side::First);
    assert_eq!(spawned(client.cluster_changed(Side::Fallback)).await, Side::First);
    assert_eq!(spawned(client.check_fallback()).await.unwrap_err().kind(), ErrorKind::BadRequest);
    let _: Vec<String> = spawned(client.compare_endpoints()).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_can_copy_and_follow_keys() -> Result<()> {
    use mainstay_client::{Cache, InDoubt, Level, Metadata, Watch};
    use std::time::SystemTime;
    let node = Fake::start("primary", 1, Act::Serve);
    let client = Client::connect([&node.addr])?;
    client.settle_next_read();
    let mut entries = client.scan(Scan::all().read(const { ReadOptions::new(Consistency::Primary) })).await?;
    assert_eq!(spawned(entries.position()).await?, 9);
    let (entry, metadata): (Entry, Metadata) = spawned(entries.next_with_metadata()).await?.unwrap();
    let _: Option<SystemTime> = entry.expires_at();
    let write = Write::new().rewrite(entry.key, entry.value, None, &metadata).delete_prefix("a/").replicated();
    let (written, _): (Written, Vec<usize>) = spawned(client.write_skipping(write)).await?;
    let _: (Level, SystemTime) = (written.level(), written.commit_time());
    let _: Written = spawned(client.delete_prefix("a/")).await?;
    let _: Vec<InDoubt> = spawned(client.confirm_writes()).await?;
    let _: Option<(u64, u64)> = client.take_writes_in_doubt().pop().map(|doubt| (doubt.first_lsn, doubt.last_lsn));
    let _: Result<()> = spawned(client.ensure_lease(7, Duration::from_secs(10))).await;
    spawned(client.revoke_id(7)).await?;

    let _ = Watch::prefix("a/");
    let change = spawned(client.watch_with(Watch::all().after(1).until(2))).await?.next().await?.unwrap();
    let _: (SystemTime, Option<Duration>) = (change.commit_time(), change.operations[0].ttl());
    let _: Cache = spawned(client.cache_up_to("", 1 << 20)).await?;
    let cache: Cache = spawned(client.cache("")).await?;
    let _: (Result<Read>, Result<(Vec<Entry>, Duration)>) = (cache.get([0]), cache.entries());
    let _: Read = spawned(cache.get_or_cached([0])).await?;
    Ok(())
}

/// The fake node does not implement these calls, so this only shows that they end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_can_manage_members_history_and_links() -> Result<()> {
    use mainstay_client::{CorrectTimeResponse, History, Invitation, JoinLinkResponse, LossPolicy, MaxLag, Quota};
    use mainstay_client::{ListConflictsResponse, ListLinksResponse, TakeConflictResponse};
    let node = Fake::start("primary", 1, Act::Serve);
    let (at, now) = (node.addr.as_str(), std::time::SystemTime::now());
    let client = once(Client::builder().endpoints([at])).connect()?;
    let _: Result<()> = spawned(client.set_async_mode(MaxLag::default(), LossPolicy::Auto)).await;
    let _: Result<()> = spawned(client.prefer_zones(&["a".to_owned()])).await;
    let _: Result<()> = spawned(client.add_voter(4)).await;
    let _: Result<()> = spawned(client.replace_member(3, 4)).await;
    let _: Result<()> = spawned(client.set_spare_after(Duration::from_secs(60))).await;
    let _: Result<CorrectTimeResponse> = spawned(client.correct_time(true)).await;
    let _: Result<()> = spawned(client.turn_off_backups()).await;
    let _: Result<PromoteResponse> = spawned(client.promote_after(at, 1, &[2])).await;
    let _: Result<PromoteResponse> = spawned(client.promote_as_exercise(at)).await;
    let _: Result<(PromoteResponse, Vec<String>)> = spawned(client.promote_with_notes(at, Default::default())).await;
    let _: Result<()> = spawned(client.record_drill(at, &mainstay_client::RecordDrillRequest::default())).await;
    let _: Result<Quota> = spawned(client.set_quota(mainstay_client::SetQuotaRequest::default())).await;
    let _: Result<()> = spawned(client.set_password("zoe", "secret")).await;

    let _ = (History::key("a"), History::prefix("a/"));
    let history = History::range("a", "b").since(now).limit(10).group_deletes();
    let _: Result<HistoryResponse> = spawned(client.history_with(history)).await;
    let _: Result<HistoryResponse> = spawned(client.grouped_history("a", "b", 0, 10)).await;
    let _: Result<Option<u64>> = spawned(client.lsn_at_time(now)).await;
    let _: Result<u64> = spawned(client.drop_history()).await;

    let _: Result<Invitation> = spawned(client.invite_link("eu", &[at.to_owned()])).await;
    let _: Result<JoinLinkResponse> = spawned(client.join_link(Invitation::default(), "us", &[], false)).await;
    let _: Result<ListLinksResponse> = spawned(client.links()).await;
    let _: Result<()> = spawned(client.compare_link("eu")).await;
    let _: Result<ListConflictsResponse> = spawned(client.conflicts(b"a/", b"")).await;
    let _: Result<TakeConflictResponse> = spawned(client.take_conflict("id", false)).await;
    let _: Result<()> = spawned(client.remove_link("eu")).await;
    Ok(())
}
