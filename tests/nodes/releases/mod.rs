//! What a release leaves behind: its data, in the modules that end in `data`, and the running nodes and clients that the next
//! release meets, in `messages` and `upgrade`.

mod backup_data;
mod data;
mod linked_data;
mod messages;
mod mixed_data;
mod recovered_data;
mod upgrade;

use std::path::{Path, PathBuf};
use std::process::Output;

use crate::support::{Scratch, mainstay, read_jsonl, succeed, until};

/// The directory with everything that releases left. It is read at run time: a copied target directory would otherwise
/// use the original checkout.
fn stored(name: &str) -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").unwrap();
    Path::new(&package).join("../tests/releases").join(name)
}

/// Adds the addresses of a cluster and a long timeout to a command.
fn at<'a>(endpoints: &'a str, command: &'a str) -> Vec<&'a str> {
    let timeout = (!command.contains("--timeout")).then_some("--timeout=60s");
    command.split_whitespace().chain(["--endpoints", endpoints]).chain(timeout).collect()
}

/// Returns the export of a restore from a repository. `args` name the target.
fn restored(repository: &str, args: &[&str]) -> Output {
    let scratch = Scratch::new();
    let data = scratch.join("restored").display().to_string();
    mainstay(&[&["restore", "--repository", repository, "--data", &data, "--prefix", ""], args].concat())
}

/// Waits until a restore from a copy has the same records as a cluster.
async fn until_copied(endpoints: &str, copy: &str, args: &[&str]) {
    let expected = read_jsonl(&succeed(&at(endpoints, "export")));
    let compare = async || {
        let out = restored(copy, &[&["--to-latest"], args].concat());
        let is_same = out.status.success() && read_jsonl(std::str::from_utf8(&out.stdout).unwrap()) == expected;
        (is_same, String::from_utf8(out.stderr).unwrap())
    };
    until("the copy to have all records", compare, |(is_same, _)| *is_same).await;
}

/// Waits until a key has this value.
async fn until_has(endpoints: &str, key: &str, value: &str) {
    let command = format!("get {key}");
    let get = || async { String::from_utf8(mainstay(&at(endpoints, &command)).stdout).unwrap() };
    until(&format!("{key} to be {value} at {endpoints}"), get, |found| found == value).await;
}

/// Asserts that two linked clusters pull a new write in each direction.
async fn check_link(eu: &str, us: &str, value: &str) {
    for (from, to, key) in [(eu, us, "new/eu"), (us, eu, "new/us")] {
        succeed(&at(from, &format!("put {key} {value}")));
        until_has(to, key, value).await;
    }
}
