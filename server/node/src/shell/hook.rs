//! Runs the command or calls the URL of `events.hook` for the chosen events, one at a time and in order.
//!
//! Nothing in the node waits for the hook. The command and the URL may contain secrets, and so may their output. So a failure
//! is reported only with an exit code, a status code or a kind of error.

use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use mainstay_replication::driver::{Driver, RoleName};
use mainstay_status::HOOK_WAITS;
use mainstay_status::format::plural::counted;
use mainstay_status::format::time;
use mainstay_tasks::spawn_blocking;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::Serialize;
use tokio::io::AsyncWriteExt;
use tokio::sync::OnceCell;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use url::Url;

use crate::archive::Archive;
use crate::config::{Config, Hook};
use crate::events::{self, Event, Kind};
use crate::host::Host;

/// Maximum duration of an attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// No retry starts later than this after an event. So old events hold up new ones only with one attempt each.
const RETRY_FOR: Duration = Duration::from_secs(60);
/// Pause before the first retry. It doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// Time between two checks whether the event of a new primary still has to wait.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(100);
/// Time that a stopping node leaves the hook for the last events.
const STOP_GRACE: Duration = Duration::from_secs(2);

/// A script that runs the command in a variable, and keeps that variable from the programs which it starts.
const RUN_COMMAND: &str = r#"eval "unset MAINSTAY_HOOK; $MAINSTAY_HOOK""#;

const TRIAL: &str = "this node is a trial of a restore, so it runs no hook. If it is meant to stay, give it a repository of its \
                     own, or start it without one and run `mainstay backup off`";

#[derive(Debug, PartialEq, Eq)]
enum HookError {
    Temporary(String),
    /// Another attempt would get the same answer.
    Final(String),
}

/// What the hook gets. The role and the primary are those at the time of the attempt, so that a late attempt does not point
/// clients to an old primary. While clients should not use this cluster, no primary is named.
#[derive(Serialize)]
struct Notice<'a> {
    event: &'a str,
    level: &'static str,
    text: String,
    time: String,
    node: u64,
    cluster: Option<String>,
    timeline: Option<String>,
    role: &'static str,
    epoch: u64,
    primary: Option<u64>,
    primary_addr: Option<String>,
}

impl<'a> Notice<'a> {
    fn new(event: &'a Event, driver: &Driver, archive: &Archive) -> Self {
        let role = driver.role().borrow().clone();
        let identity = driver.store().map(|store| store.identity());
        let names_primary = identity.is_none() || archive.ownership.may_announce(driver);
        Self {
            event: &event.event,
            level: event.level.as_str(),
            // A chat shows only the text.
            text: format!("node {}: {}", event.node, event.text),
            time: time::utc(event.time_us),
            node: event.node,
            cluster: identity.map(|i| i.cluster.to_string()),
            timeline: identity.map(|i| i.timeline.to_string()),
            role: if role.role == RoleName::Primary && !names_primary { "unconfirmed" } else { role.role.as_str() },
            epoch: role.epoch.0,
            primary: role.primary.filter(|_| names_primary).map(|node| node.0),
            primary_addr: role.primary_client_addr.filter(|_| names_primary),
        }
    }
}

/// Keeps events from the hook while they could send clients to the wrong cluster.
struct Gate<'a> {
    driver: &'a Driver,
    archive: &'a Archive,
    /// The event of a new primary waits until it is known that clients should use this cluster.
    held_back: Option<Event>,
    /// The last warning about why the hook does not run.
    warned: Option<&'static str>,
}

impl Gate<'_> {
    /// Whether this node is a trial of a restore, or a standby that is becoming an exercise.
    fn is_trial(&self) -> bool {
        self.archive.ownership.is_trial(self.driver) || self.archive.standby().is_some_and(|s| s.is_exercise())
    }

    fn is_unconfirmed(&self) -> bool {
        self.driver.role().borrow().role == RoleName::Primary && !self.archive.ownership.may_announce(self.driver)
    }

    /// Whether the hook gets an event now.
    fn admits(&mut self, event: &Event) -> bool {
        let is_role = event.event == Kind::RoleChanged.as_str();
        if is_role {
            self.held_back = self.is_unconfirmed().then(|| event.clone());
            self.archive.ownership.set_hook_is_held(self.held_back.is_some());
        }
        self.warn();
        let is_held = is_role && self.held_back.is_some();
        !is_held && !self.is_trial() && self.archive.ownership.may_run_hook(self.driver)
    }

    /// Returns the event that was held back, if it need not wait any longer.
    fn release(&mut self, now_us: u64) -> Option<Event> {
        if self.is_unconfirmed() {
            self.warn();
            return None;
        }
        self.held_back.take().map(|event| Event { time_us: now_us, ..event })
    }

    fn warn(&mut self) {
        let waits = || self.archive.ownership.hook_waits_for_repository(self.driver).then_some(HOOK_WAITS);
        let why = self.is_trial().then_some(TRIAL).or_else(waits);
        if let Some(why) = why.filter(|why| self.warned != Some(why)) {
            tracing::warn!("{why}");
        }
        self.warned = why;
    }
}

