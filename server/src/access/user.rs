//! `mainstay user`: the users of a cluster and their tokens.

use std::collections::BTreeSet;
use std::io::{IsTerminal, Read, Write};

use anyhow::Context;
use clap::{Args, Subcommand};
use mainstay_client::{ListUsersResponse, Quota};
use mainstay_node::access::{Permissions, Role};
use mainstay_node::codes::Exit;
use mainstay_status::format::file;
use mainstay_status::format::text::{JsonBytes, escaped};
use mainstay_status::format::time;
use serde::Serialize;

use super::quota::{self, QuotaArgs};
use crate::failure::{Hint, usage};
use crate::output::{self, OutputFormat, confirm, eprint};
use crate::{GlobalArgs, connect};

/// Create and revoke users and their tokens
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  mainstay user create billing --role read-write --prefix billing/
  mainstay user token billing > billing.token
  mainstay user list
  mainstay user revoke billing:1f0c6b2a

Nodes authenticate users if they have TLS, or the setting access.users. Other nodes trust every caller.")]
pub enum UserCommand {
    /// Create a user, or change one
    Create(CreateArgs),
    /// Limit the load that a user may cause on each node
    Quota(QuotaArgs),
    /// List the users and their tokens
    #[command(after_help = "\
Examples:
  mainstay user list
  mainstay user list -o json")]
    List,
    /// Create a token and print it; the older ones stay valid until you revoke them
    Token(TokenArgs),
    /// Give a user a password, which is read from stdin
    Password(PasswordArgs),
    /// Revoke a token, or all tokens of a user
    Revoke(RevokeArgs),
    /// Delete a user and all their tokens
    Delete(DeleteArgs),
    /// Reactivate the users after a restore
    Confirm(ConfirmArgs),
}

/// Create a user, or change one
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay user create billing --role read-write --prefix billing/
  mainstay user create prometheus --role monitor
  mainstay user create billing --role read-only --prefix billing/ --replace  # its tokens stay valid

The user needs a token (`mainstay user token NAME`) or a certificate (`mainstay cert create-client NAME`).")]
pub struct CreateArgs {
    /// Name of the user
    name: String,
    /// What the user may do
    #[arg(long, value_enum)]
    role: Role,
    /// The user may only use keys that start with this; repeat it for several prefixes [default: all keys]
    #[arg(long, value_name = "PREFIX")]
    prefix: Vec<String>,
    /// Change the role and the prefixes of an existing user
    #[arg(long)]
    replace: bool,
    /// With --replace: let a user who has prefixes use all keys
    #[arg(long, requires = "replace", conflicts_with = "prefix")]
    all: bool,
}

/// Create a token and print it; the older ones stay valid until you revoke them
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay user token billing > billing.token
  mainstay get billing/1 --tls-ca certs/ca.crt --token-file billing.token")]
pub struct TokenArgs {
    /// Name of the user
    name: String,
}

/// Give a user a password, which is read from stdin
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay user password billing < billing.password
  mainstay user revoke billing:password

Clients of etcd and of HTTP can log in with it. It replaces an earlier password, and ends the logins with that.")]
pub struct PasswordArgs {
    /// Name of the user
    name: String,
}

/// Revoke a token, or all tokens of a user
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay user revoke billing:1f0c6b2a  # one token; `mainstay user list` shows the IDs
  mainstay user revoke billing           # all tokens of the user")]
pub struct RevokeArgs {
    /// ID of a token, or name of a user
    #[arg(value_name = "NAME|TOKEN-ID")]
    which: String,
}

/// Delete a user and all their tokens
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay user delete billing

A certificate with this name is still valid, but allows nothing until the user exists again. With the setting
access.certificate_role, it gets that role instead, and this command refuses if it would gain rights by that.")]
pub struct DeleteArgs {
    /// Name of the user
    name: String,
    /// Delete the user even if a certificate with this name gains rights by that
    #[arg(long)]
    force: bool,
}

/// Reactivate the users after a restore
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay user confirm  # lists the suspended users and asks

After a restore, and after `mainstay cluster promote --accept-loss`, users and tokens may exist again that you had
deleted. So the cluster suspends all users until you have looked at the list. Administrators with a certificate, or with
the token of access.admin_token_file, are not affected.")]
pub struct ConfirmArgs {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

#[derive(Serialize)]
struct UserRow<'a> {
    name: &'a str,
    role: &'a str,
    prefixes: Vec<JsonBytes<'a>>,
    suspended: bool,
    #[serde(serialize_with = "quota::serialize")]
    quota: Quota,
    tokens: Vec<Token<'a>>,
}

#[derive(Serialize)]
struct Token<'a> {
    id: &'a str,
    created: String,
}

