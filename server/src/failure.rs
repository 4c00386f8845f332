//! Prints an error to stderr and returns the exit code. The output has an `error:` line, the chain
//! of causes, and a `next:` line with advice if there is any. With `-o json`, it is one JSON object.

use std::io::{ErrorKind, IsTerminal, Write};
use std::process::ExitCode;

use mainstay_client::{ErrorClass, ErrorReason, TlsMismatch};
use mainstay_node::codes::{Code, Exit};
use mainstay_node::config::ConfigError;
use mainstay_status::format::escape;
use mainstay_status::format::json::json_line;
use serde::Serialize;

use super::output::OutputFormat;

/// Advice for an unknown outcome whose error code has no advice of its own.
const CHECK_FIRST: &str = "check whether the write happened before you run the command again; `mainstay get --settled` waits until that is decided";

/// The command line is invalid; nothing was tried.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct UsageError(pub String);

#[derive(Debug, thiserror::Error)]
#[error("key {0} not found")]
pub(super) struct NotFoundError(pub(super) String);

/// An error that carries its own advice.
#[derive(Debug, thiserror::Error)]
#[error("{what}")]
pub(super) struct Hint {
    /// What happened.
    pub(super) what: String,
    /// What the user can do next.
    pub(super) next: String,
    pub(super) exit: Exit,
}

/// An error of a repository, with advice that took further requests to find.
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
pub(super) struct AdvisedError {
    #[source]
    pub(super) error: mainstay_backup::Error,
    pub(super) next: String,
}

pub(super) fn usage(text: impl Into<String>) -> anyhow::Error {
    UsageError(text.into()).into()
}

fn exit(e: &mainstay_client::Error) -> Exit {
    match (e.class(), e.code()) {
        (ErrorClass::Indeterminate, _) => Exit::Unknown,
        // The client library itself reports these.
        (_, "UNREACHABLE" | "CIRCUIT_OPEN" | "TIMEOUT" | "BROKEN") => Exit::Unavailable,
        (_, name) => Code::parse(name).map_or(Exit::Failed, |code| code.meaning().exit),
    }
}

/// Returns the advice for an error of the cluster.
fn next_step(e: &mainstay_client::Error) -> Option<&'static str> {
    match e.code() {
        "CIRCUIT_OPEN" => Some("`mainstay status` shows whether the node has a problem; otherwise try again shortly"),
        // These messages have their own advice, and a certificate would not help.
        "UNAUTHENTICATED" if e.reason() == Some(ErrorReason::UserSuspended) => None,
        "TLS"
            if matches!(
                e.tls_mismatch(),
                Some(TlsMismatch::NodeHasNoTls | TlsMismatch::PeerPort | TlsMismatch::HttpPort)
            ) =>
        {
            None
        }
        "TLS" => Some("pass the certificate of a client with --tls-cert; `mainstay cert create-client` creates one"),
        name => Code::parse(name)?.advice(),
    }
}

/// Returns the stable code of an error, for programs.
fn code(e: &anyhow::Error, exit: Exit) -> &str {
    let client = e.chain().find_map(|cause| cause.downcast_ref::<mainstay_client::Error>());
    match (client, exit) {
        (Some(client), _) => client.code(),
        (None, Exit::Usage) => "USAGE",
        (None, Exit::NotFound) => "NOT_FOUND",
        (None, Exit::ConditionNotMet) => "CONDITION_FAILED",
        (None, Exit::Unavailable) => "UNREACHABLE",
        (None, _) => "FAILED",
    }
}

/// What an error means for a command.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Classified {
    pub(super) exit: Exit,
    /// The advice for the user.
    pub(super) next: Option<String>,
}

/// Returns the exit code and the advice for an error.
pub(super) fn classify(e: &anyhow::Error) -> Classified {
    for cause in e.chain() {
        if cause.downcast_ref::<UsageError>().is_some() || cause.downcast_ref::<ConfigError>().is_some() {
            return Classified { exit: Exit::Usage, next: None };
        }
        if cause.downcast_ref::<NotFoundError>().is_some() {
            return Classified { exit: Exit::NotFound, next: None };
        }
        if let Some(hint) = cause.downcast_ref::<Hint>() {
            return Classified { exit: hint.exit, next: Some(hint.next.clone()) };
        }
        if let Some(advised) = cause.downcast_ref::<AdvisedError>() {
            return Classified { exit: Exit::Failed, next: Some(advised.next.clone()) };
        }
        if let Some(client) = cause.downcast_ref::<mainstay_client::Error>() {
            let step = next_step(client);
            let exit = exit(client);
            let check = (exit == Exit::Unknown).then_some(CHECK_FIRST);
            return Classified { exit, next: step.or(check).map(str::to_owned) };
        }
        if let Some(backup) = cause.downcast_ref::<mainstay_backup::Error>() {
            let exit = if matches!(backup, mainstay_backup::Error::Url { .. }) { Exit::Usage } else { Exit::Failed };
            return Classified { exit, next: backup_step(backup) };
        }
    }
    Classified { exit: Exit::Failed, next: None }
}