/// Passes the chosen events to the hook, from this call on and until `end` is canceled.
pub(super) fn call_for_events(
    config: &Config,
    host: Host,
    driver: Arc<Driver>,
    archive: Archive,
    end: CancellationToken,
) -> impl Future<Output = ()> + Send + use<> {
    let hook = config.hook.clone().map(|hook| (hook, host.events.subscribe()));
    let filter = config.hook_on.clone();
    async move {
        let Some((hook, mut new)) = hook else { return };
        let client = OnceCell::new();
        let mut gate = Gate { driver: &driver, archive: &archive, held_back: None, warned: None };
        let work = async {
            end.run_until_cancelled(archive.ownership.until_origin_is_known()).await;
            loop {
                let received = tokio::select! {
                    received = new.recv() => received,
                    () = sleep(CONFIRM_INTERVAL), if gate.held_back.is_some() => match gate.release(host.now_us()) {
                        Some(event) => Ok(event),
                        None => continue,
                    },
                    () = end.cancelled() => match new.try_recv() {
                        Ok(event) => Ok(event),
                        Err(TryRecvError::Lagged(n)) => Err(RecvError::Lagged(n)),
                        Err(_) => return,
                    },
                };
                let failure = match received {
                    Ok(event) if filter.contains(&event) && gate.admits(&event) => {
                        let age = Duration::from_micros(host.now_us().saturating_sub(event.time_us));
                        let once = || attempt(&hook, &client, Notice::new(&event, &driver, &archive));
                        let Err(why) = retry(RETRY_FOR.saturating_sub(age), once).await else { continue };
                        format!("the hook failed for the event {}: {why}", event.event)
                    }
                    Ok(_) => continue,
                    Err(RecvError::Lagged(n)) => {
                        format!("the hook is too slow, so it has missed up to {}", counted(n, "event"))
                    }
                    Err(RecvError::Closed) => return,
                };
                if new.len() < events::WAITING_MAX / 2 {
                    host.events.emit(Kind::HookFailed, failure);
                } else {
                    // Another event would push a waiting one out of the queue.
                    tracing::warn!("{failure}");
                }
            }
        };
        let grace = async {
            end.cancelled().await;
            sleep(STOP_GRACE).await;
        };
        tokio::select! {
            () = work => {}
            () = grace => tracing::warn!("stopping although the hook has not got all events"),
        }
    }
}

/// Makes one attempt, and further ones that start within `time`. Returns why the last one failed.
async fn retry<F: Future<Output = Result<(), HookError>>>(
    time: Duration,
    attempt: impl Fn() -> F,
) -> Result<(), String> {
    let end = Instant::now() + time;
    let mut pause = FIRST_PAUSE;
    loop {
        let why = match timeout(ATTEMPT_TIMEOUT, attempt()).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(HookError::Final(why))) => return Err(why),
            Ok(Err(HookError::Temporary(why))) => why,
            Err(_) => format!("it did not finish within {} s", ATTEMPT_TIMEOUT.as_secs()),
        };
        if Instant::now() + pause > end {
            return Err(why);
        }
        tracing::info!(why, "the hook failed; trying again");
        sleep(pause).await;
        pause *= 2;
    }
}

async fn attempt(hook: &Hook, client: &OnceCell<reqwest::Client>, notice: Notice<'_>) -> Result<(), HookError> {
    let json = serde_json::to_value(notice).unwrap_or_default();
    match hook {
        Hook::Command(command) => execute(command, &json).await,
        Hook::Url(url) => post(client.get_or_try_init(new_client).await?, url, &json).await,
    }
}

/// Kills the processes of a command that has not finished when it is dropped.
struct ProcessGroupGuard(Option<Pid>);

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

