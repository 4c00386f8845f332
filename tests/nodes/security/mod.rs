//! TLS, users, quotas, and the limits that protect a node from its clients.

mod access;
mod certificates;
mod crowds;
mod exposure;
mod outside_texts;
pub(crate) mod plain_users;
mod ports;
mod quotas;
mod tls;