/// Returns the advice for an error of a repository.
pub(super) fn backup_step(e: &mainstay_backup::Error) -> Option<String> {
    use mainstay_backup::{Error as E, StoreKind as K};
    let step = match e {
        // The error's message already ends with the remedy.
        _ if e.remedy().is_some() => return None,
        E::Gap { .. } => {
            "choose a target before the gap, or at or after the next base; `mainstay backup list` shows the bases"
        }
        E::Lost { .. } => {
            "choose a target before these records, or restore from a copy of the repository; `mainstay backup verify` names all \
             damaged objects"
        }
        E::AfterArchive { .. } | E::NotArchived { .. } => {
            "--to-latest restores the newest data in the repository; if the cluster is running, `mainstay status` shows whether \
             it has writes that are not archived yet"
        }
        E::BeforeWindow { .. } | E::NoBase { .. } => {
            "`mainstay backup list` shows the available backups; --to-latest restores the end of the archive"
        }
        E::WrongClock { timeline, by_cluster, by_store, .. } => {
            return Some(format!(
                "if you have the time from a clock that is right, use --to-lsn {by_store} --timeline {timeline}; if you have it from \
                 the cluster, such as from `mainstay history`, use --to-lsn {by_cluster} --timeline {timeline}"
            ));
        }
        E::Ambiguous(_) => "choose a timeline with --timeline; `mainstay backup list` shows the timelines",
        E::NoKey(_) | E::WrongKey { .. } | E::NewerKeys { .. } | E::NotEncrypted(_) | E::KeyFile { .. } => {
            "a command takes the key from --key-file or MAINSTAY_KEY_FILE, and a node from archive.key_file; a copy \
             uses the same one, unless there is --to-key-file or copy.key_file"
        }
        E::Store { kind: K::NotFound, .. } => "create the bucket, or correct the URL",
        E::Store { kind: K::Denied, .. } => {
            "check the credentials in the environment, or the permissions of the directory: they must allow listing, reading \
             and creating objects"
        }
        E::Store { kind: K::Unsupported, .. } => {
            "the store rejects this request, so check the endpoint and the region, and that the store has all that a repository needs"
        }
        E::Store { kind: K::Transient, .. } => {
            "try again later; if the store has never answered, check the URL and that the store is reachable"
        }
        _ => return None,
    };
    Some(step.to_owned())
}

fn is_closed_pipe(e: &anyhow::Error) -> bool {
    e.chain().any(|c| c.downcast_ref::<std::io::Error>().is_some_and(|e| e.kind() == ErrorKind::BrokenPipe))
}

/// An error as `-o json` prints it.
#[derive(Serialize)]
struct Document<'a> {
    error: String,
    code: &'a str,
    /// The causes, the nearest first.
    because: Vec<String>,
    next: Option<String>,
    exit: u8,
    /// The object of a repository that is missing, damaged or in cold storage.
    #[serde(skip_serializing_if = "Option::is_none")]
    object: Option<String>,
}

/// Returns the causes of an error, without those that the message before already contains.
fn causes(e: &anyhow::Error) -> Vec<String> {
    let mut previous = e.to_string();
    let mut all = Vec::new();
    for cause in e.chain().skip(1).map(ToString::to_string) {
        if !previous.contains(&cause) {
            all.push(cause.clone());
        }
        previous = cause;
    }
    all
}

/// Prints the error and returns the exit code. A closed pipe is not an error: the reader has seen enough.
pub(super) fn report(e: &anyhow::Error, format: OutputFormat) -> ExitCode {
    if is_closed_pipe(e) {
        return ExitCode::from(Exit::Ok.code());
    }
    let Classified { exit, next } = classify(e);
    if format == OutputFormat::Json {
        let error = e.to_string();
        let code = code(e, exit);
        let because = causes(e);
        let object =
            e.chain().find_map(|cause| Some(cause.downcast_ref::<mainstay_backup::Error>()?.object()?.to_string()));
        let _ = json_line(&mut std::io::stderr(), &Document { error, code, because, next, exit: exit.code(), object });
        return ExitCode::from(exit.code());
    }
    let color = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|v| v.is_empty());
    let _ = std::io::stderr().write_all(text(e, next.as_deref(), color).as_bytes());
    ExitCode::from(exit.code())
}

fn text(e: &anyhow::Error, next: Option<&str>, color: bool) -> String {
    let (red, cyan, off) = if color { ("\x1b[1;31m", "\x1b[1;36m", "\x1b[0m") } else { ("", "", "") };
    let mut out = format!("{red}error:{off} {}\n", escape::lines(&e.to_string()));
    for cause in causes(e) {
        out.push_str(&format!("  because: {}\n", escape::lines(&cause)));
    }
    if let Some(next) = next {
        out.push_str(&format!("{cyan}next:{off} {}\n", escape::lines(next)));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_causes_are_printed_once() {
        let e = anyhow::anyhow!("disk on fire").context("cannot write: disk on fire").context("put failed");
        assert_eq!(
            text(&e, Some("run"), false),
            "error: put failed\n  because: cannot write: disk on fire\nnext: run\n"
        );
    }

    #[test]
    fn usage_and_hints_are_found_below_contexts() {
        let e = usage("no").context("while asking");
        assert_eq!(classify(&e).exit, Exit::Usage);
        let hint = Hint { what: "x".into(), next: "y".into(), exit: Exit::NotFound };
        assert_eq!(
            classify(&anyhow::Error::new(hint).context("z")),
            Classified { exit: Exit::NotFound, next: Some("y".into()) }
        );
        assert!(is_closed_pipe(&anyhow::Error::new(std::io::Error::from(ErrorKind::BrokenPipe)).context("out")));
    }
}
