//! What applications see through the client library, gRPC and HTTP.

mod cache;
mod contract;
mod counters;
mod counting;
mod expiry;
mod faults;
mod forms;
mod forwarding;
mod frames;
mod http_keys;
mod http_leases;
mod http_openapi;
mod http_transactions;
mod http_watches;
mod leases;
pub(crate) mod locks;
mod one_name;
mod outcome;
mod pipeline;
mod relay;
mod rewrites;
mod serializable;
mod stale_reads;
mod transactions;
mod watches;
