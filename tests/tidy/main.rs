//! Checks rules for the source tree, such as the direction of dependencies and the length of files.
//!
//! Each test also checks that its rule finds a violation. Otherwise, a broken rule would go unnoticed.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::disallowed_methods,
    reason = "a test fails by panicking and reads the source tree itself"
)]

mod documents;
mod features;
mod functions;
mod fuzzing;
mod layers;
mod rules;
mod words;

use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    // Read this at run time: a copied target directory would otherwise check the original checkout.
    let package = std::env::var_os("CARGO_MANIFEST_DIR").unwrap();
    Path::new(&package).parent().unwrap().to_owned()
}

fn files(dir: &Path, ending: &str, out: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() {
            if !name.starts_with('.') && !["target", "generated", "node_modules"].contains(&name.as_str()) {
                files(&path, ending, out);
            }
        } else if name.ends_with(ending) {
            out.push(path);
        }
    }
}

fn sources() -> Vec<(String, String)> {
    let mut all = Vec::new();
    files(&root(), ".rs", &mut all);
    all.into_iter()
        .map(|p| {
            let name = p.strip_prefix(root()).unwrap().display().to_string();
            (name, std::fs::read_to_string(p).unwrap())
        })
        .collect()
}

/// Crates that a member must not depend on, by the start of their names.
const FORBIDDEN: [(&str, &[&str]); 8] = [
    ("engine", &["mainstay-", "tokio", "tonic", "object_store", "openraft", "futures"]),
    ("tasks", &["mainstay-replication", "mainstay-backup", "mainstay-proto", "mainstay-client"]),
    ("replication", &["mainstay-backup", "mainstay-proto", "mainstay-client", "tonic", "object_store"]),
    ("backup", &["mainstay-replication", "mainstay-proto", "mainstay-client", "tonic", "openraft"]),
    ("client", &["mainstay-engine", "mainstay-replication", "mainstay-backup", "object_store", "openraft"]),
    ("proto", &["mainstay-", "tokio", "object_store"]),
    ("server/status", &["mainstay_node", "mainstay-drill", "clap"]),
    ("server/drill", &["mainstay_node", "clap"]),
];

fn wrong_dependencies(manifest: &str, forbidden: &[&str]) -> Vec<String> {
    let section = manifest.split("[dependencies]").nth(1).unwrap_or_default();
    let section = section.split("\n[").next().unwrap_or_default();
    section.lines().filter(|l| forbidden.iter().any(|f| l.starts_with(f))).map(str::to_owned).collect()
}

#[test]
fn dependencies_point_one_way() {
    for (member, forbidden) in FORBIDDEN {
        let manifest = std::fs::read_to_string(root().join(member).join("Cargo.toml")).unwrap();
        let wrong = wrong_dependencies(&manifest, forbidden);
        assert!(wrong.is_empty(), "{member} must not depend on {wrong:?}");
    }
    assert_eq!(wrong_dependencies("[dependencies]\ntokio.workspace = true\n[x]\n", &["tokio"]).len(), 1);
}

fn lock_violations(lock: &str) -> Vec<String> {
    let mut out = Vec::new();
    for banned in ["openssl", "openssl-sys", "aws-lc-sys", "aws-lc-rs", "native-tls", "cmake", "bindgen"] {
        if lock.contains(&format!("name = \"{banned}\"\n")) {
            out.push(format!("{banned} is a dependency"));
        }
    }
    for single in ["tonic", "prost", "rustls"] {
        let n = lock.matches(&format!("name = \"{single}\"\n")).count();
        if n != 1 {
            out.push(format!("there are {n} versions of {single}, not one"));
        }
    }
    if lock.contains("source = \"git+") {
        out.push("there is a git dependency".into());
    }
    out
}

#[test]
fn dependencies_have_one_crypto_provider_and_need_no_build_tools() {
    let lock = std::fs::read_to_string(root().join("Cargo.lock")).unwrap();
    assert_eq!(lock_violations(&lock), Vec::<String>::new());
    assert_eq!(lock_violations("name = \"cmake\"\nsource = \"git+x\"").len(), 5);
}

/// The only files that may contain unsafe code. Benchmarks of other engines may contain it, too.
const MAY_BE_UNSAFE: [&str; 4] = [
    "client/src/fork.rs",
    "engine/src/fs/window.rs",
    "server/node/src/system/allocator.rs",
    "engine/tests/allocations.rs",
];

