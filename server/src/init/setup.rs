//! Turns the arguments of `init` into the description of a cluster, and refuses those with which it would not work.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use mainstay_node::codes::Exit;
use mainstay_node::config::{COPY, Config, ConfigLayers, REPOSITORY, ValueOrigin};
use mainstay_replication::rule::{Part, VOTERS_MAX};
use url::Url;

use super::InitArgs;
use super::hosts::NodeHost;
use crate::failure::Hint;

/// A cluster whose files can be written.
pub(super) struct Setup {
    /// The folder as it is printed, which is how the user has named it.
    pub(super) folder: String,
    /// The absolute path of the folder, which does not exist yet.
    pub(super) absolute_folder: String,
    pub(super) nodes: Vec<PlannedNode>,
    /// Whether the nodes run straight from the folder. Otherwise, each is installed on a machine of its own.
    pub(super) is_on_one_machine: bool,
    pub(super) repository: String,
    pub(super) copy: Option<String>,
    /// The objectives, as the user has written them.
    pub(super) rpo: Option<String>,
    pub(super) rto: Option<String>,
}

pub(super) struct PlannedNode {
    pub(super) id: u64,
    pub(super) host: NodeHost,
    pub(super) part: Part,
    pub(super) zone: Option<String>,
}

impl PlannedNode {
    /// The name of the node's folder and of its certificate.
    pub(super) fn name(&self) -> String {
        format!("node{}", self.id)
    }
}

impl Setup {
    pub(super) fn new(args: InitArgs) -> anyhow::Result<Self> {
        let NewFolder { printed: folder, absolute: absolute_folder } = new_folder(&args.folder)?;
        let mut nodes = parse_nodes(&args.hosts)?;
        let is_on_one_machine = is_on_one_machine(&nodes)?;
        if let Some(witness) = &args.witness {
            named(&mut nodes, "--witness", witness)?.part = Part::Witness;
        }
        check_voters(&nodes, &folder)?;
        assign_zones(&mut nodes, &args.zone)?;
        let repository = match args.repository {
            Some(url) => url.trim().to_owned(),
            None if is_on_one_machine => repository_in(&absolute_folder)?,
            None => {
                let next = "add --repository s3://BUCKET/PREFIX, with a bucket in another region or account";
                return Err(refuse("the cluster needs a repository for its backups", next));
            }
        };
        let copy = args.copy_to.map(|url| url.trim().to_owned());
        let setup =
            Self { folder, absolute_folder, nodes, is_on_one_machine, repository, copy, rpo: args.rpo, rto: args.rto };
        setup.check_backups()?;
        Ok(setup)
    }

    /// Returns the path of a file in the folder, as it is printed.
    pub(super) fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.folder)
    }

    pub(super) fn rpo(&self) -> Option<Duration> {
        mainstay_status::format::time::parse_duration(self.rpo.as_ref()?).ok()
    }

    /// The URLs of the repository and of its copy.
    pub(super) fn repositories(&self) -> impl Iterator<Item = &String> {
        [&self.repository].into_iter().chain(&self.copy)
    }

    /// Whether two zones have two data nodes each, and a third one has the witness.
    pub(super) fn has_two_data_centers(&self) -> bool {
        let neighbors = |node: &PlannedNode| self.nodes.iter().filter(|other| other.zone == node.zone).count();
        let fits = |node: &PlannedNode| neighbors(node) == if node.part == Part::Witness { 1 } else { 2 };
        self.nodes.len() == 5 && self.nodes.iter().all(fits)
    }

    /// Applies the rules of a node, so that each error names its flag.
    fn check_backups(&self) -> anyhow::Result<()> {
        let mut layers = ConfigLayers::defaults();
        for (key, flag, value) in [
            (REPOSITORY, "--repository", Some(&self.repository)),
            (COPY, "--copy-to", self.copy.as_ref()),
            ("recovery.rpo", "--rpo", self.rpo.as_ref()),
            ("recovery.rto", "--rto", self.rto.as_ref()),
        ] {
            let Some(value) = value else { continue };
            // A node would take this for "turned off". Here, it is an unset variable of the shell.
            if value.is_empty() || value == "none" {
                return Err(refuse(format!("{flag} names no repository"), "give a URL, such as s3://BUCKET/PREFIX"));
            }
            layers.set(key, value.clone(), ValueOrigin::Flag(flag.to_owned()))?;
        }
        Config::without_data(&layers)?;
        for url in self.repositories() {
            check_endpoint_has_no_user(url)?;
            check_directory_is_absolute(url)?;
        }
        match &self.copy {
            Some(copy) if overlap(&parse_url(&self.repository)?, &parse_url(copy)?) => Err(refuse(
                "--copy-to and --repository name the same place, or one is inside the other",
                "keep the copy in another bucket, ideally in another account",
            )),
            _ => Ok(()),
        }
    }
}

