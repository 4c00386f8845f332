//! Calls for operators of linked clusters.

use mainstay_proto::v1;
use mainstay_proto::v1::links_client::LinksClient;

use crate::attempt::Attempt;
use crate::client::Client;
use crate::error::Result;
use crate::nodes::CallKind;
use crate::pipeline::MESSAGE_BYTES_MAX;
use crate::token::Connection;

impl Attempt {
    fn links(&self) -> LinksClient<Connection> {
        LinksClient::new(self.pipeline.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }
}

impl Client {
    /// Creates an invitation, with which one other cluster can join within an hour. Keep it secret.
    ///
    /// `name` names this cluster, and `addresses` say where the other one reaches it. If they are empty, the cluster keeps
    /// its name, and is reached where its nodes serve clients.
    ///
    /// # Errors
    /// `BAD_REQUEST` if an argument is invalid, or `REFUSED` if the cluster cannot have a link now.
    pub async fn invite_link(&self, name: &str, addresses: &[String]) -> Result<v1::Invitation> {
        self.invite_link_with(&v1::InviteRequest {
            name: name.to_owned(),
            addresses: addresses.to_vec(),
            insecure: false,
        })
        .await
    }

    /// Like [`Client::invite_link`], with all options.
    ///
    /// # Errors
    /// The same as [`Client::invite_link`].
    pub async fn invite_link_with(&self, request: &v1::InviteRequest) -> Result<v1::Invitation> {
        let call = |a: Attempt| async move { a.links().invite(a.request(request.clone())).await };
        Ok(self.at_primary(CallKind::Change, call).await?.into_inner())
    }

    /// Links this cluster with the one that has created an invitation. `name` and `addresses` are as for
    /// [`Client::invite_link`]. With `replace`, the keys of this cluster are replaced by those of the other one.
    ///
    /// A new cluster rejects reads and writes until it has all data. [`Client::links`] shows the progress.
    ///
    /// # Errors
    /// `REFUSED` if this cluster has keys and `replace` is false, or if the other cluster rejects the invitation.
    pub async fn join_link(
        &self,
        invitation: v1::Invitation,
        name: &str,
        addresses: &[String],
        replace: bool,
    ) -> Result<v1::JoinLinkResponse> {
        let name = name.to_owned();
        let addresses = addresses.to_vec();
        let invitation = Some(invitation);
        self.join_link_with(&v1::JoinLinkRequest { invitation, name, addresses, replace, insecure: false }).await
    }

    /// Like [`Client::join_link`], with all options.
    ///
    /// # Errors
    /// The same as [`Client::join_link`].
    pub async fn join_link_with(&self, request: &v1::JoinLinkRequest) -> Result<v1::JoinLinkResponse> {
        let call = |a: Attempt| async move { a.links().join(a.request(request.clone())).await };
        Ok(self.at_primary(CallKind::Change, call).await?.into_inner())
    }

    /// Lists the links of this cluster and their state.
    ///
    /// # Errors
    /// No primary was found in time.
    pub async fn links(&self) -> Result<v1::ListLinksResponse> {
        let call = |a: Attempt| async move { a.links().list_links(a.request(v1::ListLinksRequest {})).await };
        Ok(self.at_primary(CallKind::Query, call).await?.into_inner())
    }

    /// Removes a link from this cluster. Remove it at the other cluster, too.
    ///
    /// # Errors
    /// There is no such link.
    pub async fn remove_link(&self, name: &str) -> Result<()> {
        let request = &v1::RemoveLinkRequest { name: name.to_owned() };
        let call = |a: Attempt| async move { a.links().remove_link(a.request(request.clone())).await };
        self.at_primary(CallKind::Change, call).await.map(drop)
    }

    /// Starts to compare all keys with a linked cluster, and to pull what differs. [`Client::links`] shows the progress.
    ///
    /// # Errors
    /// There is no such link.
    pub async fn compare_link(&self, name: &str) -> Result<()> {
        let request = &v1::CompareLinkRequest { name: name.to_owned() };
        let call = |a: Attempt| async move { a.links().compare_link(a.request(request.clone())).await };
        self.at_primary(CallKind::Query, call).await.map(drop)
    }

    /// Returns a page of the values that lost a conflict. `from` is empty, or `next` of the previous page.
    ///
    /// # Errors
    /// No primary was found in time.
    pub async fn conflicts(&self, prefix: &[u8], from: &[u8]) -> Result<v1::ListConflictsResponse> {
        let request = &v1::ListConflictsRequest { prefix: prefix.to_vec().into(), from: from.to_vec().into() };
        let call = |a: Attempt| async move { a.links().list_conflicts(a.request(request.clone())).await };
        Ok(self.at_primary(CallKind::Query, call).await?.into_inner())
    }

    /// Writes a value again that lost a conflict.
    ///
    /// # Errors
    /// `CONDITION_FAILED` if the key has changed since the conflict and `force` is false, or there is no such conflict.
    pub async fn take_conflict(&self, id: &str, force: bool) -> Result<v1::TakeConflictResponse> {
        let request = &v1::TakeConflictRequest { id: id.to_owned(), force };
        let call = |a: Attempt| async move { a.links().take_conflict(a.request(request.clone())).await };
        Ok(self.at_primary(CallKind::Change, call).await?.into_inner())
    }
}
