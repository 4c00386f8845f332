//! Links between clusters that all accept writes.

pub mod merge;
