//! What belongs to the process of a node.

pub(crate) mod allocator;
pub(crate) mod hook;
pub(crate) mod http;
pub(crate) mod ports;
pub(crate) mod progress;
pub(crate) mod servers;
pub(crate) mod systemd;
