//! What programs may rely on, as of every release: the command line, the messages, the settings, the metrics and the
//! fields of JSON documents. And what a release has written: see `data` and `upgrade`.
//!
//! `server/tests/releases` contains a list of each. A list may only grow: what was released once must work with every
//! later version. `MAINSTAY_RECORD_RELEASE=1 cargo test -p mainstay --test nodes releases::` adds what is new. Run it
//! before a release, and only then.

mod command_line;
mod data;
mod documents;
mod messages;
mod metadata;
mod settings;
mod upgrade;

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::{Path, PathBuf};

/// The directory with everything that releases left. It is read at run time: a copied target directory would otherwise
/// use the original checkout.
fn stored(name: &str) -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").unwrap();
    Path::new(&package).join("tests/releases").join(name)
}

fn released(name: &str) -> BTreeSet<String> {
    let text = std::fs::read_to_string(stored(name)).unwrap();
    text.lines().filter(|l| !l.starts_with('#')).map(str::to_owned).collect()
}

fn is_recording() -> bool {
    std::env::var_os("MAINSTAY_RECORD_RELEASE").is_some()
}

/// Asserts that everything in the list `name` still exists, or adds to the list what is new.
fn check(name: &str, today: &BTreeSet<String>) {
    let released = released(name);
    if is_recording() {
        let mut text = "# Released. Lines may be added, but never changed or removed.\n".to_owned();
        released.union(today).for_each(|line| writeln!(text, "{line}").unwrap());
        std::fs::write(stored(name), text).unwrap();
        return;
    }
    assert!(released.len() > 10, "{name} has only {released:?}");
    let gone: Vec<_> = released.difference(today).collect();
    assert!(gone.is_empty(), "programs may use this, but it no longer exists: {gone:#?}");
}
