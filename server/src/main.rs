//! The `mainstay` binary: prepares the process, then runs the command line.

use std::process::ExitCode;

fn main() -> ExitCode {
    mainstay_node::limit_retained_memory();
    // All TLS connections use the default provider of the process. Installing it fails only if there is one already.
    let _ = mainstay_node::net::crypto_provider().install_default();
    mainstay_cli::main()
}
