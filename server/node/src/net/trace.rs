//! The trace context of requests. A request with the W3C header `traceparent` gets a span, so that log lines about it
//! contain the trace ID of the application.

use tonic::codegen::http::Request;
use tracing::Span;

/// Returns the span of a request, or none if its sender does not trace it.
pub(crate) fn span<B>(request: &Request<B>) -> Span {
    let header = request.headers().get("traceparent").and_then(|h| h.to_str().ok());
    let Some(trace_id) = header.and_then(trace_id) else { return Span::none() };
    let span = tracing::info_span!("request", trace_id, method = request.uri().path());
    #[cfg(feature = "otel")]
    super::otel::continue_trace(&span, request.headers());
    span
}

/// Returns the trace ID in a header such as `00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01`.
fn trace_id(header: &str) -> Option<&str> {
    let parts: Vec<&str> = header.splitn(5, '-').collect();
    let is_hex = |text: &str| text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    let is_valid = parts.iter().take(4).map(|p| p.len()).eq([2, 32, 16, 2]) && parts.iter().take(4).all(|p| is_hex(p));
    parts.get(1).copied().filter(|id| is_valid && id.bytes().any(|b| b != b'0'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_header_has_a_trace_id() {
        let id = "4bf92f3577b34da6a3ce929d0e0e4736";
        assert_eq!(trace_id(&format!("00-{id}-00f067aa0ba902b7-01")), Some(id));
        assert_eq!(trace_id(&format!("01-{id}-00f067aa0ba902b7-01-later")), Some(id), "later versions may have more");
        let zero = "0".repeat(32);
        for bad in ["", id, &format!("00-{id}-00f067aa0ba902b7"), &format!("00-{zero}-00f067aa0ba902b7-01")] {
            assert_eq!(trace_id(bad), None, "{bad}");
        }
        assert_eq!(trace_id(&format!("00-{}-00f067aa0ba902b7-01", id.to_uppercase())), None);
    }
}
