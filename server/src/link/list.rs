//! `mainstay link list`. [`mainstay_status::links`] has the wording.

use mainstay_client::Client;
use mainstay_node::codes::Exit;
use mainstay_status::format::plural::counted;
use mainstay_status::format::size;
use mainstay_status::links::{LinkOverview, LinksOverview, at_most, warnings};
use mainstay_status::{attention, judge_links};
use serde::Serialize;

use crate::{GlobalArgs, output};

pub(super) async fn run(global: &GlobalArgs, client: &Client) -> anyhow::Result<Exit> {
    #[derive(Serialize)]
    struct List {
        #[serde(flatten)]
        links: LinksOverview,
        attention: Vec<String>,
        warnings: Vec<String>,
    }
    let all = client.links().await?;
    let list =
        List { links: LinksOverview::new(&all), attention: attention(&judge_links(&all)), warnings: warnings(&all) };
    output::print(global.output, &list, || {
        let mut text =
            output::table(&["link", "state", "not there yet", "behind", "conflicts"], list.links.links.iter().map(row));
        if list.links.links.is_empty() {
            "this cluster has no links".clone_into(&mut text);
        }
        text.extend(list.attention.iter().map(|what| format!("\nattention: {what}")));
        text.extend(list.warnings.iter().map(|what| format!("\nwarning: {what}")));
        text
    })?;
    Ok(if list.attention.is_empty() { Exit::Ok } else { Exit::Warnings })
}

fn row(link: &LinkOverview) -> Vec<String> {
    let state = link
        .compared_keys
        .map_or_else(|| link.state.clone(), |keys| format!("{}, {}", link.state, counted(keys, "key")));
    let lacks = match link.rpo_ms.zip(link.rpo_records) {
        Some((_, 0)) => "nothing".to_owned(),
        Some((ms, writes)) => format!("{}, {}", at_most(ms), counted(writes, "write")),
        None => "unknown".to_owned(),
    };
    let behind = link.behind_ms.map_or_else(|| "unknown".to_owned(), size::millis);
    vec![link.name.clone(), state, lacks, behind, link.conflicts.to_string()]
}
