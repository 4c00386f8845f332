//! The problems that keep a node from doing its part, and the words for them.
//!
//! Code decides by the [kind](ProblemKind) of a problem. The details and the words are only for people.

use std::fmt;

pub use mainstay_proto::typed::ProblemKind;
use mainstay_proto::v1::{self, StatusResponse};
use mainstay_replication::driver::Trouble;

/// Something that keeps a node from doing its part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// What is wrong.
    pub kind: ProblemKind,
    /// The cause or the circumstances.
    pub detail: String,
}

impl Problem {
    /// Creates a problem.
    #[must_use]
    pub fn new(kind: ProblemKind, detail: impl Into<String>) -> Self {
        Self { kind, detail: detail.into() }
    }
}

impl From<&Trouble> for Problem {
    fn from(trouble: &Trouble) -> Self {
        let kind = match trouble {
            Trouble::CannotJoinOrLead(_) => ProblemKind::CannotJoinOrLead,
            Trouble::WrongAddress(_) => ProblemKind::WrongAddress,
            Trouble::RefusedByPrimary(_) => ProblemKind::RefusedByPrimary,
            Trouble::Shortage(_) => ProblemKind::Shortage,
            Trouble::TransferFailed(_) => ProblemKind::TransferFailed,
            Trouble::TransferRepeated(_) => ProblemKind::TransferRepeated,
            Trouble::CannotAppend { primary, why } => {
                return Self::new(ProblemKind::CannotAppend, format!("node {primary}: {why}"));
            }
        };
        Self::new(kind, trouble.why())
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let detail = &self.detail;
        match self.kind {
            ProblemKind::CannotAppend => write!(f, "cannot take records from {detail}"),
            ProblemKind::TransferFailed => write!(f, "cannot fetch the data of the primary: {detail}"),
            ProblemKind::TransferRepeated => {
                write!(f, "fetching the data of the primary again; the last attempt failed: {detail}")
            }
            ProblemKind::Damage => write!(
                f,
                "damage on this node's disk: {detail}; reads of the damaged data fail; run `mainstay repair` to replace it with a \
                 good copy"
            ),
            ProblemKind::ScrubIncomplete => {
                write!(f, "the scrub could not read all files, and the next pass tries again: {detail}")
            }
            // The details of the other kinds are whole sentences.
            _ => f.write_str(detail),
        }
    }
}

/// All problems of one node, the most serious one first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Problems(pub Vec<Problem>);

impl Problems {
    /// Reads the problems from the answer of a node.
    #[must_use]
    pub fn of(status: &StatusResponse) -> Self {
        let known: Vec<_> = status.problems.iter().map(|p| Problem::new(p.kind(), &p.detail)).collect();
        let has_words = !known.is_empty() && known.iter().all(|problem| problem.kind != ProblemKind::Unknown);
        if has_words || status.trouble.is_empty() {
            return Self(known);
        }
        // The node has another release, so only its own words can describe the problem.
        Self(vec![Problem::new(ProblemKind::Unknown, &status.trouble)])
    }

    /// Writes the problems into the answer of a node, both with their kinds and in words.
    pub fn write_to(self, status: &mut StatusResponse) {
        status.trouble = self.summary().unwrap_or_default();
        let to_message = |problem: Problem| v1::Problem { kind: problem.kind.to_string(), detail: problem.detail };
        status.problems = self.0.into_iter().map(to_message).collect();
    }

    /// Whether the node has a problem of this kind.
    #[must_use]
    pub fn has(&self, kind: ProblemKind) -> bool {
        self.0.iter().any(|problem| problem.kind == kind)
    }

    /// Describes the most serious problem. Returns `None` if there is none.
    #[must_use]
    pub fn summary(&self) -> Option<String> {
        match &self.0[..] {
            [] => None,
            // An expired certificate breaks only new connections, so it must not hide what is wrong already.
            [first, second, ..] if first.kind == ProblemKind::CertificateExpired => Some(format!("{first}; {second}")),
            [first, ..] => Some(first.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(problems: &[Problem]) -> StatusResponse {
        let mut status = StatusResponse::default();
        Problems(problems.to_vec()).write_to(&mut status);
        status
    }

    #[test]
    fn an_answer_has_all_problems_and_the_words_for_the_worst() {
        let expired = Problem::new(ProblemKind::CertificateExpired, "expired");
        let failed = Problem::from(&Trouble::TransferFailed("why".into()));
        let full = Problem::new(ProblemKind::DiskFull, "full");
        for (problems, words) in [
            (vec![], ""),
            (vec![failed.clone(), full.clone()], "cannot fetch the data of the primary: why"),
            (vec![expired.clone()], "expired"),
            (vec![expired, full, failed], "expired; full"),
        ] {
            let status = answer(&problems);
            assert_eq!(status.trouble, words);
            assert_eq!(Problems::of(&status).0, problems);
        }
    }

    #[test]
    fn a_problem_of_another_release_is_shown_in_the_words_of_its_node() {
        let older = StatusResponse { trouble: "its words".into(), ..StatusResponse::default() };
        let problems = vec![v1::Problem { kind: "future".into(), detail: "a part".into() }];
        let newer = StatusResponse { problems, ..older.clone() };
        for status in [older, newer] {
            assert_eq!(Problems::of(&status).summary().as_deref(), Some("its words"));
        }
    }
}
