//! The service `Auth`. The password of a user is one of its tokens, and a login returns that token. So a login stores
//! nothing, and is valid on every node.

use mainstay_proto::etcd::auth_server::Auth;
use mainstay_proto::etcd::{AuthStatusRequest, AuthStatusResponse, AuthenticateRequest, AuthenticateResponse};
use tonic::{Request, Response, Status};

use super::Etcd;
use super::error::{Error, status};
use super::guard::AUTHENTICATE;
use crate::access::Login;
use crate::service::Code;

#[tonic::async_trait]
impl Auth for Etcd {
    async fn auth_status(&self, _: Request<AuthStatusRequest>) -> Result<Response<AuthStatusResponse>, Status> {
        Ok(Response::new(AuthStatusResponse {
            header: self.header_now(),
            enabled: self.node.tls.is_some(),
            auth_revision: 1,
        }))
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        if self.node.tls.is_none() {
            return Err(Error::AuthNotEnabled.into());
        }
        let token = request.get_ref().password.trim_ascii();
        let caller = self.gate.authenticate(Login::Token(token.into()), request.extensions().get(), AUTHENTICATE);
        match caller.check_token_of(&request.get_ref().name) {
            Ok(()) => Ok(Response::new(AuthenticateResponse { header: self.header_now(), token: token.to_owned() })),
            Err(failure) if failure.code == Code::Unauthenticated => Err(Error::LoginFailed.into()),
            Err(failure) => Err(status(failure)),
        }
    }
}
