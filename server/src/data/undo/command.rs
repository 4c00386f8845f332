//! The commands that an undo advises.

use mainstay_status::format::text::shell_word;

use crate::data::keys::KeySelection;
use crate::notation::Notation;

/// Returns the command that reverts a series of deletes, in backticks.
pub(in crate::data) fn series_command(
    first: u64,
    last: u64,
    keys: Option<KeySelection<'_>>,
    notation: Notation,
) -> String {
    match keys.filter(|_| notation.is_text()) {
        Some(KeySelection::Prefix(prefix)) if !prefix.is_empty() => {
            format!("`mainstay undo --write {first}..{last} --prefix={}`", shell_word(prefix))
        }
        _ => format!("`mainstay undo --write {first}..{last}`"),
    }
}

/// Returns the user's command with LSNs for its moments, and without `--dry-run`. A relative time would mean another moment in a second
/// run. Without `--until`, that run would also revert the writes since the first one.
pub(super) fn with_lsns(arguments: impl Iterator<Item = String>, to_lsn: u64, until_lsn: u64) -> String {
    let mut words = vec!["mainstay".to_owned()];
    let mut arguments = arguments.skip(1);
    while let Some(argument) = arguments.next() {
        let (flag, has_value) = argument.split_once('=').map_or((&argument[..], false), |(flag, _)| (flag, true));
        match flag {
            "--to" | "--until" => {
                words.extend((flag == "--to").then(|| format!("--to {to_lsn} --until {until_lsn}")));
                if !has_value {
                    arguments.next();
                }
            }
            "--dry-run" => {}
            "--" => words.extend(std::iter::once(argument).chain(arguments.by_ref()).map(|word| quoted(&word))),
            _ => words.push(quoted(&argument)),
        }
    }
    format!("`{}`", words.join(" "))
}

/// Quotes an argument for a shell, also an empty one.
pub(in crate::data) fn quoted(word: &str) -> String {
    if word.is_empty() { "''".to_owned() } else { shell_word(word) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_printed_command_differs_only_in_its_moments() {
        for (typed, printed) in [
            ("m|undo|--prefix|a b/|--to|-1h|--yes", "undo --prefix 'a b/' --to 3 --until 9 --yes"),
            ("m|undo|--until=10:14 UTC|--to=10:02 UTC|k|--dry-run", "undo --to 3 --until 9 k"),
            ("m|--endpoints|a:1|undo|--to|3|--|--to", "--endpoints a:1 undo --to 3 --until 9 -- --to"),
            ("m|undo||--to|3", "undo '' --to 3 --until 9"),
        ] {
            assert_eq!(with_lsns(typed.split('|').map(str::to_owned), 3, 9), format!("`mainstay {printed}`"));
        }
    }
}
