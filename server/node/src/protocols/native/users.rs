//! The gRPC service for managing users, `mainstay.v1.Users`. It only converts messages.

use mainstay_proto::v1;
use mainstay_status::format::plural::counted;
use tonic::{Request, Response, Status};

use super::{noted, status};
use crate::access::{AccessGate, AccountManager, Role};

/// Implements `mainstay.v1.Users`.
#[derive(Clone, Debug)]
pub struct UsersApi(pub AccountManager, pub AccessGate);

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl v1::users_server::Users for UsersApi {
    async fn create_user(&self, request: Request<v1::CreateUserRequest>) -> Answer<v1::CreateUserResponse> {
        // A prefix is a part of a key, so the audit log gets only their number.
        let r = noted(request, |r| {
            let keys = if r.prefixes.is_empty() { "all keys".to_owned() } else { counted(r.prefixes.len(), "prefix") };
            format!("user {:?}, role {:?}, {keys}", r.name, r.role)
        })?;
        self.1.check_allows_users().map_err(status)?;
        let prefixes = r.prefixes.into_iter().map(Into::into).collect();
        self.0.create_user(&r.name, &r.role, prefixes, r.replace).await.map_err(status)?;
        Ok(Response::new(v1::CreateUserResponse {}))
    }

    async fn set_quota(&self, request: Request<v1::SetQuotaRequest>) -> Answer<v1::Quota> {
        let r = noted(request, |r| format!("user {:?}", r.user))?;
        self.0.set_quota(&r).await.map(Response::new).map_err(status)
    }

    async fn list_users(&self, _: Request<v1::ListUsersRequest>) -> Answer<v1::ListUsersResponse> {
        let all = self.0.users().await.map_err(status)?;
        let users = all.users.into_values().collect();
        let tokens = all.tokens.into_values().collect();
        let certificate_role = Some(self.1.certificate_role().map_or("", Role::as_str).to_owned());
        Ok(Response::new(v1::ListUsersResponse { users, tokens, timeline: all.timeline, certificate_role }))
    }

    async fn create_token(&self, request: Request<v1::CreateTokenRequest>) -> Answer<v1::CreateTokenResponse> {
        let r = noted(request, |r| format!("user {:?}", r.user))?;
        self.0.create_token(&r.user).await.map(Response::new).map_err(status)
    }

    async fn set_password(&self, request: Request<v1::SetPasswordRequest>) -> Answer<v1::SetPasswordResponse> {
        let r = noted(request, |r| format!("user {:?}", r.user))?;
        self.0.set_password(&r.user, &r.password).await.map_err(status)?;
        Ok(Response::new(v1::SetPasswordResponse {}))
    }

    async fn revoke_tokens(&self, request: Request<v1::RevokeTokensRequest>) -> Answer<v1::RevokeTokensResponse> {
        let r = noted(request, |r| format!("{:?}", r.tokens))?;
        let revoked = self.0.revoke_tokens(&r.tokens).await.map_err(status)?;
        Ok(Response::new(v1::RevokeTokensResponse { revoked }))
    }

    async fn delete_user(&self, request: Request<v1::DeleteUserRequest>) -> Answer<v1::DeleteUserResponse> {
        let r = noted(request, |r| format!("user {:?}", r.name))?;
        self.0.delete_user(&r.name).await.map_err(status)?;
        Ok(Response::new(v1::DeleteUserResponse {}))
    }

    async fn confirm_users(&self, request: Request<v1::ConfirmUsersRequest>) -> Answer<v1::ConfirmUsersResponse> {
        let r = noted(request, |r| format!("users {:?}", r.names))?;
        self.0.confirm_users(&r.names).await.map_err(status)?;
        Ok(Response::new(v1::ConfirmUsersResponse {}))
    }
}
