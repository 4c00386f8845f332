//! Checks the words in identifiers, comments and documents.

/// Words that identifiers must not contain, and what to use instead. Each thing has only one name in the code.
const BANNED_NAMES: [(&str, &str); 15] = [
    ("snapshot", "view (a read position), checkpoint (hard links), base backup (uploaded)"),
    ("high_watermark", "commit LSN"),
    ("hwm", "commit LSN"),
    ("committed_index", "commit LSN"),
    ("safe_point", "history floor"),
    ("gc_point", "history floor"),
    ("bootstrap", "seed, or create the cluster"),
    ("tainted", "quarantined"),
    ("handover", "switchover"),
    ("backup_store", "repository"),
    ("leader", "primary (a leader belongs to Raft)"),
    ("follower", "replica"),
    ("member_kind", "part"),
    ("game_day", "drill"),
    ("slave", "replica"),
];

/// Phrases that comments and documents must not contain, and what to use instead.
const BANNED_PHRASES: [(&str, &str); 9] = [
    ("so many", "a number, or \"this many\""),
    ("for ever", "forever"),
    ("amid", "during"),
    ("anew", "again"),
    ("shall", "must"),
    ("whoever", "the name of the actor"),
    ("its word", "the fact, such as \"its vote\""),
    ("hears of", "\"receives\" or \"finds out\""),
    ("gives way", "\"steps down\" or \"is replaced\""),
];

pub(crate) fn snake(identifier: &str) -> String {
    let mut out = String::new();
    for c in identifier.chars() {
        if c.is_uppercase() && !out.is_empty() && !out.ends_with('_') {
            out.push('_');
        }
        out.extend(c.to_lowercase());
    }
    out
}

/// Splits a line of source into its code without string literals, and its comment.
fn code_and_comment(line: &str) -> (String, &str) {
    let mut code = String::new();
    let mut at = 0;
    for (i, part) in line.split('"').enumerate() {
        if i % 2 == 0 {
            if let Some(comment) = part.find("//") {
                code.push_str(&part[..comment]);
                return (code, &line[at + comment..]);
            }
            code.push_str(part);
        }
        at += part.len() + 1;
    }
    (code, "")
}

fn violations(name: &str, text: &str) -> Vec<String> {
    let mut checked = std::collections::HashSet::new();
    let mut out = Vec::new();
    for (i, line) in text.lines().enumerate() {
        let (code, _) = code_and_comment(line);
        for identifier in code.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|w| !w.is_empty()) {
            if !checked.insert(identifier.to_owned()) {
                continue;
            }
            let said = format!("_{}_", snake(identifier));
            for (word, instead) in BANNED_NAMES {
                // The messages of the etcd API have this word in their names.
                let is_given = word == "leader" && name.contains("etcd");
                // `Db` has the name that users of other engines know.
                let is_given =
                    is_given || word == "snapshot" && (name.contains("/db") || name.starts_with("examples/"));
                if !is_given && said.contains(&format!("_{word}_")) {
                    out.push(format!("{name}:{}: `{identifier}`: use {instead}", i + 1));
                }
            }
        }
    }
    out
}

fn banned_phrases<'a>(name: &str, lines: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut out = Vec::new();
    for (i, line) in lines.enumerate() {
        let words: Vec<String> = line.split(|c: char| !c.is_alphanumeric()).map(str::to_lowercase).collect();
        let text = format!(" {} ", words.join(" "));
        for (phrase, instead) in BANNED_PHRASES {
            if text.contains(&format!(" {phrase} ")) {
                out.push(format!("{name}:{}: \"{phrase}\": use {instead}", i + 1));
            }
        }
    }
    out
}

#[test]
fn comments_and_documents_are_in_plain_english() {
    let mut wrong = Vec::new();
    for (name, text) in crate::sources() {
        wrong.extend(banned_phrases(&name, text.lines().map(|line| code_and_comment(line).1)));
    }
    let mut documents = Vec::new();
    crate::files(&crate::root(), ".md", &mut documents);
    for path in documents {
        let name = path.strip_prefix(crate::root()).unwrap().display().to_string();
        wrong.extend(banned_phrases(&name, std::fs::read_to_string(path).unwrap().lines()));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    let line = "say(\"anew\"); // Starts anew, for ever.";
    assert_eq!(banned_phrases("x.rs", std::iter::once(code_and_comment(line).1)).len(), 2);
}

#[test]
fn one_thing_has_one_name() {
    let wrong: Vec<String> = crate::sources().iter().flat_map(|(name, text)| violations(name, text)).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(violations("x.rs", "let t = TakeSnapshot::new(); // a snapshot\n").len(), 1);
    let quoted = format!("say({q}the leader{q}); // leader\n", q = '"');
    assert_eq!(violations("x.rs", &quoted), Vec::<String>::new());
}

#[test]
fn one_type_is_called_node() {
    let declares = |line: &str| ["struct", "enum"].iter().any(|word| line.contains(&format!("{word} Node {{")));
    let files = crate::sources().into_iter().filter(|(_, text)| text.lines().any(declares));
    assert_eq!(files.map(|(name, _)| name).collect::<Vec<_>>(), ["server/node/src/admin/mod.rs"]);
}
