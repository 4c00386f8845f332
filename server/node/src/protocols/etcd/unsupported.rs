//! The calls of etcd that Mainstay replaces with its own commands.

use tonic::Status;

/// Returns the refusal of a call that Mainstay replaces with a command. It names the command.
pub(super) fn refusal(service: &str, method: &str) -> Option<Status> {
    let advice = match (service, method) {
        ("Maintenance", "Snapshot") => {
            return Some(Status::unimplemented(
                "mainstay: there are no etcd snapshots; take a backup with `mainstay backup create`, or write all keys to a \
                 file with `mainstay export`",
            ));
        }
        ("Cluster", "MemberAdd") => "add a node by starting it with `mainstay server --join`",
        ("Cluster", "MemberRemove") => "remove a node with `mainstay cluster remove`",
        ("Cluster", "MemberUpdate" | "MemberPromote") => {
            "remove the node with `mainstay cluster remove`, and add it again with `mainstay server --join`"
        }
        ("Auth", "AuthEnable" | "AuthDisable") => {
            "a node checks users if it is started with `mainstay server --tls-cert`, or with the setting access.users"
        }
        ("Auth", _) if method.starts_with("User") || method.starts_with("Role") => {
            "manage users with `mainstay user list` and `mainstay user create NAME --role ROLE --prefix PREFIX`"
        }
        _ => return None,
    };
    Some(Status::failed_precondition(format!("mainstay: {advice}")))
}
