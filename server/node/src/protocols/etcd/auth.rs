//! The service `Auth`. A login takes a password or a token, and returns a token that the cluster knows already. So it stores
//! nothing, and is valid on every node.

use mainstay_proto::etcd::auth_server::Auth;
use mainstay_proto::etcd::{AuthStatusRequest, AuthStatusResponse, AuthenticateRequest, AuthenticateResponse};
use mainstay_proto::typed::ErrorReason;
use tonic::{Request, Response, Status};

use super::EtcdApi;
use super::error::{Error, status};
use super::guard::AUTHENTICATE;
use crate::access::Credential;
use crate::service::Code;

#[tonic::async_trait]
impl Auth for EtcdApi {
    async fn auth_status(&self, _: Request<AuthStatusRequest>) -> Result<Response<AuthStatusResponse>, Status> {
        Ok(Response::new(AuthStatusResponse {
            header: self.header_now(),
            enabled: self.gate.checks_users(),
            auth_revision: 1,
        }))
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        if !self.gate.checks_users() {
            return Err(Error::AuthNotEnabled.into());
        }
        let AuthenticateRequest { name, password } = request.get_ref();
        let from = request.extensions().get();
        let token = self.gate.log_in(name, password.as_bytes(), from).await.map_err(status)?;
        let text = String::from_utf8_lossy(&token).into_owned();
        match self.gate.authenticate(Credential::Token(token), from, AUTHENTICATE).check_token_of(name) {
            Ok(()) => Ok(Response::new(AuthenticateResponse { header: self.header_now(), token: text })),
            // The password is right. With the code `Unauthenticated`, clients would log in again without end.
            Err(failure) if failure.reason == Some(ErrorReason::UserSuspended) => {
                Err(Status::invalid_argument(format!("mainstay: {failure}")))
            }
            Err(failure) if failure.code == Code::Unauthenticated => Err(Error::LoginFailed.into()),
            Err(failure) => Err(status(failure)),
        }
    }
}
