//! A node of a cluster. [`run`] starts it with a [`config::Config`]; the other public items are for the commands.
//!
//! `ARCHITECTURE.md` describes the modules, and `tests/tidy` checks that each one uses only those below it.

pub mod access;
pub mod admin;
pub mod archive;
pub mod codes;
pub mod config;
pub mod console;
pub mod directory;
pub mod events;
pub mod host;
pub mod limits;
pub mod links;
pub mod metrics;
pub mod net;
mod node;
pub mod peers;
pub mod protocols;
pub mod service;
mod shell;
#[cfg(test)]
mod sim;
mod system;

pub use shell::{PORTS, PortEntry, run};
pub use system::{limit_retained_memory, own_binary};
