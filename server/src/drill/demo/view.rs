//! What the demo shows: the nodes, the load, and the result of each accident. The state of the nodes is requested in the
//! background, because a node that is cut off answers late.

use std::time::Duration;

use indicatif::HumanCount;
use mainstay_client::{Client, StatusResponse};
use mainstay_drill::measure::{CallSample, Clock, SampleKind, latency, rate};
use mainstay_drill::report::table::seconds;
use mainstay_status::{self as status, ClusterOverview, EndpointResponse};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::{Accident, AccidentReport, DemoCluster, WRITES_PER_SECOND};
use crate::output;
use crate::terminal::{Line, Span, Tone};

/// Time that one column of the chart covers.
const STEP_US: u64 = 500_000;
/// Time between two requests for the state of the nodes, and their timeout.
const ASK_EVERY: Duration = Duration::from_millis(250);
const ASK_TIMEOUT: Duration = Duration::from_millis(500);
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

#[derive(Clone, Copy)]
struct OngoingAccident {
    accident: Accident,
    since_us: u64,
}

/// The contents of the screen.
pub(super) struct View {
    endpoints: Vec<String>,
    etcd_endpoints: Vec<String>,
    console: Option<String>,
    clock: Clock,
    begun_us: u64,
    samples: Box<dyn Fn(u64) -> Vec<CallSample> + Send>,
    answers: watch::Receiver<Vec<EndpointResponse>>,
    now: Option<OngoingAccident>,
    pub(super) reports: Vec<AccidentReport>,
    _asking: JoinSet<()>,
}

/// Describes an accident that is happening.
pub(super) const fn doing(accident: Accident) -> &'static str {
    match accident {
        Accident::Kill => "killing the primary",
        Accident::Cut => "cutting the primary off from the other nodes",
        Accident::Delete => "deleting records and bringing them back",
    }
}

async fn ask(client: Client, answers: watch::Sender<Vec<EndpointResponse>>) {
    loop {
        answers.send_replace(status::ask(&client).await);
        tokio::time::sleep(ASK_EVERY).await;
    }
}

impl View {
    pub(super) fn new(cluster: &DemoCluster<'_>) -> anyhow::Result<Self> {
        let endpoints = cluster.endpoints();
        let client = Client::builder().endpoints(endpoints.iter().cloned()).timeout(ASK_TIMEOUT).connect()?;
        let (sender, answers) = watch::channel(Vec::new());
        let mut asking = JoinSet::new();
        asking.spawn(ask(client, sender));
        Ok(Self {
            endpoints,
            etcd_endpoints: cluster.etcd_endpoints(),
            console: cluster.console(),
            clock: cluster.clock(),
            begun_us: cluster.clock().us(),
            samples: Box::new(cluster.samples()),
            answers,
            now: None,
            reports: Vec::new(),
            _asking: asking,
        })
    }

    pub(super) fn begin(&mut self, accident: Accident) {
        self.now = Some(OngoingAccident { accident, since_us: self.clock.us() });
    }

    pub(super) fn end(&mut self, report: AccidentReport) {
        self.now = None;
        self.reports.push(report);
    }

    /// Returns the lines for a screen of this size.
    pub(super) fn lines(&self, columns: usize, rows: usize) -> Vec<Line> {
        let now_us = self.clock.us();
        let answers = self.answers.borrow();
        let lead = status::primary(&answers).map(|(_, s)| s);
        let mut lines = vec![
            vec![
                Span::new(Tone::Strong, "Mainstay".to_owned()),
                Span::new(Tone::Quiet, "  three nodes on this machine".to_owned()),
            ],
            Line::new(),
            vec![verdict(&answers)],
            Line::new(),
        ];
        lines.extend(self.endpoints.iter().zip(1..).map(|(endpoint, id)| {
            let status = answers.iter().filter_map(|(_, a)| a.as_ref().ok()).find(|s| s.node_id == id);
            node(id, endpoint, status, lead)
        }));
        lines.push(Line::new());
        let from_us = self.begun_us.max(now_us.saturating_sub(columns as u64 * STEP_US));
        lines.extend(load(&(self.samples)(from_us), from_us, now_us));
        lines.push(Line::new());
        let end = self.footer();
        let room = rows.saturating_sub(lines.len() + end.len() + 3).max(1);
        lines.extend(self.results(room, now_us));
        lines.push(Line::new());
        lines.extend(end);
        lines
    }

