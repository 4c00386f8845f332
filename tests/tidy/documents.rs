//! Checks that the documents describe every configuration key, subcommand and error code.

fn read(path: &str) -> String {
    std::fs::read_to_string(crate::root().join(path)).unwrap()
}

/// Returns all configuration keys, as `section.key`.
fn config_keys(source: &str) -> Vec<String> {
    let table = source.split("\nsettings! {").nth(1).unwrap_or_default().split("\n}").next().unwrap_or_default();
    let paths = table.lines().filter_map(|l| l.trim_start().strip_prefix('"')?.split('"').next());
    paths.map(str::to_owned).collect()
}

/// Returns the subcommands that the variants of enum `name` define, in the spelling of the command line.
fn subcommands(source: &str, name: &str) -> Vec<String> {
    let body =
        source.split(&format!("enum {name} {{")).nth(1).unwrap_or_default().split("\n}").next().unwrap_or_default();
    let names = body.lines().filter_map(|l| l.strip_prefix("    ")?.split(['(', ',', ' ']).next());
    let spelled = |name: &str| crate::words::snake(name).replace('_', "-");
    names.filter(|n| n.starts_with(char::is_uppercase)).map(spelled).collect()
}

#[test]
fn every_configuration_key_is_documented() {
    let keys = config_keys(&read("server/node/src/config/settings.rs"));
    let page = read("docs/reference/configuration.md");
    assert!(keys.len() > 10, "found only {keys:?}");
    let missing: Vec<_> = keys.iter().filter(|k| !page.contains(&format!("`{k}`"))).collect();
    assert!(missing.is_empty(), "docs/reference/configuration.md does not name {missing:?}");
}

#[test]
fn every_subcommand_is_documented() {
    let page = read("docs/reference/cli.md");
    let names = subcommands(&read("server/src/lib.rs"), "Command");
    assert!(names.len() > 10, "found only {names:?}");
    let missing: Vec<_> =
        names.iter().filter(|n| !page.contains(&format!("`{n}")) && !page.contains(&format!(" {n}`"))).collect();
    assert!(missing.is_empty(), "docs/reference/cli.md does not name {missing:?}");
    let names = subcommands(&read("server/src/cluster/mod.rs"), "ClusterCommand");
    assert!(names.contains(&"lost-writes".to_owned()), "found only {names:?}");
    let missing: Vec<_> = names.iter().filter(|n| !page.contains(&format!("`cluster {n}"))).collect();
    assert!(missing.is_empty(), "docs/reference/cli.md does not name {missing:?} of `mainstay cluster`");
}

#[test]
fn every_error_code_is_documented() {
    let source = read("server/node/src/codes.rs");
    let page = read("docs/reference/errors.md");
    let table = source.split("\ncodes! {").nth(1).unwrap_or_default();
    let codes: Vec<_> = table.lines().filter_map(|l| l.split_once(": \"")?.1.split('"').next()).collect();
    assert!(codes.len() > 10, "found only {codes:?}");
    let missing: Vec<_> = codes.iter().filter(|c| !page.contains(&format!("`{c}`"))).collect();
    assert!(missing.is_empty(), "docs/reference/errors.md does not name {missing:?}");
}

/// Returns the source files that a text names with their full path, but that do not exist.
fn missing_files(text: &str) -> Vec<&str> {
    let crates = ["engine/", "tasks/", "replication/", "backup/", "client/", "server/", "proto/", "tests/", "fuzz/"];
    let named = text.split('`').skip(1).step_by(2);
    let files = named.filter(|n| crates.iter().any(|c| n.starts_with(c)) && !n.contains(['{', '*', ' ', '<']));
    files.filter(|n| !crate::root().join(n).exists()).collect()
}

#[test]
fn files_that_documents_name_exist() {
    let mut pages = Vec::new();
    crate::files(&crate::root(), ".md", &mut pages);
    for page in pages {
        let text = std::fs::read_to_string(&page).unwrap();
        let missing = missing_files(&text);
        assert!(missing.is_empty(), "{} names {missing:?}", page.display());
    }
    assert_eq!(missing_files("see `engine/src/none.rs` and `engine/src/lib.rs`"), ["engine/src/none.rs"]);
}
