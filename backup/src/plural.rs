//! Numbers with their nouns, for messages. This is the lowest crate whose messages count things.

use std::fmt::Display;

/// Formats a whole number with a regular noun, which is given in the singular: `1 record`, `0 records`, `2 entries`.
pub fn counted(n: impl Display, noun: &str) -> String {
    let many = match noun.strip_suffix('y').filter(|stem| !stem.ends_with(['a', 'e', 'o', 'u'])) {
        Some(stem) => format!("{stem}ies"),
        None if ["s", "x", "ch", "sh"].iter().any(|end| noun.ends_with(end)) => format!("{noun}es"),
        None => format!("{noun}s"),
    };
    counted_as(n, noun, &many)
}

/// Formats a whole number with words that must agree with it, such as a verb: `1 file is`, `2 files are`.
pub fn counted_as(n: impl Display, one: &str, many: &str) -> String {
    let n = n.to_string();
    format!("{n} {}", if n == "1" { one } else { many })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        assert_eq!([0, 1, 11].map(|n| counted(n, "log object")), ["0 log objects", "1 log object", "11 log objects"]);
        assert_eq!(["entry", "key", "batch"].map(|noun| counted(2, noun)), ["2 entries", "2 keys", "2 batches"]);
        assert_eq!([1, 2].map(|n| counted_as(n, "file is", "files are")), ["1 file is", "2 files are"]);
    }
}
