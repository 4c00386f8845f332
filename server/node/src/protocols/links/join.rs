//! The steps with which two clusters create a link. Each gives the other one a user that can only follow.
//!
//! The joining cluster first asks without changing anything, so that a refusal does not use up the invitation.

use std::sync::Arc;
use std::time::Duration;

use mainstay_proto::v1::{
    AcceptRequest, AcceptResponse, Invitation, InviteRequest, JoinLinkRequest, JoinLinkResponse, LinkContact,
};
use mainstay_status::links::Protection;
use tokio::time::{Instant, sleep, timeout};

use super::dial::{add_primary, dial, failure, more_telling, no_answer};
use super::{ACCEPT_BYTES_MAX, LinksApi};
use crate::access::{Role, secret};
use crate::service::{Code, Failure, RetryClass};

/// Maximum time to look for the primary of the inviting cluster, and to wait for one of its answers.
const PATIENCE: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

fn user_of(cluster: &str) -> String {
    format!("link-{cluster}")
}

async fn accept_at(address: &str, ca: &[u8], request: AcceptRequest) -> Result<AcceptResponse, Failure> {
    let answer =
        timeout(PATIENCE, dial(address, ca, Arc::default())?.accept(request)).await.map_err(|_| no_answer(address))?;
    answer.map(tonic::Response::into_inner).map_err(|status| failure(address, &status))
}

/// What the primary of the inviting cluster has answered.
struct PrimaryAnswer {
    address: String,
    group: AcceptResponse,
}

/// Sends a request that changes nothing to the primary of a cluster.
async fn ask(cluster: &LinkContact, request: &AcceptRequest) -> Result<PrimaryAnswer, Failure> {
    let end = Instant::now() + PATIENCE;
    loop {
        let mut addresses = cluster.addresses.clone();
        let mut tried = 0;
        let mut worst = None;
        while let Some(address) = addresses.get(tried).cloned() {
            match accept_at(&address, &cluster.ca, request.clone()).await {
                Ok(group) => return Ok(PrimaryAnswer { address, group }),
                Err(failure) => {
                    add_primary(&mut addresses, cluster, &failure);
                    worst = Some(more_telling(worst, failure));
                    tried += 1;
                }
            }
        }
        let worst = worst.unwrap_or_else(|| Failure::bad("it has no address"));
        if worst.class == RetryClass::NeverRetry || Instant::now() >= end {
            // The client must not take this for a failure of the cluster that it has called.
            return Err(Failure::bad(format!("cannot join the inviting cluster: {worst}")));
        }
        sleep(RETRY_PAUSE).await;
    }
}

impl LinksApi {
    async fn contact(&self, name: &str, addresses: Vec<String>) -> Result<LinkContact, Failure> {
        let ca = self.node.tls.as_ref().map(|tls| tls.ca()).unwrap_or_default();
        if ca.len() > ACCEPT_BYTES_MAX / 2 {
            let text = format!("for a link, the file with the CA can have at most {} bytes", ACCEPT_BYTES_MAX / 2);
            return Err(Failure::limit_exceeded(text));
        }
        Ok(LinkContact {
            checks_users: Some(self.node.checks_users),
            anonymous_role: self.anonymous_role().to_owned(),
            ..self.node.links.link_contact(name, addresses, ca).await?
        })
    }

    /// Returns whether the user of a link exists. Fails if a user with another role has its name.
    async fn has_user(&self, cluster: &str) -> Result<bool, Failure> {
        let name = user_of(cluster);
        match self.accounts.users().await?.users.get(&name) {
            Some(user) if user.role != Role::Link.as_str() => {
                Err(Failure::bad(format!("the user {name} exists already; give the cluster another name")))
            }
            user => Ok(user.is_some()),
        }
    }

    pub(super) async fn delete_user(&self, cluster: &str) -> Result<(), Failure> {
        match self.has_user(cluster).await {
            Ok(true) => self.accounts.delete_user(&user_of(cluster)).await,
            Err(failure) if failure.code != Code::BadRequest => Err(failure),
            _ => Ok(()),
        }
    }

