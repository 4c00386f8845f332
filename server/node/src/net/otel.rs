//! Sends the spans of requests to an OpenTelemetry collector, with the cargo feature `otel`.
//!
//! The SDK sends them from a thread of its own, and drops new spans while its queue is full. So a collector that is slow
//! or away never delays a request.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use mainstay_tasks::spawn_blocking;
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{SpanKind, TracerProvider};
use opentelemetry_otlp::WithExportConfig;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use tonic::codegen::http::{HeaderMap, HeaderName};
use tracing::{Span, Subscriber};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::registry::LookupSpan;

/// The standard variables for the address of the collector. The first one that is set counts.
const ENDPOINTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];

/// Maximum time to send the last spans when the node stops.
const LAST_SPANS_TIMEOUT: Duration = Duration::from_secs(1);

static PROVIDER: OnceLock<SdkTracerProvider> = OnceLock::new();

/// Returns a layer that sends the spans of requests, or `None` if the environment names no collector.
///
/// # Errors
/// The address of the collector is invalid.
pub fn layer<S>() -> anyhow::Result<Option<impl Layer<S>>>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let address = |name: &&str| std::env::var(name).ok().filter(|address| !address.is_empty());
    let Some(endpoint) = ENDPOINTS.iter().find_map(address) else { return Ok(None) };
    if !endpoint.starts_with("http://") {
        anyhow::bail!(
            "cannot send traces to {endpoint}: the address must start with http://, because TLS is not supported"
        );
    }
    let collector = opentelemetry_otlp::SpanExporter::builder().with_tonic().with_endpoint(&endpoint).build();
    let collector = collector.with_context(|| format!("cannot send traces to {endpoint}"))?;
    let exporter = Exporter { collector, endpoint, is_failing: AtomicBool::new(false) };
    let resource = Resource::builder();
    let has_name = std::env::var_os("OTEL_SERVICE_NAME").is_some();
    let resource = if has_name { resource } else { resource.with_service_name("mainstay") };
    let provider = SdkTracerProvider::builder().with_resource(resource.build()).with_batch_exporter(exporter).build();
    let tracer = provider.tracer("mainstay");
    let _ = PROVIDER.set(provider);
    // The protocols log why a request failed, which the collector gets with the span.
    let modules = ["mainstay::net::trace", "mainstay::protocols"];
    let requests = Targets::new().with_targets(modules.map(|module| (module, LevelFilter::DEBUG)));
    let layer = tracing_opentelemetry::layer().with_tracer(tracer).with_location(false).with_threads(false);
    Ok(Some(layer.with_filter(requests)))
}

/// Makes the span of a request a part of the trace in its headers.
pub(crate) fn continue_trace(span: &Span, headers: &HeaderMap) {
    // This fails if no collector is configured, and then the span is not sent.
    let _ = span.set_parent(TraceContextPropagator::new().extract(&Headers(headers)));
}

/// Sends the spans that are left. Gives up after a second.
pub async fn finish() {
    if let Some(provider) = PROVIDER.get() {
        // This blocks the thread. A failure was logged by the exporter.
        let _ = spawn_blocking(|| provider.shutdown_with_timeout(LAST_SPANS_TIMEOUT)).await;
    }
}

struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(HeaderName::as_str).collect()
    }
}

/// Sends spans to the collector. Of several failures in a row, logs only the first.
#[derive(Debug)]
struct Exporter {
    collector: opentelemetry_otlp::SpanExporter,
    endpoint: String,
    is_failing: AtomicBool,
}

impl SpanExporter for Exporter {
    async fn export(&self, mut batch: Vec<SpanData>) -> OTelSdkResult {
        for span in &mut batch {
            // OpenTelemetry names the span of a gRPC request after its method.
            span.span_kind = SpanKind::Server;
            if let Some(method) = span.attributes.iter().find(|a| a.key.as_str() == "method") {
                span.name = method.value.as_str().trim_start_matches('/').to_owned().into();
            }
        }
        let result = self.collector.export(batch).await;
        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        match &result {
            Err(e) if !was_failing => {
                tracing::warn!(endpoint = self.endpoint, error = %e, "cannot send traces, so they are lost");
            }
            Ok(()) if was_failing => tracing::info!(endpoint = self.endpoint, "the collector receives traces again"),
            _ => {}
        }
        result
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.collector.set_resource(resource);
    }
}
