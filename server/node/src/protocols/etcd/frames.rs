//! Splits the body of a gRPC request or response into its messages, without decoding them.

use axum::body::Body;
use axum::http::HeaderMap;
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use tonic::{Code, Status};

use super::error::Error;

/// Each message follows a flag for compression and its length.
pub(super) const PREFIX_BYTES: usize = 5;

/// Returns the prefix of a message with this length.
pub(super) fn prefix(length: usize) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes();
    [0, a, b, c, d]
}

pub(super) struct MessageReader {
    body: Body,
    buffer: BytesMut,
    bytes_max: usize,
}

impl MessageReader {
    pub(super) fn new(body: Body, bytes_max: usize) -> Self {
        Self { body, buffer: BytesMut::new(), bytes_max }
    }

    /// Reads the response of a service, which has limited its messages already. Fails if the call was refused.
    pub(super) fn of_response(response: Response) -> Result<Self, Status> {
        check(response.headers())?;
        Ok(Self::new(response.into_body(), usize::MAX))
    }

    /// Returns the next message with its prefix, or the status with which the call has failed.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some([_, length @ ..]) = self.buffer.first_chunk::<PREFIX_BYTES>() {
                let length = u32::from_be_bytes(*length) as usize;
                if length > self.bytes_max {
                    return Err(Error::RequestTooLarge.into());
                }
                if self.buffer.len() == PREFIX_BYTES + length {
                    // An idle stream must not keep the memory of its largest message.
                    return Ok(Some(std::mem::take(&mut self.buffer).freeze()));
                }
                if self.buffer.len() > PREFIX_BYTES + length {
                    return Ok(Some(self.buffer.split_to(PREFIX_BYTES + length).freeze()));
                }
            }
            let Some(part) = self.body.frame().await else {
                let unfinished = || Status::invalid_argument("the stream ends in the middle of a message");
                return if self.buffer.is_empty() { Ok(None) } else { Err(unfinished()) };
            };
            let part = part.map_err(|e| Status::from_error(e.into()))?;
            part.trailers_ref().map(check).transpose()?;
            self.buffer.extend_from_slice(&part.into_data().unwrap_or_default());
        }
    }

    /// Returns the messages as a stream, which ends after an error.
    pub(super) fn into_stream(self) -> impl futures::Stream<Item = Result<Bytes, Status>> {
        futures::stream::try_unfold(self, |mut frames| async { Ok(frames.next().await?.map(|frame| (frame, frames))) })
    }
}

fn check(headers: &HeaderMap) -> Result<(), Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok).map_or(Ok(()), Err)
}
