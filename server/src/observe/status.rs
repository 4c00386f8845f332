//! `mainstay status`: what a failure would lose now, and the state of each node. [`mainstay_status`] has the verdict and the wording.

use clap::Args;
use mainstay_client::{Error, ErrorKind, ErrorReason, TlsMismatch};
use mainstay_node::codes::Exit;

use crate::failure::Hint;
use crate::{GlobalArgs, connect, output};
pub(crate) use mainstay_status::primary;
use mainstay_status::{ClusterOverview, EndpointResponse, NodeRow, Verdict};

/// Show the nodes, what a failure would lose now, and the RPO and RTO
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay status
  mainstay status --endpoints 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400
  mainstay status -o json | jq .survives_node_failures

Exit code 3 if anything needs attention; 8 if no node answers. Notes do not change it.")]
pub struct StatusArgs {}

pub(crate) async fn run(global: &GlobalArgs, _: StatusArgs) -> anyhow::Result<Exit> {
    let answers = ask(global).await?;
    let overview = ClusterOverview::new(&answers);
    output::print(global.output, &overview, || text(&overview))?;
    Ok(if overview.verdict == Verdict::Ok { Exit::Ok } else { Exit::Warnings })
}

/// Requests the status of every endpoint.
///
/// # Errors
/// Fails if no endpoint answers.
pub(crate) async fn ask(global: &GlobalArgs) -> anyhow::Result<Vec<EndpointResponse>> {
    let results = connect::client(global)?.status_all().await;
    let next = advice(results.iter().filter_map(|(_, result)| result.as_ref().err()));
    let answers = mainstay_status::in_words(results);
    if answers.iter().any(|(_, r)| r.is_ok()) {
        return Ok(answers);
    }
    let each: Vec<_> =
        answers.iter().map(|(e, r)| format!("{e}: {}", r.as_ref().err().map_or("", String::as_str))).collect();
    Err(Hint { what: format!("no node answers ({})", each.join("; ")), next: next.into(), exit: Exit::Unavailable }
        .into())
}

/// Says what to do if every endpoint has failed with one of these errors.
fn advice<'a>(mut errors: impl Iterator<Item = &'a Error>) -> &'static str {
    // A node that rejects the caller is running.
    let is_rejection =
        |e: &&Error| e.kind() == ErrorKind::Unauthenticated || e.tls_mismatch() == Some(TlsMismatch::NodeRequiresTls);
    match errors.find(is_rejection) {
        Some(e) if e.reason() == Some(ErrorReason::UserSuspended) => "ask an administrator to confirm the users",
        Some(_) => "pass a certificate with --tls-cert, or a token in MAINSTAY_TOKEN",
        None => {
            "check that `mainstay server` is running there, or pass the right addresses with --endpoints HOST:PORT,…"
        }
    }
}

/// Returns the table of the nodes. It shows their versions only if they differ.
fn table(nodes: &[NodeRow]) -> String {
    let mut versions = nodes.iter().filter_map(|n| n.version.as_ref());
    let are_mixed = versions.next().is_some_and(|first| versions.any(|other| other != first));
    let unknown = || "?".to_owned();
    let rows = nodes.iter().map(|n| {
        let own = |figure: u64| n.version.as_ref().map_or_else(unknown, |_| figure.to_string());
        let durable = if n.durable_lsn > 0 { n.durable_lsn.to_string() } else { own(0) };
        // Only a node that archives knows where the archive ends.
        let archived = if n.archived_lsn == 0 && n.version.is_some() { "-".to_owned() } else { own(n.archived_lsn) };
        let mut row =
            vec![n.id.map_or_else(unknown, |id| id.to_string()), n.addr.clone(), n.role.clone(), own(n.epoch)];
        row.extend([durable, own(n.commit_lsn), own(n.applied_lsn), archived, n.lag()]);
        row.extend(are_mixed.then(|| n.version.clone().unwrap_or_else(unknown)));
        row.push(if n.trouble.is_empty() { "-".to_owned() } else { n.trouble.clone() });
        row
    });
    let mut head = vec!["node", "addr", "role", "epoch", "durable", "commit", "applied", "archived", "lag"];
    head.extend(are_mixed.then_some("version"));
    head.push("trouble");
    output::table(&head, rows)
}

fn text(r: &ClusterOverview) -> String {
    let [survival, loss] = &r.sentences;
    let failover = r.last_failover.iter().chain(&r.earlier_failovers).map(|f| &f.sentence);
    let more: String = r
        .objectives
        .sentences
        .iter()
        .chain(&r.zones.sentences)
        .chain(&r.spares)
        .chain(r.link_sentences())
        .chain(failover)
        .chain(&r.test_restore)
        .chain(&r.repository_sentences)
        .chain(&r.upgrade)
        .map(|text| format!("{text}\n"))
        .collect();
    let mut out = format!("{survival}\n{loss}\n{more}");
    let losses = output::table(&["if lost", "data", "writes"], r.loss_table.iter().map(|row| row.to_vec()));
    out.extend((!r.loss_table.is_empty()).then(|| format!("\n{losses}\n")));
    out.push_str(&format!("\n{}\n", table(&r.nodes)));
    out.extend(r.notes().map(|text| format!("\nnote: {text}")));
    out.extend(r.attention.iter().map(|text| format!("\nattention: {text}")));
    out
}