#[derive(Serialize)]
struct List<'a> {
    users: Vec<UserRow<'a>>,
}

impl<'a> List<'a> {
    fn new(all: &'a ListUsersResponse) -> Self {
        let users = all.users.iter().map(|user| {
            let tokens = all.tokens.iter().filter(|t| t.user == user.name);
            UserRow {
                name: &user.name,
                role: &user.role,
                prefixes: user.prefixes.iter().map(|p| JsonBytes(p)).collect(),
                suspended: user.timeline != all.timeline,
                quota: user.quota.unwrap_or_default(),
                tokens: tokens.map(|t| Token { id: &t.id, created: time::utc(t.created_us) }).collect(),
            }
        });
        Self { users: users.collect() }
    }

    fn table(&self) -> String {
        let rows = self.users.iter().flat_map(|user| {
            let prefixes: Vec<_> = user.prefixes.iter().map(|p| escaped(p.0)).collect();
            let prefixes = if prefixes.is_empty() { "-".to_owned() } else { prefixes.join(" ") };
            let state = if user.suspended { "suspended" } else { "active" };
            let quota = quota::text(user.quota).unwrap_or_else(|| "-".to_owned());
            let row = move |token: &str, created: &str| {
                [user.name, user.role, &prefixes, state, token, created, &quota].map(str::to_owned).to_vec()
            };
            match &user.tokens[..] {
                [] => vec![row("-", "-")],
                tokens => tokens.iter().map(|t| row(t.id, &t.created)).collect(),
            }
        });
        output::table(&["user", "role", "prefixes", "state", "token", "created", "quota"], rows)
    }
}

pub(crate) async fn run(global: &GlobalArgs, command: UserCommand) -> anyhow::Result<Exit> {
    let client = connect::client(global)?;
    let done = match command {
        UserCommand::Create(a) => {
            if a.replace && a.role.has_keys() && a.prefix.is_empty() && !a.all {
                check_has_no_prefixes(&client.users().await?, &a.name)?;
            }
            let prefixes: Vec<_> = a.prefix.into_iter().map(String::into_bytes).collect();
            client.create_user(&a.name, a.role.as_str(), &prefixes, a.replace).await?;
            let what = if a.replace { "changed" } else { "created" };
            format!("{what} user {}", a.name)
        }
        UserCommand::Quota(a) => quota::set(&client, a).await?,
        UserCommand::List => {
            let all = client.users().await?;
            let list = List::new(&all);
            output::print(global.output, &list, || list.table())?;
            return Ok(Exit::Ok);
        }
        UserCommand::Token(a) => return token(global, &client, &a.name).await,
        UserCommand::Password(a) => {
            let password = read_password()?;
            client.set_password(&a.name, &password).await?;
            if let Some(weakness) = weakness(&password) {
                eprint(format!(
                    "warning: this password is easy to guess, because it has {weakness}; create a better one with \
                     `openssl rand -base64 24`, or use a token"
                ));
            }
            format!("set the password of {}", a.name)
        }
        UserCommand::Revoke(a) => {
            let revoked = client.revoke_tokens(&a.which).await?;
            if revoked.is_empty() {
                format!("{} has no tokens", a.which)
            } else {
                format!("revoked {}", revoked.join(", "))
            }
        }
        UserCommand::Delete(a) => {
            if let Some(refusal) = gained_rights(&client.users().await?, &a.name).filter(|_| !a.force) {
                return Err(refusal.into());
            }
            client.delete_user(&a.name).await?;
            format!("deleted user {}", a.name)
        }
        UserCommand::Confirm(a) => return confirm_users(global, &client, a.yes).await,
    };
    report(global, &done)
}

/// Fails if a change without `--prefix` would give a user all keys.
fn check_has_no_prefixes(all: &ListUsersResponse, name: &str) -> Result<(), Hint> {
    let Some(user) = all.users.iter().find(|user| user.name == name && !user.prefixes.is_empty()) else {
        return Ok(());
    };
    let prefixes: Vec<_> = user.prefixes.iter().map(|prefix| escaped(prefix)).collect();
    Err(Hint {
        what: format!("the user {name} would get all keys instead of those that start with {}", prefixes.join(" or ")),
        next: "repeat each prefix with --prefix, or pass --all".to_owned(),
        exit: Exit::Failed,
    })
}

