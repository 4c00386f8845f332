//! Commands for users, tokens and certificates.

pub(super) mod cert;
mod quota;
pub(super) mod user;