fn source_violations(name: &str, text: &str) -> Vec<String> {
    let mut out = Vec::new();
    if !text.starts_with("//!") {
        out.push(format!("{name}: no module header"));
    }
    let lines = text.lines().count();
    if lines > 1000 {
        out.push(format!("{name}: {lines} lines"));
    }
    let leftovers = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("db", "g!("), concat!("to", "do!(")];
    let raw = concat!("uns", "afe {");
    let machine = [concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("/ho", "me/")];
    for (i, line) in text.lines().enumerate() {
        let at = i + 1;
        // The formatter cannot break long string literals.
        if line.chars().count() > 200 {
            out.push(format!("{name}:{at}: line of {} characters", line.chars().count()));
        }
        let is_allowed = MAY_BE_UNSAFE.contains(&name) || name.starts_with("benches/engine/");
        if line.contains(raw) && !is_allowed {
            out.push(format!("{name}:{at}: unsafe code is only allowed in {MAY_BE_UNSAFE:?}"));
        }
        if leftovers.iter().chain(&machine).any(|l| line.contains(l)) {
            out.push(format!("{name}:{at}: {}", line.trim()));
        }
    }
    out
}

#[test]
fn sources_have_headers_and_no_leftovers() {
    let wrong: Vec<String> = sources().iter().flat_map(|(name, text)| source_violations(name, text)).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(source_violations("x.rs", concat!("fn f() {} // TO", "DO\n")).len(), 2);
    assert_eq!(source_violations("x.rs", concat!("//! X\nuns", "afe { f() }\n")).len(), 1);
}

/// Whether the code of the product depends on the operating system outside of a module `system`.
fn is_system_specific(name: &str, text: &str) -> bool {
    let is_product = name.contains("/src/") && !name.starts_with("benches/") && !name.contains("/tests");
    let mut code = text.lines().filter(|line| !line.contains("ignore = "));
    let is_in_system = name.contains("/src/system.rs") || name.contains("/src/system/");
    is_product && !is_in_system && code.any(|line| line.contains("target_os") || line.contains("\"/proc"))
}

#[test]
fn one_module_of_each_crate_depends_on_the_system() {
    let wrong: Vec<_> =
        sources().into_iter().filter(|(name, text)| is_system_specific(name, text)).map(|s| s.0).collect();
    assert!(wrong.is_empty(), "move what depends on the operating system from {wrong:?} to the module `system`");
    assert!(is_system_specific("engine/src/x.rs", "read(\"/proc/stat\")"));
}

#[test]
fn invariants_are_named_in_the_code() {
    let all: String = sources().into_iter().map(|(_, text)| text).collect();
    for i in 1..=13 {
        assert!(
            all.contains(&format!("[I{i}]")) || all.contains(&format!("\\[I{i}\\]")),
            "no code refers to invariant I{i}"
        );
    }
}

fn anchors(text: &str) -> Vec<String> {
    let prose = text.split("```").step_by(2).flat_map(str::lines);
    let titles = prose.filter_map(|line| line.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' '));
    let is_kept = |c: &char| c.is_alphanumeric() || matches!(c, '-' | '_');
    titles.map(|title| title.to_lowercase().replace(' ', "-").chars().filter(is_kept).collect()).collect()
}

fn broken_links(dir: &Path, text: &str) -> Vec<String> {
    let resolves = |target: &str| match target.split_once('#') {
        None => dir.join(target).exists(),
        Some(("", anchor)) => anchors(text).iter().any(|a| a == anchor),
        Some((file, anchor)) => {
            std::fs::read_to_string(dir.join(file)).is_ok_and(|page| anchors(&page).iter().any(|a| a == anchor))
        }
    };
    let targets = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    targets.filter(|t| !t.contains("://") && !resolves(t)).map(str::to_owned).collect()
}

#[test]
fn links_in_documents_resolve() {
    let mut documents = Vec::new();
    files(&root(), ".md", &mut documents);
    assert!(!documents.is_empty());
    for path in documents {
        let wrong = broken_links(path.parent().unwrap(), &std::fs::read_to_string(&path).unwrap());
        assert!(wrong.is_empty(), "{}: {wrong:?}", path.display());
    }
    let page = "# `A` b?\n[x](no/such.md) [x](#a-b) [x](#c) [x](README.md#mainstay) [x](README.md#d)";
    assert_eq!(broken_links(&root(), page), ["no/such.md", "#c", "README.md#d"]);
}