fn refuse(what: impl Into<String>, next: impl Into<String>) -> anyhow::Error {
    Hint { what: what.into(), next: next.into(), exit: Exit::Usage }.into()
}

/// The paths of the folder to create.
struct NewFolder {
    /// The path in the commands that are printed.
    printed: String,
    absolute: String,
}

fn new_folder(path: &Path) -> anyhow::Result<NewFolder> {
    let text = |path: &Path| {
        let text = path.to_str().filter(|text| !text.contains(char::is_control)).map(str::to_owned);
        text.ok_or_else(|| refuse(format!("{path:?} has characters that cannot be printed"), "choose another folder"))
    };
    let given = text(path)?.trim_end_matches('/').to_owned();
    if given.contains(':') && NodeHost::parse(&given).is_ok() {
        let next = format!("name the folder first, as in `mainstay init prod {given} …`");
        return Err(refuse(format!("the first argument is the folder to create, but {given} is a host"), next));
    }
    let exists = || Hint {
        what: format!("{} exists already", path.display()),
        next: "name a new folder, and keep the old one: it may have the only key of a cluster's backups".to_owned(),
        exit: Exit::Failed,
    };
    let name = path.file_name().ok_or_else(exists)?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let absolute = parent.canonicalize().map_err(|e| Hint {
        what: format!("cannot create {given} in {}: {e}", parent.display()),
        next: "create that directory first, or choose another folder".to_owned(),
        exit: Exit::Failed,
    })?;
    let absolute = absolute.join(name);
    if absolute.symlink_metadata().is_ok() {
        return Err(exists().into());
    }
    // The printed commands would take such a path for an option, or `scp` for a host.
    let is_ambiguous = path.is_relative() && (given.starts_with('-') || given.contains(':'));
    let printed = if is_ambiguous { format!("./{given}") } else { given };
    Ok(NewFolder { printed, absolute: text(&absolute)? })
}

fn parse_nodes(hosts: &[String]) -> anyhow::Result<Vec<PlannedNode>> {
    let mut nodes: Vec<PlannedNode> = Vec::new();
    for (id, text) in (1..).zip(hosts) {
        // The text is not repeated, because it may be a URL with a secret.
        let invalid =
            |why| refuse(format!("the host of node {id} is invalid: {why}"), "correct it; nothing was written");
        let host = NodeHost::parse(text).map_err(invalid)?;
        if let Some(other) = nodes.iter().find(|other| other.host.shares_a_port_with(&host)) {
            return Err(refuse(
                format!("node {} ({}) and node {id} ({host}) would use the same port", other.id, other.host),
                "name each machine once. On one machine, leave three ports for each node: localhost:7410 localhost:7420 …",
            ));
        }
        nodes.push(PlannedNode { id, host, part: Part::Voter, zone: None });
    }
    Ok(nodes)
}

/// Whether all nodes share one machine. Fails if only some of them do.
fn is_on_one_machine(nodes: &[PlannedNode]) -> anyhow::Result<bool> {
    let neighbors = |node: &PlannedNode| nodes.iter().filter(|other| other.host.is_same_address(&node.host)).count();
    let is_all_loopback = nodes.iter().all(|node| node.host.is_loopback());
    if is_all_loopback || nodes.len() > 1 && nodes.iter().all(|node| neighbors(node) == nodes.len()) {
        return Ok(true);
    }
    let next =
        "give each node a machine of its own. To try a cluster, put all nodes on localhost, with different ports";
    if let Some(node) = nodes.iter().find(|node| node.host.is_loopback()) {
        return Err(refuse(format!("the other machines cannot reach node {} at {}", node.id, node.host), next));
    }
    match nodes.iter().find(|node| neighbors(node) > 1) {
        Some(node) => Err(refuse(format!("several nodes would fail together with {}", node.host.name), next)),
        None => Ok(false),
    }
}

