//! `mainstay link invite` and `join`. An invitation is one line of text, so that it survives a copy between terminals.

#![expect(clippy::disallowed_methods, reason = "the operator's file, not one of the store")]

use std::io::{IsTerminal, Read};

use anyhow::Context;
use clap::Args;
use mainstay_client::Client;
use mainstay_node::codes::Exit;
use mainstay_proto::v1::{Invitation, InviteRequest, JoinLinkRequest};
use mainstay_status::format::plural::counted_as;
use mainstay_status::format::text::{base64, unbase64};
use mainstay_status::format::{size, time};
use mainstay_status::links::{name, warnings};
use prost::Message;
use serde::Serialize;

use super::{CompareOutput, until_compared};
use crate::GlobalArgs;
use crate::failure::usage;
use crate::output::{self, OutputFormat};

/// The start of an invitation. The rest is the message `Invitation` in Base64.
const START: &str = "mainstay-invitation:";
const FILE_BYTES_MAX: u64 = 4 << 20;

/// This cluster's side of a link.
#[derive(Debug, Args)]
struct SideArgs {
    /// Name of this cluster, such as eu [default: its current name, or the start of its ID]
    #[arg(long)]
    name: Option<String>,
    /// Where the other cluster reaches this one, separated by commas [default: where the nodes serve clients]
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    addresses: Vec<String>,
    /// Allow that the other cluster lacks the TLS or the users of this one, which exposes all keys to its callers
    #[arg(long)]
    insecure: bool,
}

/// Print an invitation that one other cluster can use within an hour
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay link invite --name eu > us.invite
  mainstay link invite --name eu --addresses eu.example.com:7400 > us.invite

Keep the invitation secret: the cluster that joins can read and change all keys.")]
pub struct InviteArgs {
    #[command(flatten)]
    this: SideArgs,
}

/// Link this cluster with the one that printed an invitation
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay link join us.invite --name us
  mainstay link join us.invite --name us --replace  # if this cluster has keys

A new cluster gets the data of the other one, and rejects reads and writes until it has all of it. This continues if you
interrupt the command.")]
pub struct JoinArgs {
    /// The file with the invitation; - reads stdin
    file: std::path::PathBuf,
    #[command(flatten)]
    this: SideArgs,
    /// Replace the keys of this cluster with those of the other one, unless it is still in the group
    #[arg(long)]
    replace: bool,
    /// Do not ask before --replace. Without a terminal, the command never asks
    #[arg(long)]
    yes: bool,
}

pub(super) async fn invite(global: &GlobalArgs, client: &Client, args: InviteArgs) -> anyhow::Result<Exit> {
    #[derive(Serialize)]
    struct InviteOutput<'a> {
        invitation: &'a str,
        name: &'a str,
        addresses: &'a [String],
        expires: &'a str,
    }
    let SideArgs { name: own_name, addresses, insecure } = args.this;
    let invitation =
        client.invite_link_with(&InviteRequest { name: own_name.unwrap_or_default(), addresses, insecure }).await?;
    let text = format!("{START}{}", base64(&invitation.encode_to_vec()));
    let expires = time::utc_seconds(invitation.expires_us);
    let contact = invitation.contact.unwrap_or_default();
    let name = name(contact.cluster.as_ref());
    let invited = InviteOutput { invitation: &text, name, addresses: &contact.addresses, expires: &expires };
    // Only the invitation goes to stdout, so that it can be redirected to a file.
    output::print(global.output, &invited, || text.clone())?;
    if global.output == OutputFormat::Table {
        let addresses = contact.addresses.join(", ");
        output::eprint(format!(
            "one cluster can join {name} at {addresses} until {expires}; keep the invitation secret"
        ));
    }
    Ok(Exit::Ok)
}

pub(super) async fn join(global: &GlobalArgs, client: &Client, args: JoinArgs) -> anyhow::Result<Exit> {
    #[derive(Serialize)]
    struct JoinOutput<'a> {
        #[serde(flatten)]
        compared: CompareOutput<'a>,
        kept_data: bool,
    }
    let invitation = read(&args.file.to_string_lossy())?;
    if args.replace && std::io::stdin().is_terminal() && std::io::stderr().is_terminal() {
        let other = name(invitation.contact.as_ref().and_then(|contact| contact.cluster.as_ref()));
        let question = format!(
            "Replace all keys of this cluster with those of {other}? Unless it is still in that group, its own keys are deleted."
        );
        if !output::confirm(&question, args.yes)? {
            output::eprint("nothing was changed");
            return Ok(Exit::Failed);
        }
    }
    let request = JoinLinkRequest {
        invitation: Some(invitation),
        name: args.this.name.unwrap_or_default(),
        addresses: args.this.addresses,
        replace: args.replace,
        insecure: args.this.insecure,
    };
    let joined = client.join_link_with(&request).await?;
    let link = &joined.link;
    warnings(&client.links().await?).iter().for_each(|warning| output::eprint(format!("warning: {warning}")));
    let c = until_compared(global, client, link).await?;
    output::print(
        global.output,
        &JoinOutput { compared: CompareOutput::new(link, c), kept_data: joined.kept_data },
        || {
            let kept =
                if joined.kept_data { "; this cluster was in the group already, so it has kept its data" } else { "" };
            format!(
                "linked with {link}: {} pulled or deleted here, {} received{kept}",
                counted_as(c.differences, "key was", "keys were"),
                size::bytes(c.bytes)
            )
        },
    )?;
    Ok(Exit::Ok)
}

fn read(file: &str) -> anyhow::Result<Invitation> {
    let mut bytes = Vec::new();
    let read = match file {
        "-" => std::io::stdin().take(FILE_BYTES_MAX).read_to_end(&mut bytes),
        path => std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)),
    };
    if file.starts_with(START) {
        return Err(usage("pass the invitation in a file, or with - on stdin, because other users can see arguments"));
    }
    let text = read.and_then(|_| mainstay_status::format::file::decode(&bytes, "the invitation"));
    parse(&text.with_context(|| format!("cannot read {file}"))?)
        .ok_or_else(|| usage(format!("{file} contains no complete invitation; `mainstay link invite` prints one")))
}

/// Finds an invitation in a text, which may also be the output of `link invite -o json`.
fn parse(text: &str) -> Option<Invitation> {
    let (_, rest) = text.split_once(START)?;
    let encoded = rest.split(|c: char| c.is_whitespace() || c == '"').next()?;
    Invitation::decode(&unbase64(encoded)?[..]).ok().filter(|invitation| invitation.expires_us > 0)
}
