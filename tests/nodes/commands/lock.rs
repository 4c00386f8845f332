//! `mainstay lock`, with scripts as its commands.

use std::io::{BufRead, BufReader, Lines, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Output, Stdio};
use std::time::Duration;

use mainstay_client::Client;
use rustix::process::{Pid, kill_process};

use crate::clients::locks::refused_claims;
use crate::support::proxy::{Fault, Proxy};
use crate::support::system::{has_ended, open_terminal};
use crate::support::{BINARY, Cluster, Scratch, Signal, TestNode, check_refusal, json, mainstay, until};

/// A lock that only a release can free during a test.
const HOUR: &[&str] = &["--ttl", "1h"];

/// Prints the IDs of a shell, of its child, and of an orphan in another session. All ignore SIGTERM.
const STUBBORN: &str = "trap '' TERM; echo $$; sleep 600 & echo $!; (setsid sleep 600 & echo $!); wait";

/// A launcher that has an older child, which is none of the command's. It prints the ID of that child.
const WITH_OLDER_CHILD: &[&str] = &["sh", "-c", "sleep 600 >/dev/null 2>&1 & echo $!; exec \"$@\"", "sh"];

fn start(scratch: &Scratch, args: &[&str]) -> TestNode {
    let mut node = TestNode::new(scratch, 1, args);
    node.start();
    node
}

