//! Connects a running store to its repository.

pub mod known_repository;
pub mod of_store;
