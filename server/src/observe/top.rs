//! `mainstay top`: a live view of the cluster in the terminal. Everything comes from the nodes' status, metrics, events
//! and traffic, which are requested in the background, because a node that is down answers late.

use std::time::Duration;

use clap::Args;
use crossterm::event::KeyCode;
use mainstay_client::{Client, ErrorKind};
use mainstay_node::codes::Exit;
use mainstay_node::metrics::callers::CallerTotals;
use mainstay_node::metrics::read::{Histogram, durations};
use mainstay_proto::typed::Role;
use mainstay_proto::v1::DiagnoseResponse;
use mainstay_status::events::{Event, Level};
use mainstay_status::format::time;
use mainstay_status::{ClusterOverview, EndpointResponse, NodeRow, Verdict};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::callers;
use super::status::ask;
use super::traffic::{self, ClusterTraffic};
use crate::failure::usage;
use crate::notation::Notation;
use crate::output::OutputFormat;
use crate::terminal::{Line, Span, Terminal, Tone, is_interactive};
use crate::{GlobalArgs, connect, output};

/// Time between two requests to the nodes.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of busy keys, and of slow requests, beside the nodes and the events.
const KEYS_MAX: usize = 8;

/// Watch the cluster in the terminal: nodes, load, busy keys, slow requests and events
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay top
  mainstay top --endpoints db1:7400,db2:7400,db3:7400
  mainstay top -o json | jq '.slow_requests[0]'

Press k for all busy keys, s for all slow requests, and q to quit. Both lists need the right to read all keys.
With -o json, it prints them once. `mainstay status -o json` has the nodes.")]
pub struct TopArgs {
    /// What ends a prefix of a key
    #[arg(long, value_name = "TEXT", default_value = "/")]
    separator: String,
}

/// What the screen shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Page {
    Overview,
    BusiestKeys,
    SlowRequests,
}

/// What is known about the cluster.
#[derive(Debug, Default)]
struct State {
    answers: Vec<EndpointResponse>,
    load: Vec<Load>,
    /// What each caller uses per second, the busiest first.
    callers: Vec<(String, CallerTotals)>,
    traffic: ClusterTraffic,
    /// The events of all nodes, oldest first.
    events: Vec<Event>,
}

pub(crate) async fn run(global: &GlobalArgs, args: TopArgs) -> anyhow::Result<Exit> {
    if global.output == OutputFormat::Json {
        return print_json(global, &args.separator).await;
    }
    if !is_interactive() {
        return Err(usage("`mainstay top` needs a terminal; use `mainstay status` or `mainstay top -o json` here"));
    }
    // Report wrong addresses before the screen is taken over.
    ask(global).await?;
    let (sender, state) = watch::channel(State::default());
    let mut asking = JoinSet::new();
    asking.spawn(follow(connect::client(global)?, args.separator, sender));
    let mut terminal = Terminal::open()?;
    let mut page = Page::Overview;
    loop {
        page = match terminal.next_key(|columns, rows| lines(&state.borrow(), page, columns, rows)).await? {
            KeyCode::Char('q') | KeyCode::Esc => return Ok(Exit::Ok),
            KeyCode::Char('k') if page != Page::BusiestKeys => Page::BusiestKeys,
            KeyCode::Char('s') if page != Page::SlowRequests => Page::SlowRequests,
            _ => Page::Overview,
        };
    }
}

async fn print_json(global: &GlobalArgs, separator: &str) -> anyhow::Result<Exit> {
    let answers = ask(global).await?;
    let ClusterTraffic { merged, missing } = traffic::ask(&connect::client(global)?, &answers, separator).await;
    if let (None, Some((_, error))) = (&merged, missing.first()) {
        return Err(error.clone().into());
    }
    let down = answers.into_iter().filter(|(_, answer)| answer.is_err()).map(|(addr, _)| addr);
    let missing: Vec<_> = missing.into_iter().map(|(addr, _)| addr).chain(down).collect();
    let json = mainstay_status::traffic::json(&merged.unwrap_or_default(), &missing, |name, bytes| {
        Notation::default().field(name, bytes)
    });
    output::print(OutputFormat::Json, &json, String::new)?;
    Ok(if missing.is_empty() { Exit::Ok } else { Exit::Warnings })
}

/// What clients do with one kind of request.
#[derive(Debug)]
struct Load {
    name: &'static str,
    /// Requests per second.
    rate: f64,
    /// See [`Requests::durations`].
    durations: Option<[f64; 2]>,
}

#[derive(Debug, PartialEq)]
struct Requests {
    count: f64,
    /// The bounds of the buckets that contain half and 99 % of the requests, in seconds. `None` if there was no request.
    durations: Option<[f64; 2]>,
}

