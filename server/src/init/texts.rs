//! The names and the contents of the text files that `init` writes.

use mainstay_replication::rule::Part;
use mainstay_status::format::text::shell_word;

use super::setup::{PlannedNode, Setup};

pub(super) const CERTS: &str = "certs";
pub(super) const ADMIN: &str = "admin";
pub(super) const BACKUP_KEY: &str = "backup.key";
pub(super) const CONFIG_FILE: &str = "mainstay.toml";
pub(super) const ENVIRONMENT_FILE: &str = "environment";
pub(super) const SHELL_FILE: &str = "admin.sh";

const KEEP: &str =
    "keep = \"7d, 30 daily, 12 monthly\"    # any moment of the last week, then daily and monthly snapshots";

fn toml_string(text: &str) -> toml::Value {
    toml::Value::String(text.to_owned())
}

/// Returns the `mainstay.toml` of a node. It names its certificate and keys by relative paths, so it works in any directory.
pub(super) fn configuration(setup: &Setup, node: &PlannedNode) -> String {
    let [client, peer, http] = node.host.listen();
    let mut sections = vec![
        node_section(setup, node),
        format!(
            "[listen]\nadvertise = \"{}\"\nclient = \"{client}\"\npeer = \"{peer}\"\nhttp = \"{http}\"",
            node.host.before_port()
        ),
        format!("[tls]\ncert = \"{0}.crt\"    # beside this file, like {0}.key, ca.crt and {BACKUP_KEY}", node.name()),
        format!("[archive]\nrepository = {}\nkey_file = \"{BACKUP_KEY}\"", toml_string(&setup.repository)),
        format!("[backup]\n{KEEP}"),
    ];
    if let Some(copy) = &setup.copy {
        sections.push(format!("[copy]\nrepository = {}\n{KEEP}", toml_string(copy)));
    }
    let objective = |key: &str, value: Option<&str>, example: &str| match value {
        Some(value) => format!("{key} = {}", toml_string(value)),
        None => format!("# {key} = \"{example}\""),
    };
    sections.push(format!(
        "[recovery]\n{}    # if all nodes are destroyed, lose at most this much\n{}    # and restore within this time",
        objective("rpo", setup.rpo.as_deref(), "1m"),
        objective("rto", setup.rto.as_deref(), "15m"),
    ));
    sections.join("\n\n") + "\n"
}

fn node_section(setup: &Setup, node: &PlannedNode) -> String {
    let data = match setup.is_on_one_machine {
        true => format!("{}/data/{}", setup.absolute_folder, node.name()),
        false => "/var/lib/mainstay/data".to_owned(),
    };
    let mut lines = vec!["[node]".to_owned(), format!("id = {}", node.id), format!("data = {}", toml_string(&data))];
    let peers: Vec<_> = setup.nodes.iter().map(|peer| format!("{} = \"{}\"", peer.id, peer.host.peer())).collect();
    lines.push(format!("peers = {{ {} }}", peers.join(", ")));
    if let Some(zone) = &node.zone {
        lines.push(format!("zone = {}", toml_string(zone)));
    }
    if node.part == Part::Witness {
        lines.push("part = \"witness\"".to_owned());
    } else if setup.has_two_data_centers() {
        lines.push("degrade_after = \"30s\"    # how long writes wait for the other data center".to_owned());
    }
    lines.join("\n")
}

/// Returns the usual variables for the credentials of a repository. A directory has none.
pub(super) fn credential_variables(url: &str) -> &'static [&'static str] {
    match url.split(':').next().unwrap_or_default().to_ascii_lowercase().as_str() {
        "s3" => &["AWS_REGION", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
        "gs" => &["GOOGLE_SERVICE_ACCOUNT_KEY"],
        "az" => &["AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_ACCOUNT_KEY"],
        _ => &[],
    }
}

/// Returns the file for the credentials. All its lines are comments, so that it overrides nothing until the user fills it in.
pub(super) fn environment(setup: &Setup) -> String {
    let lines = |url: &str, prefix: &str| -> String {
        credential_variables(url).iter().map(|name| format!("#{prefix}{name}=''\n")).collect()
    };
    let mut text = format!(
        "# The credentials of the repository, for all nodes and for {SHELL_FILE}. Both systemd and the shell read this file.\n"
    );
    let own = lines(&setup.repository, "");
    if own.is_empty() {
        text += "# A repository in a directory needs none.\n";
    } else {
        text += "# Remove the # before each variable that you set, and keep the single quotes.\n";
        text += "# Machines with a role, such as an IAM role, need no keys.\n";
        text += &own;
    }
    let of_copy = setup.copy.as_ref().map(|copy| lines(copy, "MAINSTAY_COPY_")).unwrap_or_default();
    if !of_copy.is_empty() {
        text += "\n# The credentials of the second repository, if it needs its own.\n";
        text += &of_copy;
    }
    text
}

/// Returns the file that an administrator sources. It is for any POSIX shell.
pub(super) fn shell(setup: &Setup) -> String {
    // A witness serves no data, but `status` must be able to ask it when the other nodes are down.
    let endpoints: Vec<_> = setup.nodes.iter().map(|node| node.host.client()).collect();
    let with_data = setup.nodes.iter().filter(|node| node.part != Part::Witness);
    let http_endpoints: Vec<_> = with_data.map(|node| node.host.http()).collect();
    format!(
        r#"# Lets `mainstay` in this shell act as the administrator of the cluster. Source this file: `. PATH/{SHELL_FILE}`.

# Bash and Zsh know where this file is, so the folder may move. Other shells need the path from when it was created.
mainstay_folder=$(CDPATH='' cd -- "$(dirname -- "${{BASH_SOURCE:-$0}}")" >/dev/null 2>&1 && pwd) || true
[ -f "$mainstay_folder/{SHELL_FILE}" ] && [ -n "${{BASH_VERSION:-}}${{ZSH_VERSION:-}}" ] || mainstay_folder={folder}

export MAINSTAY_ENDPOINTS={endpoints}
export MAINSTAY_HTTP_ENDPOINTS={http_endpoints}
export MAINSTAY_REPOSITORY={repository}
export MAINSTAY_TLS_CERT="$mainstay_folder/{CERTS}/{ADMIN}.crt"
export MAINSTAY_KEY_FILE="$mainstay_folder/{BACKUP_KEY}"
# These could be left from another cluster.
unset MAINSTAY_TLS_KEY MAINSTAY_TLS_CA MAINSTAY_TOKEN

set -a
. "$mainstay_folder/{ENVIRONMENT_FILE}"
set +a
unset mainstay_folder
"#,
        folder = shell_word(&setup.absolute_folder),
        endpoints = shell_word(&endpoints.join(",")),
        http_endpoints = shell_word(&http_endpoints.join(",")),
        repository = shell_word(&setup.repository),
    )
}