    /// Creates the user with which a cluster reads from this one, instead of an earlier one. Returns its token.
    async fn create_user(&self, cluster: &str) -> Result<String, Failure> {
        self.delete_user(cluster).await?;
        self.accounts.create_user(&user_of(cluster), Role::Link.as_str(), Vec::new(), false).await?;
        Ok(self.accounts.create_token(&user_of(cluster)).await?.token)
    }

    pub(super) async fn create_invitation(&self, request: InviteRequest) -> Result<Invitation, Failure> {
        let contact = self.contact(&request.name, request.addresses).await?;
        let secret = secret()?;
        let expiry = self.node.links.invite(&request.name, &secret, request.insecure).await?;
        Ok(Invitation { contact: Some(contact), secret, expires_us: expiry.0 })
    }

    fn anonymous_role(&self) -> &str {
        self.node.configuration.get("access.anonymous_role").map_or("", String::as_str)
    }

    /// Says how another cluster protects its keys less than this one.
    fn exposure(&self, other: &LinkContact) -> Option<&'static str> {
        let here = Protection::new(self.node.tls.is_some(), Some(self.node.checks_users), self.anonymous_role());
        here.lacking_in(Protection::new(!other.ca.is_empty(), other.checks_users, &other.anonymous_role))
    }

    /// Redeems an invitation. Runs in the inviting cluster.
    pub(super) async fn redeem(&self, request: AcceptRequest) -> Result<AcceptResponse, Failure> {
        let links = &self.node.links;
        let exposure = request.contact.as_ref().and_then(|other| self.exposure(other));
        let mut answer = links.accept_link(&AcceptRequest { dry_run: true, ..request.clone() }, exposure).await?;
        let name = request.contact.as_ref().and_then(|c| c.cluster.as_ref()).map_or("", |c| &c.name);
        self.has_user(name).await?;
        if !request.dry_run {
            // Only the call that has used up the invitation gets a token.
            answer = links.accept_link(&request, exposure).await?;
            answer.token = self.create_user(name).await?;
            tracing::info!(link = name, "a cluster has joined with an invitation");
        }
        Ok(answer)
    }

    /// Creates a link with an invitation. Runs in the joining cluster.
    pub(super) async fn join_group(&self, request: JoinLinkRequest) -> Result<JoinLinkResponse, Failure> {
        let links = &self.node.links;
        let Invitation { contact, secret, .. } = request.invitation.unwrap_or_default();
        let mut own = self.contact(&request.name, request.addresses).await?;
        let inviter = links.check_inviter(&own, contact.as_ref()).await?;
        let contact = LinkContact { insecure: request.insecure, ..contact.unwrap_or_default() };
        if let Some(why) = self.exposure(&contact).filter(|_| !request.insecure) {
            return Err(Failure::bad(format!(
                "the inviting cluster {why}, so it would expose the keys of this one. Protect both in the same way, or allow that with \
                 `mainstay link join --insecure`"
            )));
        }
        self.has_user(&inviter.name).await?;
        let question = AcceptRequest { secret, contact: Some(own.clone()), dry_run: true, ..AcceptRequest::default() };
        let PrimaryAnswer { address, group } = ask(&contact, &question).await?;
        let plan = links.plan_join(&own, &inviter, &group, request.replace).await?;
        own.cluster = Some(plan.cluster.clone());
        let link_id = plan.link_id;
        let token = self.create_user(&inviter.name).await?;
        let accept = AcceptRequest { contact: Some(own), dry_run: false, token, link_id, ..question };
        let store = async {
            let accepted = accept_at(&address, &contact.ca, accept).await?;
            links.join_link(&plan, contact.clone(), accepted.token).await
        };
        store.await.map_err(|failure| {
            let text = format!("the link may exist in only one cluster; join again with a new invitation ({failure})");
            Failure::new(Code::Indeterminate, RetryClass::Indeterminate, text)
        })?;
        Ok(JoinLinkResponse { link: inviter.name, kept_data: plan.keeps_data })
    }
}