/// The histograms of all nodes at one moment.
struct Reading {
    at: Instant,
    writes: Histogram,
    reads: Histogram,
}

impl Reading {
    fn seconds_since(&self, before: &Self) -> f64 {
        (self.at - before.at).as_secs_f64()
    }

    fn load_since(&self, before: &Self) -> [Load; 2] {
        let load = |name, old, new| {
            let Requests { count, durations } = difference(old, new);
            Load { name, rate: count / self.seconds_since(before), durations }
        };
        [load("writes", &before.writes, &self.writes), load("reads", &before.reads, &self.reads)]
    }
}

/// Keeps the state up to date.
async fn follow(client: Client, separator: String, state: watch::Sender<State>) {
    let mut before: Option<Reading> = None;
    let mut counters = callers::Counters::new();
    let mut may_read_keys = true;
    loop {
        let answers = mainstay_status::ask(&client).await;
        let up = answers.iter().filter(|(_, answer)| answer.is_ok());
        let details = futures::future::join_all(up.map(|(addr, _)| client.diagnose(addr, 0)));
        let traffic = traffic::ask(&client, if may_read_keys { &answers } else { &[] }, &separator);
        let (details, traffic) = tokio::join!(details, traffic);
        // Each refusal is an entry in the audit log.
        may_read_keys &= !traffic.missing.iter().any(|(_, error)| error.kind() == ErrorKind::PermissionDenied);
        let details: Vec<DiagnoseResponse> = details.into_iter().flatten().collect();
        let now =
            Reading { at: Instant::now(), writes: histogram(&details, "write"), reads: histogram(&details, "get") };
        let load = before.iter().flat_map(|before| now.load_since(before)).collect();
        let old = std::mem::replace(&mut counters, callers::counters(&details));
        let callers = callers::rates(&old, &counters, before.map_or(1.0, |before| now.seconds_since(&before)));
        before = Some(now);
        state.send_replace(State { answers, load, callers, traffic, events: events(&details) });
        tokio::time::sleep(ASK_EVERY).await;
    }
}

/// Adds up the histograms of all nodes for an operation.
fn histogram(nodes: &[DiagnoseResponse], operation: &str) -> Histogram {
    let mut all = Histogram::new();
    for (bound, count) in nodes.iter().flat_map(|node| durations(&node.metrics, operation)) {
        match all.iter_mut().find(|(b, _)| *b == bound) {
            Some((_, sum)) => *sum += count,
            None => all.push((bound, count)),
        }
    }
    all
}

/// Returns the requests between two histograms.
fn difference(old: &Histogram, new: &Histogram) -> Requests {
    let before = |bound: f64| old.iter().find(|(b, _)| *b == bound).map_or(0.0, |(_, n)| *n);
    // A node that was restarted, or that does not answer now, makes the sum smaller.
    let counts: Histogram = new.iter().map(|(bound, n)| (*bound, (n - before(*bound)).max(0.0))).collect();
    let total = counts.last().map_or(0.0, |(_, n)| *n);
    let within = |part: f64| counts.iter().find(|(_, n)| *n >= total * part).map_or(f64::INFINITY, |(bound, _)| *bound);
    Requests { count: total, durations: (total > 0.0).then(|| [within(0.5), within(0.99)]) }
}

/// Returns the events of all nodes in the order in which they happened.
fn events(nodes: &[DiagnoseResponse]) -> Vec<Event> {
    let all = nodes.iter().flat_map(|node| &node.events);
    let mut all: Vec<Event> = all.filter_map(|event| Event::parse(event.as_bytes())).collect();
    all.sort_by_key(|event| event.time_us);
    all
}

