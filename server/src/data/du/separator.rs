//! Finds a better separator when the rows of `du` miss most of the total.
//!
//! The listed names only suggest candidates. A separator is advised only after the node has shown that its rows explain more.

use std::cmp::Reverse;

use mainstay_client::{UsageRequest, UsageResponse};

use crate::data::undo::quoted;
use crate::notation::Notation;

/// Maximum number of separators that are tried. Each one costs the node as much as the first request.
const TRIES_MAX: usize = 4;
/// The most common separators. They are candidates even if no listed name has them, because the largest keys may be unusual.
const USUAL: [u8; 2] = *b":/";
/// Rows that have this percentage of the total are good enough.
const ENOUGH_PERCENT: u64 = 50;
/// A better separator must explain at least this much more, in percent of the total.
const GAIN_PERCENT: u64 = 10;

/// A separator whose rows explain more of the total.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BetterSeparator {
    separator: u8,
    /// The share of its rows, and of those that the user has got.
    percent: u64,
    listed_percent: u64,
}

/// Tries other separators with `ask` if `usage`, the response to `request`, misses most of its total. Stops at a failed request.
pub(super) async fn find_better(
    request: &UsageRequest,
    usage: &UsageResponse,
    notation: Notation,
    ask: impl AsyncFn(UsageRequest) -> Option<UsageResponse>,
) -> Option<BetterSeparator> {
    let listed_percent = percent_in_rows(usage)?;
    // Without a separator, the user has asked for single keys.
    if listed_percent >= ENOUGH_PERCENT || request.separator.is_empty() {
        return None;
    }
    let mut best: Option<BetterSeparator> = None;
    for separator in candidates(request, usage, notation) {
        let tried = ask(UsageRequest { separator: vec![separator].into(), ..request.clone() }).await;
        let Some(percent) = tried.as_ref().and_then(percent_in_rows) else { break };
        if percent >= listed_percent + GAIN_PERCENT && best.is_none_or(|best| percent > best.percent) {
            best = Some(BetterSeparator { separator, percent, listed_percent });
            if percent >= ENOUGH_PERCENT {
                break;
            }
        }
    }
    best
}

/// Returns the share of the rows in the stored bytes, or `None` if nothing is stored.
fn percent_in_rows(usage: &UsageResponse) -> Option<u64> {
    let in_rows: u64 = usage.children.iter().map(|child| child.stored_bytes).sum();
    in_rows.saturating_mul(100).checked_div(usage.total.as_ref()?.stored_bytes)
}

/// Returns the separators to try: first those that are in the most names, and among them the usual and the early ones.
fn candidates(request: &UsageRequest, usage: &UsageResponse, notation: Notation) -> Vec<u8> {
    let names = || usage.children.iter().filter_map(|child| child.name.get(request.prefix.len()..));
    let offsets = |byte: u8| names().filter_map(move |name| name.iter().position(|b| *b == byte));
    let is_new = |byte: &u8| request.separator[..] != [*byte];
    // A control character can be pasted only as hexadecimal or base64.
    let can_paste = |byte: &u8| !byte.is_ascii_control() || !notation.is_text();
    let mut found: Vec<u8> = (0..0x80_u8)
        .filter(|byte| !byte.is_ascii_alphanumeric() && is_new(byte) && can_paste(byte))
        .filter(|byte| USUAL.contains(byte) || offsets(*byte).next().is_some())
        .collect();
    found.sort_by_cached_key(|byte| (Reverse(offsets(*byte).count()), !USUAL.contains(byte), offsets(*byte).min()));
    while found.len() > TRIES_MAX
        && let Some(last_unusual) = found.iter().rposition(|byte| !USUAL.contains(byte))
    {
        found.remove(last_unusual);
    }
    found
}

