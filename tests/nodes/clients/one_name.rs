//! One host name stands for several nodes.

use std::net::TcpListener;
use std::process::Command;

use crate::support::{BINARY, Cluster, Scratch};

#[test]
#[ignore = "needs root on Linux"]
fn commands_pass_over_a_frozen_node_at_the_first_address() {
    for has_tls in [false, true] {
        let scratch = Scratch::new();
        let mut cluster =
            if has_tls { Cluster::with_tls(&scratch, 1) } else { Cluster::new(&scratch, 1, "quorum", &[]) };
        // The system accepts connections for a process that is frozen.
        let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = frozen.local_addr().unwrap().port();
        cluster.node(1).client = format!("127.0.0.2:{port}");
        cluster.start();
        std::fs::write(scratch.join("hosts"), "127.0.0.1 store.test\n127.0.0.2 store.test\n").unwrap();
        let mut command = Command::new("unshare");
        command.current_dir(scratch.path()).args([
            "-m",
            "sh",
            "-c",
            r#"mount --bind hosts /etc/hosts && exec "$0" "$@""#,
            BINARY,
        ]);
        command.args(["put", "a", "1", "--timeout", "30s", "--endpoints", &format!("store.test:{port}")]);
        let out = command
            .env("RESOLV_MULTI", "on")
            .envs(has_tls.then_some(("MAINSTAY_TLS_CERT", "certs/admin.crt")))
            .output()
            .unwrap();
        assert!(out.status.success(), "{out:?}");
    }
}
