//! `mainstay lock`: run a command while holding a lock.
//!
//! The command and its descendants must have ended before the cluster can give the lock to another client. So they get SIGTERM while
//! the lease still has some time left, and SIGKILL just before it ends.

mod guard;
mod job;
mod process_tree;

use std::ffi::OsString;
use std::io::IsTerminal;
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
use guard::GuardProcess;
use job::LockedCommand;

/// Maximum time that the lease has left when the command gets SIGTERM. With a short TTL, it is a quarter of the TTL.
const NOTICE_MAX: Duration = Duration::from_secs(5);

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

The exit code is that of the command, or 6 if another client holds the lock, 7 if the lock was lost, and 8 if the
cluster is unavailable.")]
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
    let heeded = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2].into_iter().filter(|s| system::heeds(*s));
    let mut signals = Signals::new(heeded).context("cannot handle signals")?;
    let guard = GuardProcess::start()?;
    let taken = tokio::select! {
        biased;
        Some(origin) = signals.next() => Err(Ok(killed_by(origin.signal))),
        taken = take(&client, &args, global.output) => match taken {
            Ok(Some(lock)) => Ok(lock),
            Ok(None) => Err(give_up(&args)),
            Err(e) => Err(Err(not_taken(e))),
        },
    };
    let result = match taken {
        Ok(lock) => {
            let result = hold(&client, &lock, &args, &mut signals, guard).await;
            release(lock, global.output).await;
            result
        }
        Err(result) => {
            let _ = timeout(CANCEL_TIMEOUT, client.revoke_all()).await;
            result
        }
    };
    // After Ctrl-C, a shell continues its script unless this process dies of the signal.
    if matches!(result, Ok(Exit::Interrupted)) {
        let _ = signal_hook::low_level::emulate_default_handler(SIGINT);
    }
    result
}

/// Acquires the lock. Returns `None` if another client holds it for too long.
async fn take(client: &Client, args: &LockArgs, format: OutputFormat) -> mainstay_client::Result<Option<Lock>> {
    let wait = if args.no_wait { Some(Duration::ZERO) } else { args.wait };
    let end = wait.and_then(|wait| Instant::now().checked_add(wait));
    // The first and the last attempt have their whole timeout, so that an unavailable cluster does not pass for a holder.
    let attempt = || client.try_lock(args.key.as_str(), args.ttl);
    let first = attempt().await?;
    if first.is_some() || end.is_some_and(|end| end <= Instant::now()) {
        return Ok(first);
    }
    if format != OutputFormat::Json && std::io::stderr().is_terminal() {
        output::eprint(format!("waiting for the lock {:?}", args.key));
    }
    let waiting = async {
        loop {
            match client.lock(args.key.as_str(), args.ttl).await {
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

fn give_up(args: &LockArgs) -> anyhow::Result<Exit> {
    let what = format!("another client holds the lock {:?}, so the command was not started", args.key);
    let next = "wait longer with --wait; if the key was written with `mainstay put`, delete it".to_owned();
    args.conflict_exit_code.map(Exit::Command).ok_or_else(|| Hint { what, next, exit: Exit::ConditionNotMet }.into())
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
) -> anyhow::Result<Exit> {
    let notice = NOTICE_MAX.min(args.ttl / 4);
    // The last fifth of the notice is for finding and killing the processes.
    let grace = || lock.time_left().min(notice).saturating_sub(notice / 5);
    let mut command = Command::new(&args.command[0]);
    command.args(&args.command[1..]);
    command.env("MAINSTAY_LOCK_KEY", &args.key).env("MAINSTAY_LOCK_TOKEN", lock.token().to_string());
    let mut job = LockedCommand::start(&mut command, guard)?;
    let mut lost = std::pin::pin!(async {
        tokio::select! {
            biased;
            () = until_time_left(lock, notice) => {
                ("could not be renewed", "; look at `mainstay status`, and name all nodes in --endpoints")
            }
            () = until_key_changed(client, &args.key, lock.token()) => ("was deleted or overwritten", ""),
        }
    });
    let mut is_stopping = false;
    loop {
        tokio::select! {
            biased;
            (why, advice) = &mut lost => {
                job.terminate(grace()).await;
                let what = format!("the lock {:?} {why}, so the command was ended", args.key);
                let next = format!("check how far the command has come before you run it again{advice}");
                return Err(Hint { what, next, exit: Exit::Unknown }.into());
            }
            // This comes first, because the command may already have ended after the same Ctrl-C.
            Some(origin) = signals.next() => {
                is_stopping |= ![SIGUSR1, SIGUSR2].contains(&origin.signal);
                job.forward(&origin);
            }
            status = job.wait() => {
                // A shell that a signal has stopped leaves its children running, even if it has a trap.
                if is_stopping || status.code().is_none() {
                    job.terminate(grace()).await;
                }
                return Ok(exit_of(status));
            }
        }
    }
}

async fn until_time_left(lock: &Lock, left: Duration) {
    while lock.time_left() > left {
        sleep(CHECK_INTERVAL).await;
    }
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

/// Returns the exit code that a shell would report.
fn exit_of(status: ExitStatus) -> Exit {
    match std::os::unix::process::ExitStatusExt::signal(&status) {
        Some(signal) => killed_by(signal),
        None => Exit::Command(status.code().and_then(|code| code.try_into().ok()).unwrap_or(u8::MAX)),
    }
}

fn killed_by(signal: i32) -> Exit {
    if signal == SIGINT { Exit::Interrupted } else { Exit::Command((128 + signal).try_into().unwrap_or(u8::MAX)) }
}
