//! Why an import cannot read its input from some line on.

use mainstay_node::codes::Exit;

use super::ambiguity::Ambiguity;
use crate::failure::Hint;

#[derive(Debug)]
pub(super) struct InputError {
    pub(super) line: u64,
    pub(super) cause: Cause,
}

#[derive(Debug)]
pub(super) enum Cause {
    Invalid(String),
    Ambiguous(Ambiguity),
    /// The line has an expiry, and the time of the cluster is unknown.
    NoTime(anyhow::Error),
}

impl From<String> for Cause {
    fn from(what: String) -> Self {
        Self::Invalid(what)
    }
}

impl From<Ambiguity> for Cause {
    fn from(ambiguity: Ambiguity) -> Self {
        Self::Ambiguous(ambiguity)
    }
}

impl InputError {
    pub(super) fn at(line: u64, cause: impl Into<Cause>) -> Self {
        Self { line, cause: cause.into() }
    }

    /// Returns the error of the command. `imported` says what has become of the other lines.
    pub(super) fn explain(self, imported: &str) -> anyhow::Error {
        let line = self.line;
        match self.cause {
            Cause::Invalid(what) => anyhow::anyhow!("line {line}: {what} ({imported})"),
            Cause::Ambiguous(ambiguity) => {
                let what = format!("line {line}: {} ({imported})", ambiguity.what());
                Hint { what, next: ambiguity.advice(), exit: Exit::Failed }.into()
            }
            Cause::NoTime(error) => error.context(format!("line {line}: cannot judge the expiry ({imported})")),
        }
    }
}
