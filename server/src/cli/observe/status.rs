//! `mainstay status`: what a failure would lose now, and the state of each node. [`crate::overview`] has the wording.

use clap::Args;

use crate::cli::failure::Hint;
use crate::cli::{Global, connect, output};
use crate::codes::Exit;
use crate::format::size;
pub(in crate::cli) use crate::overview::primary;
use crate::overview::{Answer, Overview};

/// Show the nodes, what a failure would lose now, and the RPO and RTO
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay status
  mainstay status --endpoints 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400
  mainstay status -o json | jq .survives_node_failures

Exit code 3 if a node, a connection or the archive needs attention; 8 if no node answers.")]
pub struct StatusArgs {}

pub(in crate::cli) async fn run(global: &Global, _: StatusArgs) -> anyhow::Result<Exit> {
    let answers = ask(global).await?;
    let overview = Overview::new(&answers);
    output::print(global.output, &overview, || text(&overview))?;
    Ok(if overview.attention.is_empty() { Exit::Ok } else { Exit::Warnings })
}

/// Requests the status of every endpoint.
///
/// # Errors
/// Fails if no endpoint answers.
pub(in crate::cli) async fn ask(global: &Global) -> anyhow::Result<Vec<Answer>> {
    let answers = crate::overview::ask(&connect::client(global)?).await;
    if answers.iter().any(|(_, r)| r.is_ok()) {
        return Ok(answers);
    }
    let each: Vec<_> =
        answers.iter().map(|(e, r)| format!("{e}: {}", r.as_ref().err().map_or("", String::as_str))).collect();
    let next = if each.iter().any(|why| why.contains(" token")) {
        "pass a certificate with --tls-cert, or a token in MAINSTAY_TOKEN"
    } else {
        "check that `mainstay server` is running there, or pass the right addresses with --endpoints HOST:PORT,…"
    };
    Err(Hint { what: format!("no node answers ({})", each.join("; ")), next: next.into(), exit: Exit::Unavailable }
        .into())
}

fn text(r: &Overview) -> String {
    let rows = r.nodes.iter().map(|n| {
        let lag = if n.lag_records == 0 && n.lag_ms == 0 {
            "-".to_owned()
        } else {
            format!("{} rec {}", n.lag_records, size::millis(n.lag_ms))
        };
        vec![
            n.id.map_or_else(|| "?".to_owned(), |id| id.to_string()),
            n.addr.clone(),
            n.role.clone(),
            n.epoch.to_string(),
            n.durable_lsn.to_string(),
            n.commit_lsn.to_string(),
            n.applied_lsn.to_string(),
            n.archived_lsn.to_string(),
            lag,
            if n.trouble.is_empty() { "-".to_owned() } else { n.trouble.clone() },
        ]
    });
    let head = ["node", "addr", "role", "epoch", "durable", "commit", "applied", "archived", "lag", "trouble"];
    let [survival, loss] = &r.sentences;
    let failover = r.last_failover.iter().chain(&r.earlier_failovers).map(|f| &f.sentence);
    let more: String = r
        .objectives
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
    let mut out = format!("{survival}\n{loss}\n{more}\n{}\n", output::table(&head, rows));
    for a in &r.attention {
        out.push_str(&format!("\nattention: {a}"));
    }
    out
}