/// Runs `mainstay lock` with a script, after the words of `launcher`.
fn command(launcher: &[&str], endpoints: &str, flags: &[&str], script: &str) -> Command {
    let lock = [BINARY, "lock", "lock/a", "--endpoints", endpoints, "--timeout", "60s"];
    let words = [launcher, &lock, flags, &["--", "sh", "-c", script]].concat();
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn run(endpoints: &str, flags: &[&str], script: &str) -> Output {
    command(&[], endpoints, flags, script).output().unwrap()
}

/// A running `mainstay lock`. It is killed on drop.
struct Holder {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Holder {
    fn start(endpoints: &str, flags: &[&str], script: &str) -> Self {
        Self::spawn(&mut command(&[], endpoints, flags, script))
    }

    fn spawn(command: &mut Command) -> Self {
        let mut process = command.spawn().unwrap();
        Self { lines: BufReader::new(process.stdout.take().unwrap()).lines(), process }
    }

    fn line(&mut self) -> String {
        self.lines.next().unwrap().unwrap()
    }

    fn pids<const N: usize>(&mut self) -> [u32; N] {
        std::array::from_fn(|_| self.line().parse().unwrap())
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Ends the input, and waits for the exit.
    fn finish(&mut self) -> Output {
        let status = self.process.wait().unwrap();
        let stderr = std::io::read_to_string(self.process.stderr.take().unwrap()).unwrap().into_bytes();
        Output { status, stdout: Vec::new(), stderr }
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn is_free(node: &TestNode) -> bool {
    node.run(&["get", "lock/a"]).status.code() == Some(5)
}

/// Waits until a client has been refused this often. A command that waits has had three refusals.
async fn until_refused(node: &TestNode, claims: usize) {
    until("a waiter", || async { refused_claims(node) }, |count| *count >= claims).await;
}

#[test]
fn the_command_gets_the_token_and_the_input_and_decides_the_exit_code() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let script = "echo $MAINSTAY_LOCK_KEY; echo $MAINSTAY_LOCK_TOKEN; ulimit -n; read code; exit $code";
    let launcher = ["sh", "-c", "ulimit -S -n 200; exec \"$@\"", "sh"];
    let mut holder = Holder::spawn(&mut command(&launcher, &node.client, HOUR, script));
    let key = holder.line();
    let token = holder.line();
    let open_files = holder.line();
    let entry = json(&["get", &key, "--endpoints", &node.client], &[0]);
    assert_eq!((entry["version"].to_string(), open_files.as_str()), (token, "200"));
    let named = format!("process {} on {}", holder.process.id(), sysinfo::System::host_name().unwrap());
    check_refusal(&run(&node.client, &["--no-wait"], "true"), "a held lock", 6, &[&named, "started at 20"]);
    holder.process.stdin.as_ref().unwrap().write_all(b"42\n").unwrap();
    let out = holder.finish();
    assert_eq!((out.status.code(), out.stderr.as_slice()), (Some(42), &b""[..]));
    assert!(is_free(&node));

    assert_eq!(run(&node.client, HOUR, "exit 143").status.code(), Some(143));
    for signal in [Signal::KILL, Signal::TERM, Signal::USR1, Signal::ABORT].map(Signal::as_raw) {
        let status = run(&node.client, HOUR, &format!("ulimit -c 0; kill -{signal} $$")).status;
        assert!(status.signal() == Some(signal) && !status.core_dumped(), "{status}");
    }
    let lock = |args: &[&str]| mainstay(&[&["lock", "--endpoints", &node.client], args].concat());
    check_refusal(&lock(&["lock/a", "--ttl", "1h", "--", "no-such-program", "-x"]), "missing", 127, &["sh -c"]);
    check_refusal(&lock(&["lock/a", "--ttl", "1h", "--", "/dev/null"]), "no program", 126, &["executable"]);
    assert!(is_free(&node));
    check_refusal(&lock(&["a"]), "no command", 2, &["<KEY> -- <COMMAND>"]);
    check_refusal(&lock(&["a", "true"]), "no dashes", 2, &["<KEY> -- <COMMAND>"]);
    check_refusal(&lock(&["", "--", "true"]), "no key", 2, &["empty"]);
    check_refusal(&lock(&["a", "--ttl", "999ms", "--", "true"]), "a short TTL", 2, &["from 1s to 1d"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_command_gives_up_or_waits() {
    let scratch = Scratch::new();
    let mut node = start(&scratch, &[]);
    let client = Client::connect([&node.client]).unwrap();
    let held = client.lock("lock/a", Duration::from_secs(3600)).await.unwrap();
    let mut interrupted = Holder::start(&node.client, HOUR, "echo ran");
    until_refused(&node, 3).await;
    let mut waiter = Holder::start(&node.client, &["--wait", "10m"], "echo $MAINSTAY_LOCK_TOKEN");
    until_refused(&node, 6).await;
    for flags in [&["--no-wait"][..], &["--wait", "0s"], &["--wait", "300ms"]] {
        check_refusal(&run(&node.client, flags, "exit 1"), "a held lock", 6, &["holds the lock", "not started"]);
    }
    let quiet = run(&node.client, &["-n", "-E", "0"], "echo ran");
    assert!(quiet.status.success() && quiet.stdout.is_empty() && quiet.stderr.is_empty(), "{quiet:?}");
    interrupted.signal(Signal::TERM);
    assert!(interrupted.finish().status.signal() == Some(Signal::TERM.as_raw()) && interrupted.lines.next().is_none());

    let token = held.token();
    held.unlock().await.unwrap();
    assert!(waiter.line().parse::<u64>().unwrap() > token && waiter.finish().status.success());
    node.kill();
    let down = mainstay(&["lock", "a", "-nE0", "--timeout=300ms", "--endpoints", &node.client, "--", "true"]);
    check_refusal(&down, "no cluster", 8, &["not started"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_outlasts_an_outage_and_does_not_take_it_for_a_holder() {
    let scratch = Scratch::new();
    let mut node = start(&scratch, &[]);
    assert!(node.run(&["put", "lock/a", "taken"]).status.success());
    let wait = |flags| {
        let mut command = Command::new(BINARY);
        command.args([
            "lock",
            "lock/a",
            "--endpoints",
            &node.client,
            "--timeout",
            "5s",
            "-E0",
            flags,
            "--",
            "echo",
            "ran",
        ]);
        Holder::spawn(command.stdout(Stdio::piped()).stderr(Stdio::piped()))
    };
    let mut patient = wait("--wait=10m");
    until_refused(&node, 3).await;
    let mut brief = wait("--wait=10s");
    until_refused(&node, 4).await;
    node.kill();
    check_refusal(&brief.finish(), "an outage", 8, &["not started"]);
    node.start();
    assert!(node.run(&["delete", "lock/a"]).status.success());
    assert_eq!(patient.line(), "ran");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_run_one_at_a_time_through_a_failover() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let primary = cluster.settled().await.node_id;
    // The commands learn the other nodes from this one.
    let endpoint = cluster.node(primary).client.clone();
    let log = scratch.join("log");
    let script = format!("echo $MAINSTAY_LOCK_TOKEN | tee -a {log:?}; cat; echo $MAINSTAY_LOCK_TOKEN >>{log:?}");
    let mut first = Holder::start(&endpoint, HOUR, &script);
    first.line();
    let mut others = [(); 4].map(|()| Holder::spawn(command(&[], &endpoint, HOUR, &script).stdin(Stdio::null())));
    until_refused(cluster.node(primary), 12).await;
    cluster.node(primary).kill();
    cluster.client().put("failover", "done").await.unwrap();
    for holder in [&mut first].into_iter().chain(&mut others) {
        let out = holder.finish();
        assert!(out.status.success(), "{out:?}");
    }
    let tokens: Vec<u64> = std::fs::read_to_string(log).unwrap().lines().map(|line| line.parse().unwrap()).collect();
    assert!(tokens.len() == 10 && tokens.is_sorted(), "{tokens:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn signals_reach_the_command_which_keeps_the_lock_until_it_ends() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let traps = "for s in HUP INT QUIT TERM USR1 USR2; do trap \"echo $s\" $s; done; echo ready";
    let script = format!("{traps}; until [ -e {:?} ]; do sleep 0.02; done", scratch.join("end"));
    // The tests may run in the background of a shell, which ignores some signals.
    let mut holder = Holder::spawn(&mut command(&["env", "--default-signal"], &node.client, HOUR, &script));
    assert_eq!(holder.line(), "ready");
    let signals = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];
    for (signal, name) in signals.into_iter().zip(["HUP", "INT", "QUIT", "TERM", "USR1", "USR2"]) {
        holder.signal(signal);
        assert_eq!(holder.line(), name);
    }
    assert!(!is_free(&node));
    std::fs::write(scratch.join("end"), "").unwrap();
    assert!(holder.finish().status.success() && is_free(&node));

    // The shell dies of SIGTERM, but not of the SIGHUP before. Its child must not go on without the lock.
    let mut holder = Holder::spawn(&mut command(&["nohup"], &node.client, HOUR, "sleep 600 & echo $!; wait"));
    let [child] = holder.pids();
    holder.signal(Signal::HUP);
    holder.signal(Signal::TERM);
    assert!(holder.finish().status.signal() == Some(Signal::TERM.as_raw()) && has_ended(child) && is_free(&node));

    let mut holder = Holder::start(&node.client, HOUR, "trap 'exit 1' TERM; sleep 600 & echo $!; wait");
    let [child] = holder.pids();
    holder.signal(Signal::TERM);
    assert!(holder.finish().status.code() == Some(1) && has_ended(child));

    // A command that ends by itself may have started a service.
    let mut holder = Holder::start(&node.client, HOUR, "sleep 600 >/dev/null 2>&1 & echo $!");
    let [service] = holder.pids();
    assert!(holder.finish().status.success() && !has_ended(service));
    kill_process(Pid::from_raw(service.cast_signed()).unwrap(), Signal::KILL).unwrap();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn the_command_reads_the_terminal_and_dies_of_ctrl_c() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let launcher = ["env", "--default-signal", "setsid", "--ctty"];
    // A command in another process group gets no signals from the terminal.
    for sleep in ["exec sh", "exec setsid sh"] {
        let (keyboard, terminal) = open_terminal();
        let script = format!("read name </dev/tty; {sleep} -c 'echo $0; exec sleep 600' $name");
        let mut holder = Holder::spawn(command(&launcher, &node.client, HOUR, &script).stdin(terminal));
        rustix::io::write(&keyboard, b"Ada\n").unwrap();
        assert_eq!(holder.line(), "Ada");
        rustix::io::write(&keyboard, b"\x03").unwrap();
        assert_eq!(holder.finish().status.signal(), Some(Signal::INT.as_raw()));
        assert!(is_free(&node));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn all_processes_of_a_holder_that_is_cut_off_end_before_the_next_one_starts() {
    let scratch = Scratch::new();
    let node = start(&scratch, &Proxy::args());
    let proxy = Proxy::start(&node.client);
    let mut holder = Holder::start(&proxy.addr, &[], STUBBORN);
    let pids: [u32; 3] = holder.pids();
    proxy.set(Fault::Drop);
    let _next = Client::connect([&node.client]).unwrap().lock("lock/a", Duration::from_secs(60)).await.unwrap();
    assert_eq!(pids.map(has_ended), [true; 3]);
    check_refusal(
        &holder.finish(),
        "a lost lock",
        7,
        &["could not be renewed", "was ended", "sent SIGKILL", "(sleep)"],
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn the_command_may_clean_up_after_its_key_was_deleted() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let script = "trap 'echo cleaned; exit 0' TERM; sleep 600 & echo $!; wait";
    let mut holder = Holder::spawn(&mut command(WITH_OLDER_CHILD, &node.client, HOUR, script));
    let [older, child] = holder.pids();
    assert!(node.run(&["put", "lock/ab", "another key"]).status.success());
    assert!(node.run(&["delete", "lock/a"]).status.success());
    assert_eq!(holder.line(), "cleaned");
    check_refusal(&holder.finish(), "a deleted key", 7, &["was deleted"]);
    assert!(has_ended(child) && !has_ended(older));
    kill_process(Pid::from_raw(older.cast_signed()).unwrap(), Signal::KILL).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn the_command_ends_if_mainstay_lock_is_killed() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let script = "trap '' TERM; echo $$; sleep 600 & echo $!; trap 'echo supervised' USR1; echo ready; wait; wait";
    let mut holder = Holder::spawn(&mut command(WITH_OLDER_CHILD, &node.client, HOUR, script));
    let [older] = holder.pids();
    let pids: [u32; 2] = holder.pids();
    assert_eq!(holder.line(), "ready");
    holder.signal(Signal::USR1);
    assert_eq!(holder.line(), "supervised");
    holder.signal(Signal::KILL);
    until("the end of the command", || async { pids.map(has_ended) }, |ended| *ended == [true; 2]).await;
    assert!(String::from_utf8(holder.finish().stderr).unwrap().contains("`mainstay lock` has died"));
    assert!(!has_ended(older));
    kill_process(Pid::from_raw(older.cast_signed()).unwrap(), Signal::KILL).unwrap();
}

/// Builds a program whose first thread ends, while another one runs on.
fn without_first_thread(scratch: &Scratch) -> PathBuf {
    let source = "#include <pthread.h>\n#include <unistd.h>\nvoid *run(void *arg) { sleep(600); return arg; }\n\
                  int main(void) { pthread_t thread; pthread_create(&thread, 0, run, 0); pthread_exit(0); }\n";
    let program = scratch.join("threads");
    std::fs::write(program.with_extension("c"), source).unwrap();
    assert!(
        Command::new("cc")
            .arg(program.with_extension("c"))
            .args(["-pthread", "-o"])
            .arg(&program)
            .status()
            .unwrap()
            .success()
    );
    program
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn all_processes_of_a_paused_holder_end_before_the_next_one_starts() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let script = format!("trap '' TERM; {:?} & echo $!; {STUBBORN}", without_first_thread(&scratch));
    let mut holder = Holder::start(&node.client, &[], &script);
    let pids: [u32; 4] = holder.pids();
    holder.signal(Signal::STOP);
    let _next = Client::connect([&node.client]).unwrap().lock("lock/a", Duration::from_secs(60)).await.unwrap();
    assert_eq!(pids.map(has_ended), [true; 4]);
    holder.signal(Signal::CONT);
    check_refusal(&holder.finish(), "a pause", 7, &["could not be renewed"]);
}

/// Starts a service behind a script without `exec`, and stops the script. The service goes on until its input ends.
fn stopping_service(endpoints: &str) -> (Holder, u32) {
    let service = "trap \"echo stopping\" TERM; trap \"echo reloading\" USR1; echo $$; until read line; do :; done";
    let mut holder = Holder::start(endpoints, HOUR, &format!("sh -c '{service}'; exit 1"));
    let [service] = holder.pids();
    holder.signal(Signal::TERM);
    assert_eq!(holder.line(), "stopping");
    (holder, service)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn a_service_keeps_the_lock_and_its_guard_for_as_long_as_it_needs_to_stop() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let (mut holder, service) = stopping_service(&node.client);
    // This is longer than the 4 s that processes get after the loss of the lock.
    tokio::time::sleep(Duration::from_secs(5)).await;
    holder.signal(Signal::USR1);
    assert_eq!(holder.line(), "reloading");
    assert!(!is_free(&node));
    holder.process.stdin.as_ref().unwrap().write_all(b"done\n").unwrap();
    let out = holder.finish();
    assert!(out.status.signal() == Some(Signal::TERM.as_raw()) && has_ended(service) && is_free(&node), "{out:?}");
    assert!(!String::from_utf8_lossy(&out.stderr).contains("SIGKILL"), "{out:?}");

    let (mut holder, service) = stopping_service(&node.client);
    assert!(node.run(&["delete", "lock/a"]).status.success());
    let _input = holder.process.stdin.take();
    check_refusal(
        &holder.finish(),
        "a lock that is lost meanwhile",
        7,
        &["was deleted", &format!("process {service}")],
    );

    let (holder, service) = stopping_service(&node.client);
    holder.signal(Signal::KILL);
    until("the end of the service", || async { has_ended(service) }, |ended| *ended).await;
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn process_1_of_a_container_exits_with_the_code_of_the_signal_and_needs_its_own_proc() {
    let user: &[&str] = if rustix::process::geteuid().is_root() { &[] } else { &["--map-root-user"] };
    let launcher = [&["unshare", "--pid", "--fork", "--mount-proc"], user, &["env", "--default-signal"]].concat();
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    // Ctrl-C also reaches `unshare`, which leads the process group from outside the namespace, and ignores the signal.
    let (keyboard, terminal) = open_terminal();
    let in_terminal = [&["setsid", "--ctty"], &launcher[..]].concat();
    let mut holder =
        Holder::spawn(command(&in_terminal, &node.client, HOUR, "echo ready; exec sleep 600").stdin(terminal));
    assert_eq!(holder.line(), "ready");
    rustix::io::write(&keyboard, b"\x03").unwrap();
    let out = holder.finish();
    assert!(out.status.code() == Some(130) && out.stderr.is_empty(), "{out:?}");

    let without_proc = Vec::from_iter(launcher.into_iter().filter(|word| *word != "--mount-proc"));
    let out = command(&without_proc, &node.client, HOUR, "echo ran").output().unwrap();
    check_refusal(&out, "the IDs of another namespace", 1, &["mount a new /proc"]);
    assert!(out.stdout.is_empty() && is_free(&node));
}
