//! What `init` tells the user: the files, the next steps, and the weak points of the setup.

use std::time::Duration;

use mainstay_backup::evidence::recovery::IDLE_US_MAX;
use mainstay_replication::rule::Part;
use mainstay_status::format::text::shell_word;

use super::setup::{PlannedNode, Setup, parse_url};
use super::texts::{BACKUP_KEY, CERTS, CONFIG_FILE, ENVIRONMENT_FILE, SHELL_FILE, credential_variables};

/// The only place for a repository that the systemd unit lets a node write to.
const WRITABLE_FOR_BACKUPS: &str = "/var/backups/mainstay";

struct Step {
    text: String,
    commands: Vec<String>,
}

pub(super) fn text(setup: &Setup) -> String {
    let mut text = files(setup) + "\nNext steps:\n";
    for (number, step) in (1..).zip(steps(setup)) {
        text += &format!("\n{number}. {}\n", step.text);
        text.extend(step.commands.iter().map(|command| format!("     {command}\n")));
    }
    text
}

fn files(setup: &Setup) -> String {
    let line = |name: &str, what: &str| format!("  {name:<13}{what}\n");
    let mut text = format!("created {}:\n", setup.folder);
    for node in &setup.nodes {
        let part = if node.part == Part::Witness { ", the witness" } else { "" };
        let zone = node.zone.as_ref().map(|zone| format!(", in zone {zone}")).unwrap_or_default();
        text += &line(&format!("{}/", node.name()), &format!("the files of {}{part}{zone}", node.host));
    }
    text += &line(&format!("{CERTS}/"), "the CA and the administrator's certificate; never copy their keys to a node");
    text += &line(BACKUP_KEY, "the key of the backups; without it, nobody can read them");
    text += &line(ENVIRONMENT_FILE, "the credentials of the repository; each node's folder links to this file");
    text + &line(SHELL_FILE, "sets up your shell for this cluster")
}

fn steps(setup: &Setup) -> Vec<Step> {
    let quoted = |name: &str| shell_word(&setup.path(name));
    let mut steps = Vec::new();
    if setup.repositories().any(|url| !credential_variables(url).is_empty()) {
        let text = format!("Write the credentials of the bucket into {}.", quoted(ENVIRONMENT_FILE));
        steps.push(Step { text, commands: Vec::new() });
    }
    let mut check = vec!["until mainstay status; do sleep 5; done".to_owned()];
    if setup.has_two_data_centers() {
        // In the default mode, the loss of either data center would stop writes. A node with `replication.mode` would refuse to
        // start after each later change of the mode, so the files do not set it.
        check.push("mainstay cluster mode sync --min-in-sync 2    # survives the loss of a data center".to_owned());
    }
    let source = format!(". {}", quoted(SHELL_FILE));
    if setup.is_on_one_machine {
        let start = |node: &PlannedNode| {
            let config = quoted(&format!("{}/{CONFIG_FILE}", node.name()));
            format!("mainstay server --config {config} 2>>{} &", quoted(&format!("{}.log", node.name())))
        };
        steps.push(Step {
            text: format!("Set up your shell, and start the nodes. They keep their data in {}.", quoted("data")),
            commands: [source].into_iter().chain(setup.nodes.iter().map(start)).collect(),
        });
        steps.push(Step { text: "Wait until the cluster is healthy.".to_owned(), commands: check });
        return steps;
    }
    steps.extend(installation(setup));
    steps.push(Step {
        text: "Here, set up your shell, and wait until the cluster is healthy.".to_owned(),
        commands: [source].into_iter().chain(check).collect(),
    });
    let text = format!("Keep a copy of {} in a safe place outside the cluster. A recovery needs it.", setup.folder);
    steps.push(Step { text, commands: Vec::new() });
    steps
}

fn installation(setup: &Setup) -> [Step; 2] {
    let copy = |node: &PlannedNode| {
        let target = shell_word(&format!("{}:", node.host.before_port()));
        format!("scp -r {} {target}", shell_word(&setup.path(&node.name())))
    };
    let install = [
        "sudo install -D -g mainstay -m 640 -t /etc/mainstay node1/* && rm -r node1",
        "sudo systemctl enable --now mainstay",
    ];
    [
        Step {
            text: "Install Mainstay on each machine, and copy the node's folder there.".to_owned(),
            commands: setup.nodes.iter().map(copy).collect(),
        },
        Step {
            text: "On each machine, install its folder and start the node. For node1:".to_owned(),
            commands: install.map(str::to_owned).into(),
        },
    ]
}

/// Returns what works, but is probably not what the user expects.
pub(super) fn warnings(setup: &Setup) -> Vec<String> {
    let directories = setup.repositories().filter_map(|url| directory_warning(setup, url));
    rpo_warning(setup).into_iter().chain(zone_warning(setup)).chain(directories).collect()
}

fn rpo_warning(setup: &Setup) -> Option<String> {
    let provable = Duration::from_micros(IDLE_US_MAX);
    let seconds = provable.as_secs();
    (setup.rpo()? < provable).then(|| {
        format!(
            "`mainstay report` cannot prove an RPO below {seconds}s for the recovery of an idle cluster, which uploads too \
             rarely. If you need that proof, set recovery.rpo to {seconds}s or more in each {CONFIG_FILE}"
        )
    })
}

fn zone_warning(setup: &Setup) -> Option<String> {
    let voters_in = |zone: &str| setup.nodes.iter().filter(|node| node.zone.as_deref() == Some(zone)).count();
    let mut zones = setup.nodes.iter().filter_map(|node| node.zone.as_deref());
    let zone = zones.find(|zone| 2 * voters_in(zone) > setup.nodes.len())?;
    Some(format!("zone {zone} has a majority of the votes, so the cluster stops if that zone is lost; use three zones"))
}

fn directory_warning(setup: &Setup, url: &str) -> Option<String> {
    let url = parse_url(url).ok().filter(|url| url.scheme() == "file" && !setup.is_on_one_machine)?;
    let path = url.to_file_path().ok()?;
    let unit = match path.starts_with(WRITABLE_FOR_BACKUPS) {
        true => "",
        false => ". Add it to ReadWritePaths with `systemctl edit mainstay`",
    };
    let path = path.display();
    Some(format!("each machine must mount the same file server at {path}, writable for the user mainstay{unit}"))
}
