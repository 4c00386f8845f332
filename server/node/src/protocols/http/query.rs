//! Reads the parameters of a request.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use axum::http::Uri;
use mainstay_engine::{CommitTs, Lsn};
use mainstay_status::format::time;
use percent_encoding::percent_decode_str;

use crate::service::{Failure, ReadOptions};

/// A read at this time gets the newest data.
const END_OF_TIME: CommitTs = CommitTs(u64::MAX);

#[derive(Debug)]
pub(crate) struct QueryParameters(Vec<(String, Vec<u8>)>);

impl QueryParameters {
    /// Reads the parameters. An unknown one is an error, because it would otherwise have no effect.
    pub(crate) fn new(uri: &Uri, known: &[&str]) -> Result<Self, Failure> {
        let Self(pairs) = Self::all(uri);
        match pairs.iter().find(|(name, _)| !known.contains(&name.as_str())) {
            None => Ok(Self(pairs)),
            Some((name, _)) if known.is_empty() => Err(Failure::bad(format!("unknown parameter {name:?}"))),
            Some((name, _)) => Err(Failure::bad(format!("unknown parameter {name:?}; expected {}", known.join(", ")))),
        }
    }

    /// Reads the parameters, whatever their names are. A stray `%` stands for itself.
    pub(crate) fn all(uri: &Uri) -> Self {
        let bytes = |text: &str| percent_decode_str(&text.replace('+', " ")).collect::<Vec<_>>();
        let pairs = uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
        let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        Self(pairs.map(|(name, value)| (String::from_utf8_lossy(&bytes(name)).into_owned(), bytes(value))).collect())
    }

    /// Returns a parameter that can contain any bytes.
    pub(crate) fn bytes(&self, name: &str) -> Option<&[u8]> {
        self.0.iter().find(|(n, _)| n == name).map(|(_, value)| &value[..])
    }

    /// Adds or replaces a parameter.
    pub(super) fn set(&mut self, name: &str, value: Vec<u8>) {
        self.0.retain(|(n, _)| n != name);
        self.0.push((name.to_owned(), value));
    }

    /// Returns a parameter that `parse` accepts.
    pub(super) fn get<T>(&self, name: &str, parse: impl Fn(&str) -> Result<T, String>) -> Result<Option<T>, Failure> {
        let text = self.bytes(name).map(String::from_utf8_lossy);
        text.map(|text| parse(&text).map_err(|e| Failure::bad(format!("{name}={text}: {e}")))).transpose()
    }

    /// Whether a parameter is `true` in any case, or is given without a value.
    pub(crate) fn switch(&self, name: &str) -> Result<bool, Failure> {
        let parse = |text: &str| match text.to_ascii_lowercase().as_str() {
            "" | "true" => Ok(true),
            "false" => Ok(false),
            _ => Err("expected true or false".to_owned()),
        };
        Ok(self.get(name, parse)?.unwrap_or(false))
    }

    /// Returns what the parameters `stale`, `max_lag`, `settled`, `lsn` and `transaction` require of a read.
    pub(super) fn read_at(&self) -> Result<ReadOptions, Failure> {
        let max_lag = self.duration("max_lag")?;
        let settled = self.switch("settled")?;
        let stale = self.switch("stale")? || max_lag.is_some();
        if settled && stale {
            return Err(Failure::bad("a settled read takes neither stale nor max_lag"));
        }
        // A transaction reads other keys at the LSN of its first read. In mode `async`, a read waits only for the acknowledged writes
        // of its own keys, unless it names a time.
        let time = self.switch("transaction")?.then_some(END_OF_TIME);
        let lsn = self.number("lsn")?.map(Lsn);
        Ok(ReadOptions { stale, max_lag, settled, lsn, time: time.filter(|_| lsn.is_none()), ..ReadOptions::default() })
    }

    /// Returns a duration such as `5s`.
    pub(crate) fn duration(&self, name: &str) -> Result<Option<Duration>, Failure> {
        self.get(name, time::parse_duration)
    }

    /// Returns a whole number.
    pub(crate) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, Failure> {
        self.get(name, |text| text.parse().map_err(|_| "expected a whole number of at most 64 bits".to_owned()))
    }

    /// Returns a time such as `2h` ago, in microseconds since the Unix epoch.
    pub(crate) fn moment(&self, name: &str) -> Result<Option<u64>, Failure> {
        // In a query, `+` stands for a space, so `+15m` would lose its sign.
        self.get(name, |text| {
            time::parse_since(&text.strip_prefix(' ').map_or(text.to_owned(), |rest| format!("+{rest}")))
        })
    }
}

impl fmt::Display for QueryParameters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, (name, value)) in self.0.iter().enumerate() {
            let value: String = url::form_urlencoded::byte_serialize(value).collect();
            write!(f, "{}{name}={value}", if n == 0 { "" } else { "&" })?;
        }
        Ok(())
    }
}

/// Decodes a percent-encoded text. Returns `None` if a `%` has no two hexadecimal digits: its sender has not encoded the text.
pub(crate) fn decode(text: &str) -> Option<Vec<u8>> {
    let bytes: Vec<_> = percent_decode_str(text).collect();
    // Three characters have become one byte for each `%`, unless one was stray.
    (bytes.len() + 2 * text.matches('%').count() == text.len()).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_percent_encoded() {
        assert_eq!(decode("a%2Fb%00%ff+c/d").unwrap(), b"a/b\x00\xff+c/d");
        for bad in ["%", "%1", "%+1", "%zz"] {
            assert_eq!(decode(bad), None, "{bad}");
        }
    }

    #[test]
    fn unknown_and_malformed_parameters_are_rejected() {
        let uri = |text: &str| text.parse::<Uri>().unwrap();
        let query = QueryParameters::new(&uri("/x?ttl=1m%2030s"), &["ttl"]).unwrap();
        assert_eq!(query.duration("ttl").unwrap(), Some(Duration::from_secs(90)));
        assert_eq!(QueryParameters::new(&uri("/x"), &["ttl"]).unwrap().duration("ttl").unwrap(), None);
        assert!(QueryParameters::new(&uri("/x?tll=1m"), &["ttl"]).unwrap_err().message.contains("expected ttl"));
        assert!(QueryParameters::new(&uri("/x?ttl=1"), &["ttl"]).unwrap().duration("ttl").is_err());
    }
}
