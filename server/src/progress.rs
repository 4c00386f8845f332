//! Progress on stderr: a bar on a terminal, otherwise one line every ten seconds.

use std::io::IsTerminal;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use mainstay_status::format::plural::counted;
use mainstay_status::format::size;
use tokio::time::Instant;

use super::output;

/// Time between two progress lines when stderr is not a terminal.
const LINE_EVERY: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unit {
    Bytes,
    Records,
    Names,
}

impl Unit {
    fn show(self, n: u64) -> String {
        match self {
            Unit::Bytes => size::bytes(n),
            Unit::Records => counted(n, "record"),
            Unit::Names => format!("{} listed", counted(n, "name")),
        }
    }

    const fn template(self, bounded: bool) -> &'static str {
        match (self, bounded) {
            (Unit::Bytes, true) => "{prefix} {bar:30} {bytes}/{total_bytes} {bytes_per_sec} ETA {eta} {msg}",
            (Unit::Bytes, false) => "{prefix} {spinner} {bytes} {bytes_per_sec} {msg}",
            (Unit::Records, true) => "{prefix} {bar:30} {pos}/{len} records {per_sec} ETA {eta} {msg}",
            (Unit::Records, false) => "{prefix} {spinner} {pos} records {per_sec} {msg}",
            (Unit::Names, _) => "{prefix} {spinner} {pos} names listed {msg}",
        }
    }
}

#[derive(Debug)]
pub(super) struct Progress {
    bar: Option<ProgressBar>,
    unit: Unit,
    label: &'static str,
    started: Instant,
    line_due: Instant,
}

impl Progress {
    /// Starts progress in bytes. `total` is 0 if unknown.
    pub(super) fn bytes(label: &'static str, total: u64) -> Self {
        Self::new(label, total, Unit::Bytes)
    }

    /// Starts progress in records. `total` is 0 if unknown.
    pub(super) fn records(label: &'static str, total: u64) -> Self {
        Self::new(label, total, Unit::Records)
    }

    /// Starts progress of a listing.
    pub(super) fn names(label: &'static str) -> Self {
        Self::new(label, 0, Unit::Names)
    }

    fn new(label: &'static str, total: u64, unit: Unit) -> Self {
        let started = Instant::now();
        let bar = std::io::stderr().is_terminal().then(|| {
            let bounded = total > 0;
            let bar = ProgressBar::with_draw_target(bounded.then_some(total), ProgressDrawTarget::stderr_with_hz(5));
            // An invalid template falls back to the default bar.
            let style = ProgressStyle::with_template(unit.template(bounded));
            bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
            bar.set_prefix(label);
            bar
        });
        Self { bar, unit, label, started, line_due: started + LINE_EVERY }
    }

    /// Updates the progress. `more` returns extra text to show.
    pub(super) fn update(&mut self, done: u64, total: u64, more: impl FnOnce() -> String) {
        if let Some(bar) = &self.bar {
            if total > 0 {
                bar.set_length(total);
            }
            bar.set_position(done);
            bar.set_message(more());
            return;
        }
        let now = Instant::now();
        if now >= self.line_due {
            self.line_due = now + LINE_EVERY;
            let of = if total > 0 { format!(" of {}", self.unit.show(total)) } else { String::new() };
            let seconds = self.started.elapsed().as_secs();
            output::eprint(format!("{}: {}{of} in {seconds} s {}", self.label, self.unit.show(done), more()));
        }
    }

    /// Seconds since the start.
    pub(super) fn seconds(&self) -> f64 {
        self.started.elapsed().as_secs_f64()
    }

    /// Removes the bar from the terminal.
    pub(super) fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
