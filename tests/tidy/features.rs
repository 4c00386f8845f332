//! Checks that the tests can reuse what `cargo build` has compiled, and that an installed binary has no features for tests.

use std::collections::BTreeSet;
use std::process::Command;

/// Returns a line for each package of a build, with its features.
fn packages(args: &[&str]) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--locked", "--color=never", "--prefix=none", "--format={p} [{f}]"]).args(args);
    let out = cargo.current_dir(crate::root()).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8(out.stdout).unwrap().lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn the_tests_change_no_feature_of_the_build() {
    let built = packages(&["--edges=no-dev"]);
    let tested = packages(&["--workspace"]);
    let changed: Vec<_> = built.difference(&tested).collect();
    assert!(changed.is_empty(), "the tests add features to these; add them to tests/features/Cargo.toml: {changed:#?}");
}

#[test]
fn an_installed_binary_has_no_features_for_tests() {
    let is_for_tests = |line: &&String| line.split(['[', ',', ']']).any(|word| ["sim", "test-util"].contains(&word));
    assert_eq!(packages(&["--edges=no-dev", "--package=mainstay"]).iter().find(is_for_tests), None);
    assert!(packages(&["--workspace"]).iter().filter(is_for_tests).count() >= 2);
}
