//! The records from which a report proves the achieved RPO and RTO.

pub mod log_proof;
pub mod objectives;
pub mod prediction;
pub mod recorder;
pub mod recovery;
pub mod speed;
