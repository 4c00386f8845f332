//! The protocols that clients can use. Each one only converts requests into calls of [`crate::service`], and results into
//! responses. Decisions belong in `service`.

mod body;
pub mod cluster_header;
pub(crate) mod counted;
#[cfg(any(test, feature = "sim"))]
pub mod decoders;
pub mod etcd;
pub(crate) mod forward;
pub mod guard;
pub mod http;
pub mod links;
pub mod metered;
pub mod native;
mod streaming;
