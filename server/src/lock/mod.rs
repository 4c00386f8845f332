//! `mainstay lock`: run a command while holding a lock.
//!
//! The command and its descendants must have ended before the cluster can give the lock to another client. So they get SIGTERM while
//! the lease still has some time left, and SIGKILL just before it ends. While the lease is renewed, an orderly stop has no time limit.

mod deadline;
mod guard;
mod holder;
mod job;
mod process_tree;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use futures::StreamExt;
use mainstay_client::{Client, ErrorClass, Lock, Watch};
use mainstay_node::codes::Exit;
use mainstay_status::format::time;
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::exfiltrator::WithOrigin;
use signal_hook_tokio::SignalsInfo;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::failure::{Hint, usage};
use crate::notation::Notation;
use crate::{GlobalArgs, OutputFormat, connect, output, system};
use deadline::Deadline;
use guard::GuardProcess;
use holder::Holder;
use job::LockedCommand;

/// The signals that ask for an orderly stop.
const STOP_SIGNALS: [i32; 4] = [SIGHUP, SIGINT, SIGQUIT, SIGTERM];

/// Time between two polls of the lease. A timer would not count the time for which the machine is suspended.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Pause after a call has failed despite the client's retries.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Maximum time to wait for the release of the lock. Otherwise, the lock expires.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time to revoke a claim that may be in flight when the wait for the lock ends.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

/// Run a command while holding a lock
#[derive(Debug, Args)]
#[command(override_usage = "mainstay lock [OPTIONS] <KEY> -- <COMMAND>...")]
#[command(after_help = "\
Examples:
  mainstay lock lock/deploy -- ./deploy.sh  # waits for as long as others hold the lock
  mainstay lock lock/report --no-wait -- ./report.sh
  mainstay lock lock/migrate --wait 5m -- sh -c 'echo $MAINSTAY_LOCK_TOKEN'

The command gets the key in MAINSTAY_LOCK_KEY, and the fencing token in MAINSTAY_LOCK_TOKEN. Signals are
passed on to it. If the lock is lost, the command and its descendants get SIGTERM, and then SIGKILL.

It ends as the command did, with its exit code or its signal. The exit code is 6 if another client holds the lock,
7 if the lock was lost, and 8 if the cluster is unavailable.")]
pub struct LockArgs {
    /// The key of the lock
    key: String,
    /// The command and its arguments
    #[arg(required_unless_present = "guard", last = true)]
    command: Vec<OsString>,
    /// Give up at once if another client holds the lock
    #[arg(short, long, alias = "nonblock", conflicts_with = "wait")]
    no_wait: bool,
    /// Give up after this time; --timeout only limits each request
    #[arg(short, long, value_name = "DURATION", value_parser = time::parse_duration_or_zero)]
    wait: Option<Duration>,
    /// After giving up, print nothing and exit with this code
    #[arg(short = 'E', long, value_name = "CODE")]
    conflict_exit_code: Option<u8>,
    /// Time after which the lock is free if this machine dies, from 1s to 1d
    #[arg(long, default_value = "20s", value_name = "DURATION", value_parser = time::parse_duration)]
    ttl: Duration,
    /// Run as the guard of another `mainstay lock`.
    #[arg(long, hide = true)]
    guard: bool,
}

type Signals = SignalsInfo<WithOrigin>;

pub(crate) async fn run(global: &GlobalArgs, args: LockArgs) -> anyhow::Result<Exit> {
    if args.guard {
        return guard::run().await;
    }
    Notation::default().key(&args.key)?;
    if !(Duration::from_secs(1)..=Duration::from_secs(86_400)).contains(&args.ttl) {
        return Err(usage("--ttl must be from 1s to 1d"));
    }
    let client = connect::client(global)?;
    // A handler would undo what `nohup` or a shell has ignored, also for the command.
    let heeded = STOP_SIGNALS.into_iter().chain([SIGUSR1, SIGUSR2]).filter(|s| system::heeds(*s));
    let mut signals = Signals::new(heeded).context("cannot handle signals")?;
    let guard = GuardProcess::start()?;
    let value = serde_json::to_vec(&Holder::this_process())?;
    let taken = tokio::select! {
        biased;
        Some(origin) = signals.next() => Err(Ok(ExitStatus::from_raw(origin.signal))),
        taken = take(&client, &args, &value, global.output) => match taken {
            Ok(Some(lock)) => Ok(lock),
            Ok(None) => Err(give_up(&client, &args).await),
            Err(e) => Err(Err(not_taken(e))),
        },
    };
    let ended = match taken {
        Ok(lock) => {
            let ended = hold(&client, &lock, &args, &mut signals, guard).await;
            release(lock, global.output).await;
            ended
        }
        Err(ended) => {
            drop(guard);
            let _ = timeout(CANCEL_TIMEOUT, client.revoke_all()).await;
            ended
        }
    };
    ended.map(end_as)
}