    /// Returns the newest results, and what happens now.
    fn results(&self, room: usize, now_us: u64) -> Vec<Line> {
        let newest = self.reports.get(self.reports.len().saturating_sub(room)..).unwrap_or_default();
        let mut lines: Vec<Line> = Vec::new();
        if !newest.is_empty() {
            let is_good = |i: usize| newest.get(i).is_none_or(|r| r.lost_writes == 0 && r.problems.is_empty());
            lines.extend(rows(newest).lines().enumerate().map(|(i, text)| {
                let tone = match i.checked_sub(1) {
                    None => Tone::Quiet,
                    Some(i) if is_good(i) => Tone::Plain,
                    Some(_) => Tone::Bad,
                };
                vec![Span::new(tone, text.to_owned())]
            }));
        }
        lines.push(match self.now {
            Some(OngoingAccident { accident, since_us }) => {
                let s = now_us.saturating_sub(since_us) as f64 / 1e6;
                vec![Span::new(Tone::Strong, format!("{}… {s:.1} s", doing(accident)))]
            }
            None if newest.is_empty() => vec![Span::new(Tone::Quiet, "Press k, and watch the writes.".to_owned())],
            None => Line::new(),
        });
        lines
    }

    fn footer(&self) -> Vec<Line> {
        let mut keys = Line::new();
        for (key, does) in
            [("k", "kill the primary"), ("c", "cut it off"), ("d", "delete data and bring it back"), ("q", "quit")]
        {
            keys.push(Span::new(Tone::Strong, key.to_owned()));
            keys.push(Span::new(Tone::Plain, format!(" {does}   ")));
        }
        let quiet = |text: String| vec![Span::new(Tone::Quiet, text)];
        let mut lines = vec![
            keys,
            Line::new(),
            quiet("In another terminal:".to_owned()),
            quiet(format!("  export MAINSTAY_ENDPOINTS={}", self.endpoints.join(","))),
            quiet("  mainstay status".to_owned()),
            quiet(format!("  etcdctl put a 1 --endpoints {}", self.etcd_endpoints.join(","))),
        ];
        lines.extend(self.console.iter().map(|addr| quiet(format!("In a browser: http://{addr}/"))));
        lines
    }
}

/// Returns the first sentence of `mainstay status`, without its details.
fn verdict(answers: &[EndpointResponse]) -> Span {
    let ClusterOverview { survives_node_failures, sentences: [survives, _], .. } = ClusterOverview::new(answers);
    let tone = if survives_node_failures.is_some_and(|n| n > 0) { Tone::Good } else { Tone::Bad };
    let short = survives.split(" (").next().unwrap_or_default().trim_end_matches('.');
    Span::new(tone, format!("{short}."))
}

fn node(id: u64, endpoint: &str, status: Option<&StatusResponse>, lead: Option<&StatusResponse>) -> Line {
    let is_lead = lead.is_some_and(|l| l.node_id == id);
    let is_connected = lead.is_some_and(|l| l.peers.iter().any(|p| p.node_id == id && p.connected));
    let (tone, state) = match status {
        None => (Tone::Bad, "does not answer".to_owned()),
        Some(_) if is_lead => (Tone::Good, "primary".to_owned()),
        Some(s) if is_connected => (Tone::Plain, s.role.clone()),
        Some(s) => (Tone::Bad, format!("{}, not connected", s.role)),
    };
    vec![
        Span::new(Tone::Plain, format!("node {id}   ")),
        Span::new(tone, format!("{state:<24}")),
        Span::new(Tone::Quiet, endpoint.to_owned()),
    ]
}

