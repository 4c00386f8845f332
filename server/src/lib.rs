//! The Mainstay server as a library. The `mainstay` binary only calls [`cli::main`].
//!
//! `ARCHITECTURE.md` describes the modules, and `tests/tidy` checks that each one uses only those below it.

pub mod access;
pub mod admin;
pub mod archive;
pub mod cli;
pub mod codes;
pub mod config;
pub mod console;
mod directory;
pub mod drill;
pub mod events;
mod format;
pub mod limits;
pub mod links;
pub mod metrics;
pub mod net;
pub mod node;
pub mod peers;
pub mod protocols;
pub mod service;
pub mod status;