/// Says what a certificate with the name of a user gains when the user is deleted.
fn gained_rights(all: &ListUsersResponse, name: &str) -> Option<Hint> {
    let user = all.users.iter().find(|user| user.name == name)?;
    let default = all.certificate_role();
    let prefixes = user.prefixes.iter().map(|prefix| prefix.to_vec()).collect();
    // A suspended user may do nothing.
    let role = Role::parse(&user.role).filter(|_| user.timeline == all.timeline);
    let had = role.map(|role| Permissions { role, prefixes, ..Permissions::ALL });
    let is_covered = had.zip(Role::parse(default)).is_some_and(|(had, default)| had.cover(default));
    (!default.is_empty() && !is_covered).then(|| Hint {
        what: format!(
            "a certificate with the name {name} would gain rights: access.certificate_role gives it the role {default}, without prefixes"
        ),
        next: format!(
            "to keep it from the keys, run `mainstay user create {name} --role monitor --replace`; if there is no such certificate, add --force"
        ),
        exit: Exit::Failed,
    })
}

/// Reads the first line of stdin.
fn read_password() -> anyhow::Result<String> {
    if std::io::stdin().is_terminal() {
        return Err(usage("a terminal would show the password; pass it in a file or a pipe"));
    }
    let mut bytes = Vec::new();
    let text = std::io::stdin().take(4096).read_to_end(&mut bytes).and_then(|_| file::decode(&bytes, "the password"));
    let text = text.context("cannot read the password from stdin")?;
    Ok(text.lines().next().unwrap_or_default().trim_end_matches('\r').to_owned())
}

/// Says why a password is weak. It is only a warning, because a program that moves in from etcd may be unable to change its own.
fn weakness(password: &str) -> Option<&'static str> {
    // NIST SP 800-63B asks for this length if there is no second factor.
    if password.chars().count() < 15 {
        return Some("fewer than 15 characters");
    }
    (password.chars().collect::<BTreeSet<_>>().len() < 6).then_some("fewer than 6 different characters")
}

fn report(global: &GlobalArgs, done: &str) -> anyhow::Result<Exit> {
    #[derive(Serialize)]
    struct DoneOutput<'a> {
        done: &'a str,
    }
    output::print(global.output, &DoneOutput { done }, || done.to_owned())?;
    Ok(Exit::Ok)
}

async fn token(global: &GlobalArgs, client: &mainstay_client::Client, user: &str) -> anyhow::Result<Exit> {
    #[derive(Serialize)]
    struct TokenOutput<'a> {
        id: &'a str,
        token: &'a str,
    }
    let created = client.create_token(user).await?;
    // Only the token goes to stdout, so that it can be redirected to a file.
    output::print(global.output, &TokenOutput { id: &created.id, token: &created.token }, || created.token.clone())?;
    if global.output == OutputFormat::Table {
        eprint(format!("this is token {}; store it now, it cannot be shown again", created.id));
    }
    Ok(Exit::Ok)
}

async fn confirm_users(global: &GlobalArgs, client: &mainstay_client::Client, yes: bool) -> anyhow::Result<Exit> {
    let all = client.users().await?;
    let mut list = List::new(&all);
    list.users.retain(|user| user.suspended);
    if list.users.is_empty() {
        return report(global, "no user is suspended");
    }
    if !yes {
        let mut err = std::io::stderr();
        writeln!(err, "{}\n", list.table())?;
        writeln!(err, "Delete users and revoke tokens that must no longer be valid before you continue.")?;
        writeln!(err, "If the nodes have access.certificate_role, the certificate of a deleted user gets that role.")?;
    }
    if !confirm("Let these users in again?", yes)? {
        return report(global, "nothing was changed");
    }
    let names: Vec<_> = list.users.iter().map(|user| user.name.to_owned()).collect();
    client.confirm_users(&names).await?;
    report(global, &format!("confirmed {}", names.join(", ")))
}

#[cfg(test)]
mod tests {
    use mainstay_proto::v1::User;

    use super::*;

    #[test]
    fn a_certificate_gains_rights_if_the_default_role_allows_more_than_its_user() {
        for (role, prefixes, timeline, default, warns) in [
            ("read-only", 0, 1, "", false),
            ("read-only", 0, 1, "read-write", true),
            ("read-write", 0, 1, "read-write", false),
            ("read-write", 1, 1, "read-only", true),
            ("read-write", 1, 1, "monitor", false),
            ("backup", 0, 1, "read-only", true),
            ("admin", 0, 1, "read-write", false),
            // A suspended user.
            ("admin", 0, 2, "read-write", true),
        ] {
            let user = User {
                name: "u".into(),
                role: role.into(),
                prefixes: vec!["p".into(); prefixes],
                timeline,
                quota: None,
            };
            let certificate_role = Some(default.to_owned());
            let all = ListUsersResponse { users: vec![user], tokens: Vec::new(), timeline: 1, certificate_role };
            assert_eq!(gained_rights(&all, "u").is_some(), warns, "{all:?}");
        }
    }
}
