//! Load and faults on a cluster that the user has built: `mainstay bench` and `mainstay drill run chaos`. They use the
//! load and the ledger of the drill. They must never read or write a key outside the prefix of their run.

pub mod chaos;
pub mod command;
mod health;
pub mod rounds;
pub mod tally;

use super::{Judgment, Verdict};

/// Judges a run by what has failed, and by what could not be checked.
pub fn judge(failed: Vec<String>, unchecked: Vec<String>) -> Judgment {
    let verdict = match (failed.is_empty(), unchecked.is_empty()) {
        (false, _) => Verdict::Fail,
        (true, false) => Verdict::Partial,
        (true, true) => Verdict::Pass,
    };
    Judgment { verdict, reasons: [failed, unchecked].concat() }
}