/// Acquires the lock. Returns `None` if another client holds it for too long.
async fn take(
    client: &Client,
    args: &LockArgs,
    value: &[u8],
    format: OutputFormat,
) -> mainstay_client::Result<Option<Lock>> {
    let wait = if args.no_wait { Some(Duration::ZERO) } else { args.wait };
    let end = wait.and_then(|wait| Instant::now().checked_add(wait));
    // The first and the last attempt have their whole timeout, so that an unavailable cluster does not pass for a holder.
    let attempt = || client.try_lock_with(args.key.as_str(), value, args.ttl);
    let first = attempt().await?;
    if first.is_some() || end.is_some_and(|end| end <= Instant::now()) {
        return Ok(first);
    }
    if format != OutputFormat::Json && std::io::stderr().is_terminal() {
        output::eprint(format!("waiting for the lock {:?}{}", args.key, holder_note(client, args).await));
    }
    let waiting = async {
        loop {
            match client.lock_with(args.key.as_str(), value, args.ttl).await {
                Err(e) if e.class() != ErrorClass::NeverRetry => sleep(RETRY_PAUSE).await,
                result => return result.map(Some),
            }
        }
    };
    let Some(end) = end else { return waiting.await };
    match timeout_at(end, waiting).await {
        Ok(result) => result,
        Err(_) => attempt().await,
    }
}

/// Names the holder of the lock after its key, if the holder is known.
async fn holder_note(client: &Client, args: &LockArgs) -> String {
    Holder::of(client, &args.key).await.map(|holder| format!(" ({holder})")).unwrap_or_default()
}

async fn give_up(client: &Client, args: &LockArgs) -> anyhow::Result<ExitStatus> {
    if let Some(code) = args.conflict_exit_code {
        // A wait status has the exit code in its second byte.
        return Ok(ExitStatus::from_raw(i32::from(code) << 8));
    }
    let holder = holder_note(client, args).await;
    let what = format!("another client holds the lock {:?}{holder}, so the command was not started", args.key);
    let advice = if holder.is_empty() { "; if the key was written with `mainstay put`, delete it" } else { "" };
    Err(Hint { what, next: format!("wait longer with --wait{advice}"), exit: Exit::ConditionNotMet }.into())
}

/// Converts an error from acquiring the lock. Even if the outcome of the claim is unknown, the command has not run, so
/// exit code 7 would mislead.
fn not_taken(error: mainstay_client::Error) -> anyhow::Error {
    const WHAT: &str = "cannot take the lock, so the command was not started";
    if error.class() != ErrorClass::Indeterminate {
        return anyhow::Error::new(error).context(WHAT);
    }
    let next = "look at `mainstay status`, and try again".to_owned();
    Hint { what: format!("{WHAT}: {error}"), next, exit: Exit::Unavailable }.into()
}

/// Runs the command until it ends, or until the lock is lost.
async fn hold(
    client: &Client,
    lock: &Lock,
    args: &LockArgs,
    signals: &mut Signals,
    guard: GuardProcess,
) -> anyhow::Result<ExitStatus> {
    let mut command = Command::new(&args.command[0]);
    command.args(&args.command[1..]);
    command.env("MAINSTAY_LOCK_KEY", &args.key).env("MAINSTAY_LOCK_TOKEN", lock.token().to_string());
    let deadline = Deadline::new(lock, args.ttl, &guard);
    let mut job = LockedCommand::start(&mut command, &guard)?;
    let not_renewed = ("could not be renewed in time", ", and look at `mainstay status`");
    let (why, advice) = tokio::select! {
        biased;
        () = deadline.reached() => not_renewed,
        () = until_key_changed(client, &args.key, lock.token()) => ("was deleted or overwritten", ""),
        status = job.finish(signals, &deadline) => {
            // If this process was paused, the guard may be what has ended the command.
            if !deadline.has_come() {
                return Ok(status);
            }
            not_renewed
        }
    };
    deadline.take_over_from_guard();
    job.terminate(deadline.grace(), "the lock is lost").await;
    let what = format!("the lock {:?} {why}, so the command was ended", args.key);
    let next = format!("check how far the command has come before you run it again{advice}");
    Err(Hint { what, next, exit: Exit::Unknown }.into())
}

/// Returns when the key no longer has the version `token`. Retries after errors: the lease limits how long they last.
async fn until_key_changed(client: &Client, key: &str, token: u64) {
    let follow = async || -> mainstay_client::Result<()> {
        let mut changes = client.watch_with(Watch::prefix(key)).await?;
        while client.get(key).await?.is_some_and(|entry| entry.version == token) {
            changes.next().await?;
        }
        Ok(())
    };
    while follow().await.is_err() {
        sleep(RETRY_PAUSE).await;
    }
}

async fn release(lock: Lock, format: OutputFormat) {
    let left = lock.time_left();
    let is_released = matches!(timeout(left.min(RELEASE_TIMEOUT), lock.unlock()).await, Ok(Ok(())));
    if !is_released && left > RELEASE_TIMEOUT && format != OutputFormat::Json {
        output::eprint("warning: cannot release the lock, so it stays taken until its TTL has passed");
    }
}

/// Ends this process as the command has ended. systemd takes only the signal for a clean stop, and a shell would continue its script
/// after Ctrl-C. Where that is impossible, returns the exit code that a shell reports for the signal.
fn end_as(status: ExitStatus) -> Exit {
    status.signal().into_iter().for_each(system::die_of);
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Exit::Command(code.and_then(|code| code.try_into().ok()).unwrap_or(u8::MAX))
}
