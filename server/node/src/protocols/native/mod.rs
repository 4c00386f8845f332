//! The gRPC services for clients and operators.
//!
//! They convert requests into calls of [`crate::service`], and results into responses. Decisions belong in `service`.

pub mod admin;
pub(crate) mod forward;
pub mod health;
pub mod kv;
mod limit;
mod parts;
mod pipeline;
pub mod users;

pub use limit::ClientLimits;
use mainstay_proto::v1::{CurrentKey, ErrorDetail};
use prost::Message;
use tonic::{Code as GrpcCode, Request, Status};
use tonic_reflection::server::v1::{ServerReflection, ServerReflectionServer};

use super::counted::with_ending;
use super::guard;
use crate::service::Failure;
use crate::service::traffic::Ending;

/// Describes an administrative action for the audit log. Returns the message.
pub(super) fn noted<T>(request: Request<T>, object: impl FnOnce(&T) -> String) -> Result<T, Status> {
    let caller = guard::caller(request.extensions()).map_err(status)?;
    let message = request.into_inner();
    caller.note(object(&message));
    Ok(message)
}

/// Returns the gRPC reflection service. It tells tools such as `grpcurl` which services the port for clients has.
///
/// # Errors
/// The committed description of the services is damaged.
pub fn reflection() -> anyhow::Result<ServerReflectionServer<impl ServerReflection>> {
    let services = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(mainstay_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
    Ok(services.build_v1()?)
}

/// Converts a failure into a gRPC status with an [`ErrorDetail`].
#[must_use]
pub fn status(f: Failure) -> Status {
    tracing::debug!(code = f.code.as_str(), "a request failed");
    let grpc = GrpcCode::from_i32(f.code.meaning().grpc);
    let message = f.message.clone();
    let ending = Ending::Failed(f.counted_code());
    let detail = ErrorDetail { message: String::new(), ..detail(f) };
    with_ending(Status::with_details(grpc, message, detail.encode_to_vec().into()), ending)
}

fn detail(f: Failure) -> ErrorDetail {
    ErrorDetail {
        code: f.code.as_str().to_owned(),
        reason: f.reason.map(|reason| reason.to_string()).unwrap_or_default(),
        class: f.class.as_str().to_owned(),
        primary: f.primary,
        epoch: f.epoch,
        current: f.current.map(|c| CurrentKey {
            condition: c.condition,
            version: c.version.0,
            value: c.value.map(Into::into),
        }),
        message: f.message,
    }
}

#[cfg(test)]
mod tests {
    use mainstay_engine::{Error, Lsn};
    use tonic::Code as Grpc;

    use super::*;

    fn wire(e: Error) -> (Grpc, ErrorDetail) {
        let status = status(e.into());
        (status.code(), ErrorDetail::decode(status.details()).unwrap())
    }

    #[test]
    fn an_unknown_outcome_is_indeterminate_and_a_rejected_write_is_not_executed() {
        let (grpc, detail) = wire(Error::Indeterminate { lsn: Lsn(7), why: "the disk failed".into() });
        assert_eq!(
            (grpc, detail.code.as_str(), detail.class.as_str()),
            (Grpc::Unknown, "INDETERMINATE", "indeterminate")
        );
        let (grpc, detail) = wire(Error::Overloaded { outstanding: 16_384, bytes: 1 });
        assert_eq!(
            (grpc, detail.code.as_str(), detail.class.as_str()),
            (Grpc::ResourceExhausted, "OVERLOADED", "not_executed")
        );
    }
}