async fn execute(command: &str, json: &serde_json::Value) -> Result<(), HookError> {
    let variables = json.as_object().into_iter().flatten().map(|(name, value)| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        (format!("MAINSTAY_HOOK_{}", name.to_uppercase()), if value.is_null() { String::new() } else { text })
    });
    let mut shell = tokio::process::Command::new("/bin/sh");
    // Every user of the machine can read the arguments of a process, but not its environment.
    shell.args(["-c", RUN_COMMAND]).env("MAINSTAY_HOOK", command).envs(variables).process_group(0);
    // Otherwise, the command could tell systemd about the state of the node.
    shell.env_remove("NOTIFY_SOCKET").stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    let failed = |e: std::io::Error| HookError::Temporary(format!("cannot run /bin/sh: {}", e.kind()));
    let mut child = shell.spawn().map_err(failed)?;
    let mut running = ProcessGroupGuard(child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)));
    if let Some(mut input) = child.stdin.take() {
        // The command need not read its input.
        let _ = input.write_all(format!("{json}\n").as_bytes()).await;
    }
    let status = child.wait().await.map_err(failed)?;
    // The ID may belong to another process from now on.
    running.0 = None;
    match status.code() {
        Some(0) => Ok(()),
        Some(code @ (126 | 127)) => {
            Err(HookError::Final(format!("the shell cannot find or run the command (exit code {code})")))
        }
        _ => Err(HookError::Temporary(format!("the command ended with {status}"))),
    }
}

async fn new_client() -> Result<reqwest::Client, HookError> {
    // A redirect would take the event to an address that the operator has not named.
    let builder = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none()).pool_max_idle_per_host(0);
    // Reading the certificates of the system blocks.
    let built = spawn_blocking(|| {
        let _ = crate::net::crypto_provider().install_default();
        builder.build()
    });
    let client = built.await.ok().and_then(Result::ok);
    client.ok_or_else(|| HookError::Final("cannot load the CA certificates of the system".to_owned()))
}

async fn post(client: &reqwest::Client, url: &Url, json: &serde_json::Value) -> Result<(), HookError> {
    let request = client.post(url.clone()).header("content-type", "application/json").body(json.to_string());
    let status = request.send().await.map_err(|e| HookError::Temporary(without_url(&e)))?.status();
    let why = format!("the server answered with status {}", status.as_u16());
    match status.as_u16() {
        200..300 => Ok(()),
        408 | 429 | 500.. => Err(HookError::Temporary(why)),
        _ => Err(HookError::Final(why)),
    }
}

/// Describes an error of a request. Its own text and those of its causes can contain the URL or the host.
fn without_url(error: &reqwest::Error) -> String {
    let mut causes = std::iter::successors(std::error::Error::source(error), |e| e.source());
    let system = causes.find_map(|e| e.downcast_ref::<std::io::Error>()?.raw_os_error());
    match system {
        Some(code) => format!("the connection failed: {}", std::io::Error::from_raw_os_error(code)),
        None if error.is_connect() => "cannot connect; check the name of the host and its certificate".to_owned(),
        None => "the server sent no valid answer".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Returns the seconds at which the attempts start, and the result. Attempts without an answer never finish.
    async fn attempts(time: Duration, answer: fn(usize) -> Option<Result<(), HookError>>) -> (Vec<u64>, bool) {
        let start = Instant::now();
        let starts = RefCell::new(Vec::new());
        let result = retry(time, || async {
            starts.borrow_mut().push(start.elapsed().as_secs());
            let answer = answer(starts.borrow().len());
            match answer {
                Some(answer) => answer,
                None => std::future::pending().await,
            }
        });
        let is_ok = result.await.is_ok();
        (starts.into_inner(), is_ok)
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_are_limited() {
        let temporary = |_| Some(Err(HookError::Temporary(String::new())));
        assert_eq!(attempts(RETRY_FOR, temporary).await, (vec![0, 1, 3, 7, 15, 31], false));
        assert_eq!(attempts(Duration::ZERO, temporary).await, (vec![0], false), "an old event has one attempt");
        assert_eq!(attempts(RETRY_FOR, |_| None).await, (vec![0, 21, 43], false));
        assert_eq!(attempts(RETRY_FOR, |n| (n == 2).then_some(Ok(()))).await, (vec![0, 21], true));
        assert_eq!(attempts(RETRY_FOR, |_| Some(Err(HookError::Final(String::new())))).await, (vec![0], false));
    }
}
