//! The records from which a report proves the achieved RPO and RTO.

pub mod objectives;
pub mod recovery;
