//! The medians of a cell, and the table of all cells in Markdown.

use std::fmt::Write;

use super::cell::{Callers, Cell, Interface, Operation, Size};
use super::turn::Turn;
use crate::load::median;

/// The turns of Mainstay and of the other system in one round.
#[derive(Clone, Copy, Debug)]
pub(super) struct Round {
    pub(super) own: Turn,
    pub(super) other: Turn,
}

#[derive(Debug)]
pub(super) struct Measured {
    pub(super) cell: Cell,
    pub(super) rounds: Vec<Round>,
}

impl Measured {
    pub(super) fn median(&self, figure: impl Fn(&Round) -> f64) -> f64 {
        median(self.rounds.iter().map(figure)).unwrap_or(f64::NAN)
    }

    /// Returns the median of the ratios within each round, whose turns have met the same machine.
    pub(super) fn ratio(&self, figure: fn(&Turn) -> f64) -> f64 {
        self.median(|round| figure(&round.own) / figure(&round.other))
    }

    /// Returns one line with the figures of both systems.
    pub(super) fn details(&self, other: &str) -> String {
        let side = |turn: fn(&Round) -> &Turn| {
            format!(
                "{:>7.0}/s, p99 {:>6.1} ms, nodes {:>6.0} us, clients {:>6.0} us, disk {:>4.1}",
                self.median(|round| turn(round).per_second),
                self.median(|round| turn(round).p99_ms),
                self.median(|round| turn(round).node_us),
                self.median(|round| turn(round).client_us),
                self.median(|round| turn(round).amplification),
            )
        };
        format!(
            "{:<24} rate {:>5.2}, processor {:.2} | {} | {other} {}",
            self.cell.words().join(" "),
            self.ratio(|turn| turn.per_second),
            self.ratio(|turn| turn.node_us + turn.client_us),
            side(|round| &round.own),
            side(|round| &round.other),
        )
    }

    fn ratio_and_p99(&self) -> String {
        let p99_ms = self.median(|round| round.own.p99_ms);
        let decimals = usize::from(p99_ms < 10.0);
        format!("{:.2} ({p99_ms:.decimals$} ms)", self.ratio(|turn| turn.per_second))
    }
}

/// Returns a table with a column for each size.
pub(super) fn table(measured: &[Measured]) -> String {
    let mut text = format!("| | {} |\n|---|---|---|---|---|\n", Size::ALL.map(|size| size.name).join(" | "));
    for interface in Interface::ALL {
        for operation in Operation::ALL {
            for callers in Callers::ALL {
                let find = |size| measured.iter().find(|m| m.cell == Cell { interface, size, operation, callers });
                let row = Size::ALL.map(|size| find(size).map(Measured::ratio_and_p99).unwrap_or_default());
                if row.iter().any(|cell| !cell.is_empty()) {
                    let name = [interface.name(), operation.name(), callers.name()].join(", ");
                    // Writing to a string cannot fail.
                    let _ = writeln!(text, "| {name} | {} |", row.join(" | "));
                }
            }
        }
    }
    text
}
