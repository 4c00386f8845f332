//! Replays the stories of fixed bugs.

use std::process::Command;

#[test]
#[ignore = "needs root or user namespaces on Linux"]
#[expect(clippy::disallowed_methods, reason = "reads the source tree")]
fn no_story_breaks_a_promise() {
    let stories = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/stories")).unwrap();
    let stories: Vec<_> = stories.map(|entry| entry.unwrap().path()).collect();
    assert!(!stories.is_empty());
    let mut soak = Command::new(env!("CARGO_BIN_EXE_mainstay-soak"));
    let out = soak.args(["--jobs", "3", "--findings", env!("CARGO_TARGET_TMPDIR")]).args(stories).output().unwrap();
    assert!(out.status.success(), "{}{}", String::from_utf8_lossy(&out.stdout), String::from_utf8_lossy(&out.stderr));
}