/// Returns a chart of the acknowledged writes, and their current rate and latency.
fn load(samples: &[CallSample], from_us: u64, now_us: u64) -> [Line; 2] {
    // Show only complete steps.
    let first = from_us.div_ceil(STEP_US);
    let end = now_us / STEP_US;
    let mut steps = vec![0u64; usize::try_from(end.saturating_sub(first)).unwrap_or(0)];
    for s in samples.iter().filter(|s| s.kind == SampleKind::Write && s.epoch.is_some()) {
        let step = (s.done_us / STEP_US).checked_sub(first).and_then(|i| usize::try_from(i).ok());
        if let Some(count) = step.and_then(|i| steps.get_mut(i)) {
            *count += 1;
        }
    }
    let planned = u64::from(WRITES_PER_SECOND) * STEP_US / 1_000_000;
    let mut chart = Line::new();
    for count in steps {
        // A full bar is one and a half times the planned rate, so that a burst after an interruption is visible.
        let height = usize::try_from(count * 16 / (planned * 3)).unwrap_or(usize::MAX).min(BARS.len() - 1);
        let tone = if count < planned / 2 { Tone::Bad } else { Tone::Good };
        let bar = BARS.get(height).copied().unwrap_or_default();
        match chart.last_mut() {
            Some(last) if last.tone == tone => last.text.push(bar),
            _ => chart.push(Span::new(tone, bar.to_string())),
        }
    }
    let since = now_us.saturating_sub(1_000_000);
    let mut text = format!("{:.0} writes per second", rate(samples, since, now_us));
    if let Some(latency) = latency(samples, since, now_us) {
        text.push_str(&format!(", half of them within {:.1} ms", latency.p50_ms));
    }
    [chart, vec![Span::new(Tone::Plain, text)]]
}

/// Returns a table with one row per accident.
fn rows(reports: &[AccidentReport]) -> String {
    let rows = reports.iter().map(|r| {
        vec![
            r.accident.clone(),
            seconds(r.back_after_s),
            format!("{} of {}", HumanCount(r.lost_writes), HumanCount(r.acked_writes)),
            seconds(r.reprotected_after_s),
        ]
    });
    output::table(&["what happened", "back after", "writes lost", "all copies after"], rows)
}

/// Returns the results of all accidents, with their problems.
pub(super) fn table(reports: &[AccidentReport]) -> String {
    let problems = reports.iter().flat_map(|r| &r.problems).map(|p| format!("\n{p}"));
    rows(reports) + &problems.collect::<String>()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(line: &Line) -> String {
        line.iter().map(|span| span.text.as_str()).collect()
    }

    #[test]
    fn the_chart_shows_an_interruption() {
        let write = |ms: u64| {
            let done_us = ms * 1000;
            let ok = !(2000..3000).contains(&ms);
            CallSample {
                kind: SampleKind::Write,
                intended_us: done_us,
                sent_us: done_us,
                done_us,
                ledger_us: 0,
                epoch: ok.then_some(1),
            }
        };
        let samples: Vec<_> = (0..5000).step_by(10).map(write).collect();
        let [chart, rate] = load(&samples, 0, 5_000_000);
        assert_eq!(text(&chart), "▆▆▆▆▁▁▆▆▆▆");
        assert_eq!(chart.iter().map(|span| span.tone).collect::<Vec<_>>(), [Tone::Good, Tone::Bad, Tone::Good]);
        assert_eq!(text(&rate), "100 writes per second, half of them within 0.0 ms");
        let [narrow, _] = load(&samples, 2_700_000, 5_000_000);
        assert_eq!(text(&narrow), "▆▆▆▆", "only complete steps");
    }
}
