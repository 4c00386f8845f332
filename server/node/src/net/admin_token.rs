//! The token of `access.admin_token_file`. It is not part of the data, so it also works on a new, a restored or an empty node.

use std::path::Path;

use anyhow::{Context, ensure};
use hyper::header::HeaderValue;

/// Minimum length. The token is checked with a fast hash, so nobody must be able to guess it.
const CHARS_MIN: usize = 32;

/// A token that allows everything. Without TLS, nodes send it to each other's ports for clients.
#[derive(Clone, Debug)]
pub struct AdminToken(HeaderValue);

impl AdminToken {
    /// Reads the token.
    ///
    /// # Errors
    /// The file cannot be read, or contains no such token.
    pub fn read(file: &Path) -> anyhow::Result<Self> {
        let text = super::read(file).context("access.admin_token_file")?;
        let token = text.trim_ascii();
        ensure!(
            (CHARS_MIN..=1024).contains(&token.len()) && token.iter().all(u8::is_ascii_graphic),
            "access.admin_token_file: {} must contain one random word of {CHARS_MIN} to 1024 characters; create it with \
             `head -c 32 /dev/urandom | base64`",
            file.display()
        );
        let mut header = HeaderValue::from_bytes(&[b"Bearer ", token].concat())?;
        header.set_sensitive(true);
        Ok(Self(header))
    }

    /// The token itself.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0.as_bytes()[b"Bearer ".len()..]
    }

    /// The value of the header `authorization`.
    pub(super) fn header(&self) -> HeaderValue {
        self.0.clone()
    }
}