impl BetterSeparator {
    /// Returns the advice, which ends with the user's command and this separator. `arguments` starts with the program.
    pub(super) fn advice(self, arguments: impl Iterator<Item = String>, notation: Notation) -> String {
        let Self { separator, percent, listed_percent } = self;
        let separator = notation.encode(&[separator]).unwrap_or_else(|| char::from(separator).to_string());
        let mut words = vec!["mainstay".to_owned()];
        let mut arguments = arguments.skip(1).peekable();
        while let Some(argument) = arguments.next_if(|argument| argument != "--") {
            if argument == "--separator" {
                arguments.next();
            } else if !argument.starts_with("--separator=") {
                words.push(argument);
            }
        }
        words.extend(["--separator".to_owned(), separator]);
        words.extend(arguments);
        let command = words.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(" ");
        let listed = if listed_percent == 0 { "less than 1".to_owned() } else { listed_percent.to_string() };
        format!(
            "\nThe rows explain {listed} % of the total. With another separator, they explain {percent} %:\n  {command}"
        )
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeMap;

    use mainstay_client::ChildUsage;
    use mainstay_engine::tree::child_name;

    use super::*;

    /// Answers like a node whose keys all have the same size.
    fn usage(keys: &[String], request: &UsageRequest) -> UsageResponse {
        let mut sizes = BTreeMap::<&[u8], u64>::new();
        for key in keys.iter().map(String::as_bytes) {
            *sizes.entry(child_name(key, request.prefix.len(), &request.separator).unwrap_or(key)).or_default() += 1;
        }
        let child = |(name, stored_bytes): (&[u8], u64)| ChildUsage {
            name: name.to_vec().into(),
            stored_bytes,
            ..ChildUsage::default()
        };
        let mut children: Vec<_> = sizes.into_iter().map(child).collect();
        children.sort_by_key(|child| Reverse(child.stored_bytes));
        children.truncate(10);
        UsageResponse { children, total: Some(child((&[][..], keys.len() as u64))), ..UsageResponse::default() }
    }

    /// Returns the advised separator, and those that were tried.
    async fn search(prefix: &'static str, separator: &'static str, key: fn(u32) -> String) -> (Option<char>, String) {
        let keys: Vec<_> = (0..1000).map(key).collect();
        let request = UsageRequest { prefix: prefix.into(), separator: separator.into(), ..UsageRequest::default() };
        let tried = RefCell::new(String::new());
        let ask = async |request: UsageRequest| {
            tried.borrow_mut().push(request.separator[0].into());
            Some(usage(&keys, &request))
        };
        let found = find_better(&request, &usage(&keys, &request), Notation::default(), ask).await;
        (found.map(|found| found.separator.into()), tried.into_inner())
    }

    #[tokio::test]
    async fn only_a_separator_that_explains_more_is_advised_after_few_requests() {
        let check = async |prefix, separator, key: fn(u32) -> String, advised, tried: &str| {
            assert_eq!(search(prefix, separator, key).await, (advised, tried.to_owned()), "{}", key(0));
        };
        check("", "/", |n| format!("web_session:{n}-a"), Some(':'), ":").await;
        check("", "/", |n| format!("user|{n}:name"), Some('|'), ":|").await;
        check("a:", ":", |n| format!("a:b.{n}"), Some('.'), ".").await;
        // The listed keys are unlike the others.
        check("", "/", |n| if n < 10 { format!("a{n}-_.=+") } else { format!("b:{n}") }, Some(':'), "-_.:").await;
        // No separator explains most, so the best one is advised.
        check("", "/", |n| format!("{}.{}-{n}", n % 25, n % 2), Some('.'), ".-:").await;
        check("", "/", |n| format!("{n}-_.=+:"), None, ":-_.").await;
        check("", "/", |n| format!("a\t{n}"), None, ":").await;
        check("", "/", |n| format!("user/{n}:name"), None, "").await;
        check("", "", |n| format!("user:{n}"), None, "").await;
    }

    #[test]
    fn the_advised_command_differs_only_in_its_separator() {
        for (typed, separator, printed) in [
            ("m,du", b':', "du --separator :"),
            (
                "m,--endpoints,a:1,du,a b,--separator,.,--limit,3",
                b'|',
                "--endpoints a:1 du 'a b' --limit 3 --separator '|'",
            ),
            ("m,du,--separator=.,--,--separator", b'\'', r"du --separator ''\''' -- --separator"),
            ("m,du,", b' ', "du '' --separator ' '"),
        ] {
            let better = BetterSeparator { separator, percent: 90, listed_percent: 0 };
            let advice = better.advice(typed.split(',').map(str::to_owned), Notation::default());
            assert!(advice.ends_with(&format!("90 %:\n  mainstay {printed}")), "{advice}");
        }
    }
}
