//! A full-screen view in the terminal, for `mainstay top` and `mainstay demo`. Only lines that changed are written, so
//! nothing flickers.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use anyhow::Context;
use crossterm::event::{Event, EventStream, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use crossterm::style::{StyledContent, Stylize};
use crossterm::terminal::{BeginSynchronizedUpdate, Clear, ClearType, EndSynchronizedUpdate};
use crossterm::terminal::{EnterAlternateScreen, LeaveAlternateScreen, disable_raw_mode, enable_raw_mode, size};
use crossterm::{cursor, execute, queue};
use futures::StreamExt;
use tokio::time::{Interval, interval};

/// Time between two updates of the screen.
const DRAW_EVERY: Duration = Duration::from_millis(200);

/// The emphasis of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tone {
    Plain,
    Strong,
    Quiet,
    Good,
    Bad,
}

/// A part of a line that has one tone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) tone: Tone,
    pub(crate) text: String,
}

impl Span {
    pub(crate) const fn new(tone: Tone, text: String) -> Self {
        Self { tone, text }
    }
}

/// A line of the screen.
pub(crate) type Line = Vec<Span>;

/// Whether keys can be read from a terminal, and the screen can be drawn on one.
pub(crate) fn is_interactive() -> bool {
    std::io::stdin().is_terminal() && std::io::stdout().is_terminal()
}

/// A full-screen view. Dropping this restores the terminal.
pub(crate) struct Terminal {
    events: EventStream,
    ticks: Interval,
    /// The lines on the screen.
    shown: Vec<Line>,
    _mode: Mode,
}

/// The mode of the terminal: keys arrive immediately, and a separate screen keeps the user's scrollback.
struct Mode;

impl Mode {
    fn enter() -> anyhow::Result<Self> {
        enable_raw_mode().context("cannot read single keys from this terminal")?;
        let mode = Self;
        execute!(std::io::stdout(), EnterAlternateScreen, cursor::Hide)?;
        Ok(mode)
    }
}

impl Drop for Mode {
    fn drop(&mut self) {
        // If the terminal is gone, there is nothing to restore.
        let _ = execute!(std::io::stdout(), cursor::Show, LeaveAlternateScreen);
        let _ = disable_raw_mode();
    }
}

impl Terminal {
    /// Takes over the terminal.
    ///
    /// # Errors
    /// Fails if the terminal cannot do this.
    pub(crate) fn open() -> anyhow::Result<Self> {
        let mode = Mode::enter()?;
        Ok(Self { events: EventStream::new(), ticks: interval(DRAW_EVERY), shown: Vec::new(), _mode: mode })
    }

    /// Keeps the screen up to date until the user presses a key. `lines` returns the lines for a screen with this many
    /// columns and rows. Ctrl-C and a terminal that is gone count as `Esc`.
    ///
    /// # Errors
    /// Fails if the terminal cannot be written.
    pub(crate) async fn next_key(&mut self, lines: impl Fn(usize, usize) -> Vec<Line>) -> anyhow::Result<KeyCode> {
        loop {
            tokio::select! {
                event = self.events.next() => match event {
                    Some(Ok(Event::Key(event))) if event.kind == KeyEventKind::Press => return Ok(key(event)),
                    Some(Ok(Event::Resize(..))) => {
                        execute!(std::io::stdout(), Clear(ClearType::All))?;
                        self.shown.clear();
                    }
                    Some(Ok(_)) => {}
                    Some(Err(_)) | None => return Ok(KeyCode::Esc),
                },
                _ = self.ticks.tick() => self.draw(&lines)?,
            }
        }
    }

    fn draw(&mut self, lines: impl Fn(usize, usize) -> Vec<Line>) -> anyhow::Result<()> {
        let (columns, rows) = size()?;
        let lines = lines(usize::from(columns), usize::from(rows));
        let lines: Vec<Line> = lines.into_iter().map(|line| fit(line, usize::from(columns))).collect();
        let mut out = std::io::stdout().lock();
        queue!(out, BeginSynchronizedUpdate)?;
        for (row, i) in (0..rows).zip(0..) {
            let line: Option<&Line> = lines.get(i);
            if line == self.shown.get(i) {
                continue;
            }
            queue!(out, cursor::MoveTo(0, row))?;
            for Span { tone, text } in line.into_iter().flatten() {
                write!(out, "{}", styled(*tone, text))?;
            }
            queue!(out, Clear(ClearType::UntilNewLine))?;
        }
        queue!(out, EndSynchronizedUpdate)?;
        out.flush()?;
        self.shown = lines;
        Ok(())
    }
}

fn key(event: KeyEvent) -> KeyCode {
    let is_interrupt = event.modifiers.contains(KeyModifiers::CONTROL) && event.code == KeyCode::Char('c');
    if is_interrupt { KeyCode::Esc } else { event.code }
}

fn styled(tone: Tone, text: &str) -> StyledContent<&str> {
    match tone {
        Tone::Plain => text.stylize(),
        Tone::Strong => text.bold(),
        Tone::Quiet => text.dim(),
        Tone::Good => text.green(),
        Tone::Bad => text.red(),
    }
}

/// Escapes a line and shortens it to the width of the screen.
fn fit(line: Line, columns: usize) -> Line {
    let mut left = columns;
    let cut = |Span { tone, text }| {
        let text: String = mainstay_status::format::escape::line(&text).chars().take(left).collect();
        left -= text.chars().count();
        Span { tone, text }
    };
    line.into_iter().map(cut).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_c_is_escape_and_no_letter() {
        let press = |c, modifiers| key(KeyEvent::new(KeyCode::Char(c), modifiers));
        assert_eq!(press('c', KeyModifiers::CONTROL), KeyCode::Esc);
        assert_eq!(press('c', KeyModifiers::NONE), KeyCode::Char('c'));
    }

    #[test]
    fn long_lines_are_cut() {
        let text = |line: &Line| line.iter().map(|span| span.text.as_str()).collect::<String>();
        let line = vec![Span::new(Tone::Good, "äbc".to_owned()), Span::new(Tone::Plain, "def".to_owned())];
        assert_eq!(text(&fit(line.clone(), 4)), "äbcd");
        assert_eq!(fit(line.clone(), 10), line);
    }
}
