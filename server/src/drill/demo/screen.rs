//! The terminal during the demo: shows a view and reads keys.

use crossterm::event::KeyCode;

use super::Accident;
use super::view::View;
use crate::terminal::Terminal;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyCommand {
    Cause(Accident),
    Quit,
}

const fn key(code: KeyCode) -> Option<KeyCommand> {
    Some(match code {
        KeyCode::Char('k') => KeyCommand::Cause(Accident::Kill),
        KeyCode::Char('c') => KeyCommand::Cause(Accident::Cut),
        KeyCode::Char('d') => KeyCommand::Cause(Accident::Delete),
        KeyCode::Char('q') | KeyCode::Esc => KeyCommand::Quit,
        _ => return None,
    })
}

/// The demo's view in the terminal. Dropping this restores the terminal.
pub(super) struct Screen {
    pub(super) view: View,
    terminal: Terminal,
}

impl Screen {
    /// Takes over the terminal.
    ///
    /// # Errors
    /// Fails if the terminal cannot do this.
    pub(super) fn open(view: View) -> anyhow::Result<Self> {
        Ok(Self { view, terminal: Terminal::open()? })
    }

    /// Keeps the screen up to date until the user presses a key that the demo understands.
    ///
    /// # Errors
    /// Fails if the terminal cannot be written.
    pub(super) async fn next_key(&mut self) -> anyhow::Result<KeyCommand> {
        loop {
            let code = self.terminal.next_key(|columns, rows| self.view.lines(columns, rows)).await?;
            if let Some(key) = key(code) {
                return Ok(key);
            }
        }
    }
}
