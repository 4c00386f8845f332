//! Checks that the code and `replication/RULES.md` agree on the numbered rules of the replication protocol.

const PAGE: &str = "replication/RULES.md";

/// A row of the tables of rules.
struct Rule<'a> {
    number: &'a str,
    /// The files that enforce it, relative to `replication/src`.
    files: Vec<&'a str>,
}

fn is_number(word: &str) -> bool {
    word.strip_prefix('R').is_some_and(|digits| !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit()))
}

fn citations(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| is_number(word))
}

/// Returns the rules that a page defines. A definition says what the rule is, why it exists, and where it is enforced.
fn definitions(page: &str) -> Vec<Rule<'_>> {
    let rows = page.lines().map(|line| line.split('|').map(str::trim).collect::<Vec<_>>());
    rows.filter_map(|cells| match cells[..] {
        ["", number, what, why, files, ""] if is_number(number) && !what.is_empty() && !why.is_empty() => {
            Some(Rule { number, files: files.split('`').skip(1).step_by(2).collect() })
        }
        _ => None,
    })
    .collect()
}

fn bad_citations(name: &str, text: &str, rules: &[Rule<'_>]) -> Vec<String> {
    let mut out = Vec::new();
    for (i, line) in text.lines().enumerate() {
        for number in citations(line) {
            let count = rules.iter().filter(|rule| rule.number == number).count();
            if count != 1 {
                out.push(format!("{name}:{}: {PAGE} has {count} definitions of {number}, not one", i + 1));
            }
        }
    }
    out
}

/// `read` returns the text of a file, or nothing if it does not exist.
fn bad_files(rule: &Rule<'_>, read: impl Fn(&str) -> String) -> Vec<String> {
    let number = rule.number;
    if rule.files.is_empty() {
        return vec![format!("{PAGE} does not say where {number} is enforced")];
    }
    let wrong = rule.files.iter().filter(|file| !citations(&read(file)).any(|cited| cited == number));
    wrong.map(|file| format!("{PAGE} says that {file} enforces {number}, but no such file cites it")).collect()
}

fn page() -> String {
    std::fs::read_to_string(crate::root().join(PAGE)).unwrap()
}

#[test]
fn every_cited_rule_is_defined_once() {
    let page = page();
    let rules = definitions(&page);
    // The examples in this file cite rules that do not exist.
    let mut texts: Vec<_> = crate::sources().into_iter().filter(|(name, _)| name != "tests/tidy/rules.rs").collect();
    texts.push((PAGE.to_owned(), page.clone()));
    let wrong: Vec<String> = texts.iter().flat_map(|(name, text)| bad_citations(name, text, &rules)).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    let rules = definitions("| R1 | a | b | `x.rs` |\n| R2 | a | | `x.rs` |\n| R3 | a | b | |\n| R3 | c | d | |\n");
    assert_eq!(bad_citations("x.rs", "// CR99 and R99_MAX are no rules (R1).", &rules), Vec::<String>::new());
    for (number, why) in [("R11", "is missing"), ("R2", "has no reason"), ("R3", "is defined twice")] {
        assert_eq!(bad_citations("x.rs", &format!("// See (R1, {number})."), &rules).len(), 1, "{number} {why}");
    }
}

#[test]
fn every_rule_is_cited_where_it_is_enforced() {
    let page = page();
    let rules = definitions(&page);
    assert!(rules.len() > 10, "found only {} rules", rules.len());
    let dir = crate::root().join("replication/src");
    let read = |file: &str| std::fs::read_to_string(dir.join(file)).unwrap_or_default();
    let wrong: Vec<String> = rules.iter().flat_map(|rule| bad_files(rule, read)).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    let read = |file: &str| if file == "a.rs" { "// R1" } else { "// R11" }.to_owned();
    assert_eq!(bad_files(&Rule { number: "R1", files: vec!["a.rs", "b.rs"] }, read).len(), 1);
    assert_eq!(bad_files(&Rule { number: "R1", files: Vec::new() }, read).len(), 1);
}
