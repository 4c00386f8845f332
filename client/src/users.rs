//! Calls for managing the users of a cluster.

use mainstay_proto::v1;
use mainstay_proto::v1::users_client::UsersClient;

use crate::attempt::Attempt;
use crate::client::Client;
use crate::error::Result;
use crate::nodes::CallKind;
use crate::pipeline::MESSAGE_BYTES_MAX;
use crate::token::Connection;

impl Attempt {
    fn users(&self) -> UsersClient<Connection> {
        UsersClient::new(self.pipeline.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }
}

impl Client {
    /// Creates a user with a role: `admin`, `read-write`, `read-only`, `backup` or `monitor`. If there are `prefixes`, the
    /// user can only use keys with one of them. With `replace`, changes an existing user instead.
    ///
    /// # Errors
    /// `BAD_REQUEST` if the user exists, or with `replace` if it does not, or if an argument is invalid.
    pub async fn create_user(&self, name: &str, role: &str, prefixes: &[Vec<u8>], replace: bool) -> Result<()> {
        let prefixes = prefixes.iter().map(|p| p.clone().into()).collect();
        let request = v1::CreateUserRequest { name: name.to_owned(), role: role.to_owned(), prefixes, replace };
        let call = |a: Attempt| {
            let request = request.clone();
            async move { a.users().create_user(a.request(request)).await }
        };
        self.at_primary(CallKind::Change, call).await.map(drop)
    }

    /// Changes the limits of a user that are set in `request`; 0 removes a limit. Returns the whole quota.
    ///
    /// # Errors
    /// `BAD_REQUEST` if there is no such user, or `REFUSED` while the cluster has nodes of a release without quotas.
    pub async fn set_quota(&self, request: v1::SetQuotaRequest) -> Result<v1::Quota> {
        let call = |a: Attempt| {
            let request = request.clone();
            async move { a.users().set_quota(a.request(request)).await }
        };
        Ok(self.at_primary(CallKind::Change, call).await?.into_inner())
    }

    /// Lists all users and their tokens, without the secrets.
    ///
    /// # Errors
    /// No primary was found in time.
    pub async fn users(&self) -> Result<v1::ListUsersResponse> {
        let call = |a: Attempt| async move { a.users().list_users(a.request(v1::ListUsersRequest {})).await };
        Ok(self.at_primary(CallKind::Query, call).await?.into_inner())
    }

    /// Creates a token of a user. Store it now: the cluster has only its hash. If the first response is lost, the user has
    /// a second token that nobody knows.
    ///
    /// # Errors
    /// `BAD_REQUEST` if there is no such user, or `LIMIT` if the user has too many tokens.
    pub async fn create_token(&self, user: &str) -> Result<v1::CreateTokenResponse> {
        let call = |a: Attempt| {
            let request = v1::CreateTokenRequest { user: user.to_owned() };
            async move { a.users().create_token(a.request(request)).await }
        };
        Ok(self.at_primary(CallKind::Change, call).await?.into_inner())
    }

    /// Gives a user a password for HTTP and the etcd API, instead of an earlier one. It is listed and revoked as the token
    /// `USER:password`.
    ///
    /// # Errors
    /// `BAD_REQUEST` if there is no such user, or if the password is empty or too long.
    pub async fn set_password(&self, user: &str, password: &str) -> Result<()> {
        let call = |a: Attempt| {
            let request = v1::SetPasswordRequest { user: user.to_owned(), password: password.to_owned() };
            async move { a.users().set_password(a.request(request)).await }
        };
        self.at_primary(CallKind::Change, call).await.map(drop)
    }

    /// Revokes the token with this ID, or all tokens of the user with this name. Returns the IDs of the revoked tokens.
    ///
    /// # Errors
    /// `BAD_REQUEST` if there is neither such a token nor such a user.
    pub async fn revoke_tokens(&self, which: &str) -> Result<Vec<String>> {
        let call = |a: Attempt| {
            let request = v1::RevokeTokensRequest { tokens: which.to_owned() };
            async move { a.users().revoke_tokens(a.request(request)).await }
        };
        Ok(self.at_primary(CallKind::Change, call).await?.into_inner().revoked)
    }

    /// Deletes a user and all tokens of the user.
    ///
    /// # Errors
    /// `BAD_REQUEST` if there is no such user.
    pub async fn delete_user(&self, name: &str) -> Result<()> {
        let call = |a: Attempt| {
            let request = v1::DeleteUserRequest { name: name.to_owned() };
            async move { a.users().delete_user(a.request(request)).await }
        };
        self.at_primary(CallKind::Change, call).await.map(drop)
    }

    /// Lets suspended users in again. Check first that [`Client::users`] lists no user and no token that was deleted.
    ///
    /// # Errors
    /// `BAD_REQUEST` if there is no such user.
    pub async fn confirm_users(&self, names: &[String]) -> Result<()> {
        let call = |a: Attempt| {
            let request = v1::ConfirmUsersRequest { names: names.to_vec() };
            async move { a.users().confirm_users(a.request(request)).await }
        };
        self.at_primary(CallKind::Change, call).await.map(drop)
    }
}
