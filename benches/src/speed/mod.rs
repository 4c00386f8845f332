//! Compares Mainstay with Redis and etcd, or with another build, through each interface and with values of each size. The two
//! systems take short turns, so that both meet the same machine.

mod cell;
mod client;
mod http;
mod system;
mod table;
mod turn;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;

use crate::counts::{SystemCalls, allocations};
use crate::save_figure;
use cell::{Cell, Operation};
use system::System;
use table::{Measured, Round};
use turn::Load;

const READ_TURN: Duration = Duration::from_millis(500);
/// A turn of puts is longer, because it ends with a wait for the nodes.
const PUT_TURN: Duration = Duration::from_secs(2);

/// What to compare.
#[derive(Debug)]
pub struct Comparison {
    /// The server.
    pub binary: PathBuf,
    /// Another build of the server, which takes the place of Redis and etcd.
    pub against: Option<PathBuf>,
    /// The words that select the cells. Without any, all cells are measured.
    pub words: Vec<String>,
    /// Number of turns of each system in each cell.
    pub rounds: usize,
    /// The file that the figures are appended to.
    pub json: Option<PathBuf>,
}

impl Comparison {
    /// Prints the figures of each cell, and then the table.
    ///
    /// # Errors
    /// A word is unknown, a system does not start, or an operation fails.
    pub async fn run(&self) -> anyhow::Result<()> {
        let mut all = Vec::new();
        for cells in cell::select(&self.words)?.chunk_by(share_systems) {
            let [own, other] = self.start(cells[0]).await?;
            for &cell in cells {
                let measured = self.measure(cell, &own, &other).await.with_context(|| cell.words().join(" "))?;
                println!("{}", measured.details(other.name));
                self.save(&measured)?;
                all.push(measured);
            }
            let peak_mib = |system: &System| anyhow::Ok(system.nodes.most_memory()? >> 20);
            println!("peak memory of a node: {} MiB; {} {} MiB", peak_mib(&own)?, other.name, peak_mib(&other)?);
        }
        println!("\n{}", table::table(&all));
        Ok(())
    }

    /// Prints the allocations and system calls of the nodes for an operation. It must run in [`crate::counts::run_counted`].
    ///
    /// # Errors
    /// A word is unknown, a node does not start, or an operation fails.
    pub async fn count(&self) -> anyhow::Result<()> {
        for cells in cell::select(&self.words)?.chunk_by(share_systems) {
            let system = System::mainstay("mainstay", &self.binary, cells[0].interface).await?;
            system.fill(cells[0].size).await?;
            let nodes = system.nodes.processes();
            for &cell in cells {
                let load = Load::connect(&system, cell).await?;
                let calls = SystemCalls::start(&nodes);
                let before = allocations(&nodes)?;
                let operations = load.send(READ_TURN).await?.operations;
                let each = |count: u64| format!("{:.1}", count as f64 / operations as f64);
                let allocated = each(allocations(&nodes)? - before);
                let calls = calls.stop().map_or_else(|| "unknown without perf".to_owned(), each);
                println!("{:<24} allocations: {allocated}, system calls: {calls}", cell.words().join(" "));
            }
        }
        Ok(())
    }

    /// Starts and fills Mainstay and the other system.
    async fn start(&self, Cell { interface, size, .. }: Cell) -> anyhow::Result<[System; 2]> {
        let own = System::mainstay("mainstay", &self.binary, interface).await?;
        let other = match &self.against {
            Some(binary) => System::mainstay("other build", binary, interface).await?,
            None => System::peer(interface).await?,
        };
        own.fill(size).await?;
        other.fill(size).await?;
        Ok([own, other])
    }

    async fn measure(&self, cell: Cell, own: &System, other: &System) -> anyhow::Result<Measured> {
        let length = if cell.operation == Operation::Put { PUT_TURN } else { READ_TURN };
        let own_load = Load::connect(own, cell).await?;
        let other_load = Load::connect(other, cell).await?;
        let mut rounds = Vec::new();
        for _ in 0..self.rounds {
            let own = own_load.turn(length).await.context(own.name)?;
            let other = other_load.turn(length).await.context(other.name)?;
            rounds.push(Round { own, other });
        }
        Ok(Measured { cell, rounds })
    }

    fn save(&self, measured: &Measured) -> anyhow::Result<()> {
        let workload = measured.cell.words().join("-");
        let rate = measured.median(|round| round.own.per_second);
        let ratio = measured.ratio(|turn| turn.per_second);
        save_figure(self.json.as_deref(), &workload, "mainstay", rate, "op/s", Some(ratio))
    }
}

/// Each interface and size gets new nodes, so that the disk need not hold the writes of the whole table.
fn share_systems(a: &Cell, b: &Cell) -> bool {
    a.interface == b.interface && a.size == b.size
}
