//! Load and faults on a cluster that the user has built: `mainstay bench` and `mainstay drill run chaos`. They use the
//! load and the ledger of the drill. They must never read or write a key outside the prefix of their run.

pub mod chaos;
pub mod command;
mod health;
pub mod rounds;
pub mod tally;

use super::Verdict;

/// Returns the verdict and its reasons.
pub fn judge(failed: Vec<String>, unchecked: Vec<String>) -> (Verdict, Vec<String>) {
    let verdict = match (failed.is_empty(), unchecked.is_empty()) {
        (false, _) => Verdict::Fail,
        (true, false) => Verdict::Partial,
        (true, true) => Verdict::Pass,
    };
    (verdict, [failed, unchecked].concat())
}
