//! The Mainstay server as a library. The `mainstay` binary only calls [`cli::main`].
//!
//! Each module uses only those after it:
//!
//! - `cli`: the commands. `node`: starts a node and connects its parts.
//! - `console`: the page, health checks and metrics. `protocols`: convert requests into calls of `service`.
//! - `peers`: the connections between nodes. `access`: who may do what.
//! - `service`: the operations, independently of any protocol.
//! - `config`, `net` (sockets, TLS, limits), `metrics`.
//! - `overview` (what the state of a cluster means), `events`, `codes`, `format`.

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
pub mod links;
pub mod metrics;
pub mod net;
pub mod node;
pub mod overview;
pub mod peers;
pub mod protocols;
pub mod service;
