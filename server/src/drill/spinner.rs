//! Progress messages of a drill on stderr: a spinner on a terminal, plain lines elsewhere. The demo has its own screen
//! instead.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget};

#[derive(Debug)]
pub(super) enum Spinner {
    Terminal(ProgressBar),
    Lines,
}

impl Spinner {
    pub(super) fn new() -> Self {
        if !std::io::stderr().is_terminal() {
            return Self::Lines;
        }
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr_with_hz(5));
        bar.enable_steady_tick(Duration::from_millis(200));
        Self::Terminal(bar)
    }

    pub(super) fn line(&self, text: String) {
        match self {
            Self::Terminal(bar) => {
                bar.println(&text);
                bar.set_message(text);
            }
            // A closed stderr must not stop the drill.
            Self::Lines => drop(writeln!(std::io::stderr(), "{text}")),
        }
    }
}

impl Drop for Spinner {
    fn drop(&mut self) {
        if let Self::Terminal(bar) = self {
            bar.finish_and_clear();
        }
    }
}