fn lines(state: &State, page: Page, columns: usize, rows: usize) -> Vec<Line> {
    let quiet = |text: &str| vec![Span::new(Tone::Quiet, text.to_owned())];
    if state.answers.is_empty() {
        return vec![quiet("asking the nodes…")];
    }
    let (keys, slow) = state.traffic.merged.as_ref().map_or((&[][..], &[][..]), |t| (&t.busiest, &t.slow_requests));
    let mut out = Vec::new();
    let mut hints = vec![("q", "quit".to_owned())];
    let has_traffic = state.traffic.merged.is_some();
    if has_traffic {
        hints.extend([
            ("k", format!("busiest keys ({})", keys.len())),
            ("s", format!("slow requests ({})", slow.len())),
        ]);
        out.extend(
            state.traffic.missing.iter().map(|(addr, _)| quiet(&format!("note: {addr} does not report its keys"))),
        );
    }
    let room = rows.saturating_sub(out.len() + 3);
    let or_none = |table: Vec<Line>, none| if table.is_empty() { vec![quiet(none), Line::new()] } else { table };
    match page {
        Page::BusiestKeys if has_traffic => {
            out.extend(or_none(
                traffic::busiest_lines(&keys[..room.min(keys.len())], columns),
                "no key is busy enough to be listed",
            ));
        }
        Page::SlowRequests if has_traffic => {
            out.extend(or_none(traffic::slow_lines(&slow[..room.min(slow.len())], columns), "no slow requests"));
        }
        _ => {
            out.splice(0..0, cluster(state));
            let wanted = [
                keys.len().min(KEYS_MAX),
                slow.len().min(KEYS_MAX),
                state.callers.len().min(callers::ROWS_MAX),
                state.events.len(),
            ];
            let [key_rows, slow_rows, caller_rows, events] = share(wanted, rows.saturating_sub(out.len() + 2));
            out.extend(callers::lines(&state.callers[..caller_rows]));
            out.extend(traffic::busiest_lines(&keys[..key_rows], columns));
            out.extend(traffic::slow_lines(&slow[..slow_rows], columns));
            out.extend(state.events[state.events.len() - events..].iter().map(event));
            out.push(Line::new());
        }
    }
    out.push(
        hints
            .iter()
            .flat_map(|(key, what)| {
                [Span::new(Tone::Strong, (*key).to_owned()), Span::new(Tone::Quiet, format!(" {what}   "))]
            })
            .collect(),
    );
    out
}

/// Divides the lines of the screen among the busy keys, the slow requests, the callers and the events, which want this many rows.
fn share(wanted: [usize; 4], mut room: usize) -> [usize; 4] {
    // Keys name the cause, and their callers with it. Without them, the callers come first.
    let first_turns: &[usize] = if wanted[..2] == [0, 0] { &[2; callers::ROWS_MAX] } else { &[0, 1, 0, 0, 0, 1] };
    let mut rows = [0; 4];
    for turn in first_turns.iter().copied().chain((0..4).cycle().take(4 * room)) {
        // A table also has a head and an empty line.
        let lines = if rows[turn] == 0 && turn < 3 { 3 } else { 1 };
        if rows[turn] < wanted[turn] && lines <= room {
            rows[turn] += 1;
            room -= lines;
        }
    }
    rows
}

/// Returns the verdict, the nodes and their load.
fn cluster(state: &State) -> Vec<Line> {
    let overview = ClusterOverview::new(&state.answers);
    let plain = |text: String| vec![Span::new(Tone::Plain, text)];
    let [survival, loss] = &overview.sentences;
    let is_safe = overview.verdict == Verdict::Ok;
    let mut out =
        vec![vec![Span::new(if is_safe { Tone::Good } else { Tone::Bad }, survival.clone())], plain(loss.clone())];
    out.extend(overview.zones.sentences.iter().cloned().map(plain));
    out.extend(overview.link_sentences().cloned().map(plain));
    out.extend(overview.notes().map(|text| vec![Span::new(Tone::Quiet, format!("note: {text}"))]));
    out.extend(overview.attention.iter().map(|text| vec![Span::new(Tone::Bad, format!("attention: {text}"))]));
    out.push(Line::new());
    out.extend(nodes(&overview.nodes));
    out.push(Line::new());
    out.extend(state.load.iter().map(|Load { name, rate, durations }| {
        let ms =
            |seconds: f64| if seconds.is_finite() { format!("{:.1} ms", seconds * 1e3) } else { "8 s or more".into() };
        let durations = durations
            .map_or_else(String::new, |[half, most]| format!("   half within {}, 99 % within {}", ms(half), ms(most)));
        plain(format!("{rate:>8.0} {name}/s{durations}"))
    }));
    out.push(Line::new());
    out
}

fn nodes(nodes: &[NodeRow]) -> Vec<Line> {
    let rows = nodes.iter().map(|n| {
        let id = n.id.map_or_else(|| "?".to_owned(), |id| id.to_string());
        vec![id, n.addr.clone(), n.role.clone(), n.commit_lsn.to_string(), n.lag()]
    });
    let table = output::table(&["node", "addr", "role", "commit", "lag"], rows);
    let tone = |i: usize| match i.checked_sub(1).and_then(|i| nodes.get(i)) {
        None => Tone::Quiet,
        Some(node) if node.role == "unreachable" || !node.trouble.is_empty() => Tone::Bad,
        Some(node) if Role::from(node.role.as_str()) == Role::Primary => Tone::Good,
        Some(_) => Tone::Plain,
    };
    table.lines().enumerate().map(|(i, text)| vec![Span::new(tone(i), text.to_owned())]).collect()
}

