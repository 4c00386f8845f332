//! Decides whether a cluster is ready for the next fault. In doubt, it is not: a node that does not answer counts as down.

use std::time::Duration;

use mainstay_client::{Client, StatusResponse};
use mainstay_proto::typed::Part;
use mainstay_status::format::plural::counted;
use mainstay_status::{self as status, EndpointResponse};
use tokio::time::Instant;

/// Time between two polls of the cluster.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A cluster whose members are all up.
#[derive(Debug)]
pub(super) struct HealthyCluster {
    pub(super) primary: StatusResponse,
    /// How often each member was started, in the order of the members.
    starts: Vec<u64>,
}

impl HealthyCluster {
    /// Whether there was no election and no restart in between.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.primary.epoch == other.primary.epoch && self.starts == other.starts
    }
}

/// Checks that all members are up and have the log up to `lsn`, and that the cluster survives the failure of `failures`
/// nodes. Otherwise, says why not.
pub(super) fn examine(answers: &[EndpointResponse], lsn: u64, failures: u32) -> Result<HealthyCluster, String> {
    let (_, primary) = status::primary(answers).ok_or("there is no primary")?;
    let mut starts = Vec::new();
    for member in &primary.members {
        let id = member.node_id;
        let mut answered = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
        let node = answered.find(|s| s.node_id == id && s.cluster_id == primary.cluster_id);
        let node = node.ok_or_else(|| format!("node {id} does not answer at {}", member.client_addr))?;
        if !node.trouble.is_empty() {
            return Err(format!("node {id}: {}", node.trouble));
        }
        if node.epoch != primary.epoch || primary.peers.iter().any(|p| p.node_id == id && !p.connected) {
            return Err(format!("node {id} is not connected to the primary"));
        }
        if member.part() == Part::Joining || member.part() != Part::Witness && node.durable_lsn < lsn {
            return Err(format!("node {id} has not caught up"));
        }
        starts.push(node.starts);
    }
    if primary.degraded {
        return Err("writes have fewer copies than intended".to_owned());
    }
    if primary.tolerated_failures < failures {
        let survived = primary.tolerated_failures;
        return Err(format!(
            "it survives the failure of {} in mode {}, not of {failures}",
            counted(survived, "node"),
            primary.mode
        ));
    }
    Ok(HealthyCluster { primary: primary.clone(), starts })
}

/// Waits until the cluster is healthy, and all nodes have what was committed when the wait began.
pub(super) async fn wait(client: &Client, failures: u32, timeout: Duration) -> Result<HealthyCluster, String> {
    let begun = Instant::now();
    let mut goal = None;
    loop {
        let answers = status::ask(client).await;
        goal = goal.or_else(|| status::primary(&answers).map(|(_, s)| s.commit_lsn));
        match examine(&answers, goal.unwrap_or(0), failures) {
            Err(_) if begun.elapsed() < timeout => tokio::time::sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstay_proto::v1::{Member, PeerStatus};

    use super::*;

    fn three() -> Vec<StatusResponse> {
        let node = |node_id| StatusResponse { node_id, epoch: 2, durable_lsn: 9, ..StatusResponse::default() };
        let member = |node_id| Member { node_id, part: "voter".into(), ..Member::default() };
        let peer = |node_id| PeerStatus { node_id, connected: true, ..PeerStatus::default() };
        let members = [1, 2, 3].map(member).to_vec();
        let peers = [2, 3].map(peer).to_vec();
        vec![
            StatusResponse { role: "primary".into(), members, peers, tolerated_failures: 1, ..node(1) },
            node(2),
            node(3),
        ]
    }

    fn is_healthy(change: impl Fn(&mut Vec<StatusResponse>)) -> bool {
        let mut nodes = three();
        change(&mut nodes);
        let answers: Vec<EndpointResponse> = nodes.into_iter().map(|s| (String::new(), Ok(s))).collect();
        examine(&answers, 9, 1).is_ok()
    }

    #[test]
    fn any_doubt_holds_back_the_next_fault() {
        assert!(is_healthy(|_| {}));
        assert!(!is_healthy(|nodes| drop(nodes.pop())));
        assert!(!is_healthy(|nodes| nodes[0].role.clear()));
        assert!(!is_healthy(|nodes| nodes[0].tolerated_failures = 0));
        assert!(!is_healthy(|nodes| nodes[0].degraded = true));
        assert!(!is_healthy(|nodes| nodes[0].peers[1].connected = false));
        assert!(!is_healthy(|nodes| nodes[0].members[1].part = "joining".into()));
        assert!(!is_healthy(|nodes| nodes[1].durable_lsn = 8));
        assert!(!is_healthy(|nodes| nodes[1].epoch = 1));
        assert!(!is_healthy(|nodes| nodes[2].trouble = "the disk is full".into()));
        assert!(!is_healthy(|nodes| nodes[2].cluster_id = "another".into()));
        assert!(is_healthy(|nodes| (nodes[0].members[2].part, nodes[2].durable_lsn) = ("witness".into(), 0)));
    }
}