/// Returns the node that the value of a flag names. The port may be left out if only one node has that host.
fn named<'a>(nodes: &'a mut [PlannedNode], flag: &str, text: &str) -> anyhow::Result<&'a mut PlannedNode> {
    let all = nodes.iter().map(|node| node.host.to_string()).collect::<Vec<_>>().join(", ");
    let unknown = || refuse(format!("{flag}: {text:?} is not one of the hosts"), format!("choose among {all}"));
    let host = NodeHost::parse(text).map_err(|_| unknown())?;
    let is_unique = nodes.iter().filter(|node| node.host.name == host.name).count() == 1;
    let is_named = |other: &NodeHost| *other == host || is_unique && other.name.eq_ignore_ascii_case(text.trim());
    nodes.iter_mut().find(|node| is_named(&node.host)).ok_or_else(unknown)
}

fn check_voters(nodes: &[PlannedNode], folder: &str) -> anyhow::Result<()> {
    let count = nodes.len();
    if count > VOTERS_MAX {
        let next = "start with three or five hosts; more nodes can join later with `--part learner`";
        return Err(refuse(format!("a cluster has at most {VOTERS_MAX} voters, but there are {count} hosts"), next));
    }
    if count.is_multiple_of(2) {
        return Err(refuse(
            format!("{count} nodes cannot decide which half continues when the network between them fails"),
            format!(
                "add a host, which may be a small machine that you also name with --witness. The first argument, {folder}, \
                 is the folder to create, not a host"
            ),
        ));
    }
    if nodes.iter().all(|node| node.part == Part::Witness) {
        return Err(refuse("the only node would be a witness, which stores no data", "add two more hosts"));
    }
    Ok(())
}

fn assign_zones(nodes: &mut [PlannedNode], zones: &[String]) -> anyhow::Result<()> {
    for text in zones {
        let Some((zone, hosts)) = text.split_once('=').filter(|(zone, _)| !zone.trim().is_empty()) else {
            let next = "write ZONE=HOST,HOST, such as --zone eu-west-1a=db1.example.com";
            return Err(refuse(format!("--zone {text} must name a zone and its hosts"), next));
        };
        let mut layers = ConfigLayers::defaults();
        layers.set("node.zone", zone.to_owned(), ValueOrigin::Flag("--zone".to_owned()))?;
        Config::without_data(&layers)?;
        for host in hosts.split(',') {
            let node = named(nodes, "--zone", host)?;
            if node.zone.replace(zone.trim().to_owned()).is_some() {
                return Err(refuse(format!("--zone names {} twice", node.host), "give each host one zone"));
            }
        }
    }
    match nodes.iter().find(|node| node.zone.is_none() && !zones.is_empty()) {
        Some(node) => Err(refuse(
            format!("{} has no zone, but other hosts have one", node.host),
            format!("add --zone ZONE={}", node.host),
        )),
        None => Ok(()),
    }
}

fn repository_in(folder: &str) -> anyhow::Result<String> {
    let url = Url::from_file_path(Path::new(folder).join("repository")).ok();
    url.map(String::from).with_context(|| format!("{folder} cannot be written as a URL"))
}

/// Parses a URL that the rules of a node have accepted.
pub(super) fn parse_url(text: &str) -> anyhow::Result<Url> {
    // In the URL of a repository, this character is a part of the path.
    Ok(Url::parse(&text.replace('#', "%23"))?)
}

pub(super) fn url_option(url: &Url, name: &str) -> Option<String> {
    url.query_pairs().find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}

/// A node ignores the user and the password of an endpoint, but `init` would copy them into each configuration file.
fn check_endpoint_has_no_user(url: &str) -> anyhow::Result<()> {
    if url_option(&parse_url(url)?, "endpoint").is_some_and(|endpoint| endpoint.contains('@')) {
        let next = "remove them, and put them into the file `environment` that this command creates";
        return Err(refuse("the endpoint of a repository must not contain credentials", next));
    }
    Ok(())
}

/// A node takes `file:backups` for `/backups`, which is hardly what the user means.
fn check_directory_is_absolute(url: &str) -> anyhow::Result<()> {
    if url.strip_prefix("file:").is_some_and(|path| !path.starts_with('/')) {
        return Err(refuse(format!("the path in {url} must be absolute"), "write file:///DIR"));
    }
    Ok(())
}

/// Whether two repositories are the same, or one is inside the other.
fn overlap(one: &Url, other: &Url) -> bool {
    let store = |url: &Url| (url.scheme().to_owned(), url.authority().to_owned(), url_option(url, "endpoint"));
    let path = |url: &Url| Path::new("/").join(url.path());
    store(one) == store(other) && (path(one).starts_with(path(other)) || path(other).starts_with(path(one)))
}
