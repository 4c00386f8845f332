//! Pastes the commands of the README and of the page "Get started" into a shell, without a pause.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use mainstay_drill::process::NodeProcess;

use crate::support::{BINARY, PATIENCE, Scratch, free_port};

fn read(page: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page)).unwrap()
}

fn example(name: &str) -> String {
    format!("'{}'\n", crate::support::example(name).display())
}

/// Returns the commands in the code blocks of a page. One that the page shows with an error must fail.
fn commands(page: &str) -> String {
    let installs = |command: &str| command.starts_with("cargo ") || command.starts_with("pip ");
    let mut script = String::new();
    for block in page.split("```").skip(1).step_by(2) {
        let mut lines = block.lines().peekable();
        let prompt = match lines.next() {
            Some("console") => "$ ",
            Some("rust") => {
                assert!(read("examples/hello.rs").ends_with(&block["rust\n".len()..]), "{block}");
                continue;
            }
            _ => "",
        };
        while let Some(line) = lines.next() {
            if line.ends_with("--example hello") {
                script += &example("hello");
            } else if let Some(command) = line.strip_prefix(prompt).filter(|c| !installs(c)) {
                script += command;
                script += match lines.peek() {
                    Some(next) if next.starts_with("error: ") => " && exit 1\n",
                    // A slow machine may cause a warning.
                    _ if command == "mainstay status" => " || [ $? = 3 ]\n",
                    _ => "\n",
                };
            }
        }
    }
    script
}

/// Runs the commands with free ports, and returns what they print.
fn paste(page: &str) -> String {
    let mut script = format!(
        "trap 'kill -9 $(jobs -p) 2>/dev/null || true' EXIT
        export MAINSTAY__LISTEN__CLIENT=127.0.0.1:7400 MAINSTAY__LISTEN__PEER=127.0.0.1:7401
        export MAINSTAY__LISTEN__HTTP=127.0.0.1:0 MAINSTAY_ENDPOINTS=127.0.0.1:7400
        {}",
        commands(page)
    );
    for port in [7400, 7401, 7402, 7410, 7411, 7412, 7420, 7421, 7422] {
        script = script.replace(&format!(":{port}"), &format!(":{}", free_port()));
    }
    let scratch = Scratch::new();
    let path = format!("{}:{}", Path::new(BINARY).parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut shell = Command::new("bash");
    // With a group of its own, the nodes end together with a shell that takes too long.
    shell.args(["-exc", &script]).env("PATH", path).current_dir(scratch.path()).process_group(0);
    let end = NodeProcess::spawn(&mut shell, &scratch.join("shell.log")).unwrap().blocking_exited(PATIENCE * 2);
    let [printed, log] = ["shell.out", "shell.log"].map(|name| std::fs::read_to_string(scratch.join(name)).unwrap());
    assert!(end.as_ref().is_ok_and(|end| end.success()), "{end:?}: {printed}\n{log}");
    printed
}

#[test]
fn the_readme_restores_a_delete_and_reports_a_disaster() {
    let readme = read("README.md");
    let tour = &readme[readme.find("\n## Run three nodes").unwrap()..readme.find("\n## Embed it").unwrap()];
    // No reader destroys the cluster before it has stored the speed of a restore. A script can, and then the RTO is unknown.
    let measured = r#"until grep -rqs '"speed": *{' data/bucket/objectives; do sleep 0.1; done"#;
    let printed = paste(&tour.replace("\nkill -9 ", &format!("\n{measured}\nkill -9 ")));
    let (before, report) = printed.split_once("OBJECTIVE").unwrap_or_else(|| panic!("{printed}"));
    assert!(before.contains("user/1\tAda\nuser/2\tGrace\nuser/3\tEdsger\n"), "{printed}");
    assert!(before.contains("order/1\tpaid\norder/2\tpaid\n"), "{printed}");
    for part in ["restored from file://", "the objective of 5 min is met", "audit/report.html"] {
        assert!(report.contains(part), "{part}: {printed}");
    }
    for line in report.lines().skip(1).take(2) {
        assert!(line.contains(" 100 % ") && line.ends_with(" met"), "{printed}");
    }
}

#[test]
fn get_started_survives_the_death_of_the_primary() {
    // No reader starts the drill before the first upload of the new primary. A script can, and then the restore warns.
    let printed = paste(&read("docs/get-started.md").replace("'still here'", "'still here' --ack archived"));
    assert!(printed.contains("user/3\tEdsger") && printed.contains("still here"), "{printed}");
    assert!(printed.contains("verdict: pass"), "{printed}");
}

#[test]
fn the_readme_embeds_a_database_that_a_node_can_serve() {
    let run = example("db");
    assert!(read("README.md").contains(read("examples/db.rs").split_once("\n\n").unwrap().1));
    let run = format!("MAINSTAY_REPOSITORY=file://$PWD/bucket {run}");
    let printed =
        paste(&format!("```sh\n{run}rm -r data\n{run}mainstay server --data data &\nmainstay scan user/\n```"));
    assert!(printed.contains("user/1 is Ada\n") && printed.contains("user/1\tAda\n"), "{printed}");
}

#[test]
fn the_guide_grows_an_embedded_database_into_a_cluster() {
    let run = example("embed");
    let page = read("docs/guides/embed.md").replace("cargo run --example embed --", run.trim());
    let printed = paste(&page[page.find("\n## Grow into a cluster").unwrap()..]);
    assert!(printed.contains("order/000001\ttea\norder/000002\tcake\n"), "{printed}");
}