fn event(event: &Event) -> Line {
    let tone = if event.level == Level::Info { Tone::Plain } else { Tone::Bad };
    let at = time::utc(event.time_us);
    // The time of the day, without the date and fractions of a second.
    let at = at.split('T').nth(1).and_then(|t| t.get(..8)).unwrap_or(&at);
    vec![Span::new(Tone::Quiet, format!("{at}  node {}  ", event.node)), Span::new(tone, event.text.clone())]
}

#[cfg(test)]
mod tests {
    use mainstay_proto::v1::StatusResponse;

    use super::*;

    fn node(counts: [u32; 3]) -> DiagnoseResponse {
        let [fast, slow, all] = counts;
        let bucket = "mainstay_request_duration_seconds_bucket{operation=\"write\",le=";
        let metrics =
            format!("# HELP x\n{bucket}\"0.001\"}} {fast}\n{bucket}\"0.1\"}} {slow}\n{bucket}\"+Inf\"}} {all}\n");
        DiagnoseResponse { metrics, ..DiagnoseResponse::default() }
    }

    #[test]
    fn load_is_the_difference_between_two_moments() {
        let before = histogram(&[node([10, 10, 10]), node([0, 0, 0])], "write");
        let now = histogram(&[node([60, 109, 109]), node([0, 0, 1])], "write");
        assert_eq!(difference(&before, &now), Requests { count: 100.0, durations: Some([0.001, 0.1]) });
        assert_eq!(difference(&now, &now), Requests { count: 0.0, durations: None });
        assert_eq!(difference(&now, &before), Requests { count: 0.0, durations: None }, "a node was restarted");
        assert!(histogram(&[node([1, 1, 1])], "get").is_empty());
    }

    #[test]
    fn a_small_screen_has_room_for_four_keys_and_cuts_off_no_figure() {
        use mainstay_client::{BusyCaller, BusyKey, SlowRequest, TrafficResponse};
        let name = "long/".repeat(50);
        let user = "scheduler".to_owned();
        let address = "10.100.200.17:54321".to_owned();
        let callers = vec![BusyCaller { user: user.clone(), address: address.clone(), rates: None }; 5];
        let busiest = vec![BusyKey { name: name.clone().into(), callers, ..Default::default() }; 20];
        let slow_requests =
            vec![SlowRequest { key: name.into(), user, address, age_ms: 37_000, ..Default::default() }; 20];
        let node = |node_id| {
            (format!("a:{node_id}"), Ok(StatusResponse { node_id, role: "primary".into(), ..Default::default() }))
        };
        let traffic = ClusterTraffic { merged: Some(TrafficResponse { busiest, slow_requests }), missing: Vec::new() };
        let state = State { answers: vec![node(1)], callers: vec![Default::default(); 8], traffic, ..State::default() };
        let lines = lines(&state, Page::Overview, 80, 24);
        let text: Vec<String> = lines.iter().map(|l| l.iter().map(|span| span.text.as_str()).collect()).collect();
        let rows = |end: &str| {
            text.iter().filter(|row| row.ends_with(end) && row.contains(":54321") && row.chars().count() <= 80).count()
        };
        assert!(text.len() <= 24 && rows(" +4") >= 4 && rows("37 s") >= 2, "{text:#?}");
    }

    #[test]
    fn the_screen_shows_the_newest_events_that_fit() {
        let status = StatusResponse { node_id: 1, role: "primary".into(), ..StatusResponse::default() };
        let happened = |time_us| Event {
            time_us,
            node: 1,
            event: "started".into(),
            level: Level::Info,
            text: format!("event {time_us}"),
            details: mainstay_status::events::EventDetails::default(),
        };
        let state = State {
            answers: vec![("a:1".into(), Ok(status))],
            load: vec![Load { name: "writes", rate: 12.4, durations: Some([0.001, f64::INFINITY]) }],
            events: (0..50).map(happened).collect(),
            ..State::default()
        };
        let lines = lines(&state, Page::Overview, 80, 20);
        let text: Vec<String> = lines.iter().map(|l| l.iter().map(|span| span.text.as_str()).collect()).collect();
        assert_eq!(lines.len(), 20, "{text:#?}");
        assert!(text[0].starts_with("Survives no node failure now"), "{text:#?}");
        assert!(
            text.contains(&"      12 writes/s   half within 1.0 ms, 99 % within 8 s or more".to_owned()),
            "{text:#?}"
        );
        assert_eq!(text[17], "00:00:00  node 1  event 49");
    }
}
