//! Reads the commands that Mainstay prints for its operator. They stand in backticks, and a shell must take them as they are.

use anyhow::ensure;

use crate::judge::broken;
use crate::shell::Shell;

/// Returns the commands in a text, without the name of the program.
pub(crate) fn commands(text: &str) -> impl Iterator<Item = &str> {
    text.split("`mainstay ").skip(1).filter_map(|rest| Some(rest.split_once('`')?.0))
}

/// Whether the operator has to fill in a word such as `ADDRESS`.
pub(crate) fn has_placeholder(command: &str) -> bool {
    let is_placeholder =
        |word: &str| word == "…" || word.chars().all(|c| c.is_ascii_uppercase() || matches!(c, '_' | ':'));
    command.split_whitespace().any(is_placeholder)
}

/// Splits a command into words as a shell does. Fails if a shell would do more than that.
pub(crate) fn words(command: &str) -> anyhow::Result<Vec<String>> {
    let refuse = |why: String| broken("advice", format!("a shell cannot take `mainstay {command}`: {why}"));
    let mut all = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut chars = command.chars();
    while let Some(c) = chars.next() {
        match (quote, c) {
            (Some(open), _) if c == open => quote = None,
            (None, '\'' | '"') => (quote, word) = (Some(c), word.or(Some(String::new()))),
            (None, ' ') => all.extend(word.take()),
            (None, '\\') => word.get_or_insert_default().extend(chars.next()),
            (None, '&' | ';' | '|' | '<' | '>' | '(' | ')' | '*' | '?' | '\n') | (None | Some('"'), '$') => {
                return Err(refuse(format!("{c:?} needs quotes")));
            }
            _ => word.get_or_insert_default().push(c),
        }
    }
    ensure!(quote.is_none(), refuse("a quote does not end".to_owned()));
    all.extend(word);
    Ok(all)
}

/// The command with which `restore` says to start its node.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct StartCommand {
    pub(crate) data: String,
    /// The words after the directory, except for `--take-over`: only the operator knows whether the old cluster is gone.
    pub(crate) flags: Vec<String>,
}

impl StartCommand {
    pub(crate) fn find(text: &str) -> anyhow::Result<Self> {
        let command = commands(text).find(|command| command.starts_with("server "));
        match &command.map(words).transpose()?.unwrap_or_default()[..] {
            [_, first, data, flags @ ..] if first == "--data" => {
                Ok(Self { data: data.clone(), flags: flags.iter().filter(|f| *f != "--take-over").cloned().collect() })
            }
            _ => Err(broken("advice", format!("`restore` prints no command that begins with --data: {text}"))),
        }
    }
}

impl Shell {
    /// Checks that the binary has a printed command, with its flags or its runbook. Changes nothing.
    pub(crate) async fn check_printed(&self, command: &str) -> anyhow::Result<()> {
        let is_runbook = command.starts_with("runbook ") && !has_placeholder(command);
        let mut words = words(command)?;
        words.retain(|word| word != "…");
        words.extend((!is_runbook).then(|| "--help".to_owned()));
        let output = self.run_words(&words, "/dev/null").await?;
        let is_invalid = output.err.contains("invalid value") && !has_placeholder(command);
        let is_wrong = if is_runbook { output.code != 0 } else { output.is_unknown() || is_invalid };
        ensure!(!is_wrong, broken("advice", format!("`mainstay {command}` is advised, but fails: {}", output.err)));
        Ok(())
    }

    /// Runs a printed command, and says yes if it asks.
    pub(crate) async fn run_printed(&self, command: &str) -> anyhow::Result<crate::shell::CommandOutput> {
        let mut words = words(command)?;
        let output = self.run_words(&words, "/dev/null").await?;
        if output.code == 0 || !output.err.contains("--yes") {
            return Ok(output);
        }
        words.push("--yes".to_owned());
        self.run_words(&words, "/dev/null").await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_start_command_is_split_as_by_a_shell() {
        let text = "see `mainstay status`; run it with `mainstay server --data '/my data' --take-over --repository \
                    's3://b?x=1&y=2' --set \"a=*/5 *\" 'it'\\''s'`, or with `mainstay server --data d`";
        let flags = ["--repository", "s3://b?x=1&y=2", "--set", "a=*/5 *", "it's"].map(str::to_owned).to_vec();
        assert_eq!(StartCommand::find(text).unwrap(), StartCommand { data: "/my data".to_owned(), flags });
    }

    #[test]
    fn a_start_command_that_cannot_be_pasted_is_a_finding() {
        for flags in ["--data d --repository s3://b?x=1&y=2", "--data d --set 'a", "--data d\n--moved", "--node-id 1"] {
            let error = StartCommand::find(&format!("`mainstay server {flags}`")).unwrap_err();
            assert!(error.to_string().starts_with("advice: "), "{flags}");
        }
    }

    #[test]
    fn a_word_in_capitals_is_a_placeholder() {
        let all = ["cluster mode MODE", "repair --node HOST:PORT", "repair --node 127.0.0.1:7400", "cluster remove 3"];
        assert_eq!(all.map(has_placeholder), [true, true, false, false]);
    }
}
