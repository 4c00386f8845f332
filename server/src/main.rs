//! The `mainstay` binary: prepares the process, then runs the command line.

use std::process::ExitCode;

fn main() -> ExitCode {
    mainstay_node::limit_retained_memory();
    // All TLS connections use the default provider of the process. Installing it fails only if there is one already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    raise_open_files();
    mainstay_cli::main()
}

/// Raises the soft limit of open files to the hard limit. The usual soft limit of 1024 is too low, because every table
/// and every connection needs an open file. If this fails, the node runs with the limit that it has.
#[cfg(unix)]
fn raise_open_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    let now = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: now.maximum, ..now });
}

#[cfg(not(unix))]
fn raise_open_files() {}
