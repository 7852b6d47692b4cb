//! A span exporter that runs on the node's async runtime and logs lost spans at a limited rate. The wrapper is needed
//! because OpenTelemetry's export thread has no async runtime, and OpenTelemetry's logging would report every failure.

use std::sync::Arc;
use std::time::{Duration, Instant};

use opentelemetry_otlp::SpanExporter;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{SpanData, SpanExporter as Exporter};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::losses::TelemetryLossReporter;

/// Wraps the OTLP exporter and logs its failures at a limited rate.
#[derive(Debug)]
pub(super) struct LoggingExporter {
    exporter: Arc<SpanExporter>,
    runtime: Handle,
    collector_url: String,
    losses: Mutex<TelemetryLossReporter>,
}

impl LoggingExporter {
    /// Creates an exporter that uses the current tokio runtime.
    pub fn new(exporter: SpanExporter, collector_url: String) -> Self {
        let (exporter, losses) = (Arc::new(exporter), Mutex::default());
        Self { exporter, runtime: Handle::current(), collector_url, losses }
    }

    fn log_export_result(&self, span_count: u64, result: &OTelSdkResult) {
        let collector = &self.collector_url;
        match result {
            Ok(()) => {
                if let Some(lost) = self.losses.lock().record_recovery() {
                    tracing::info!(%collector, lost, "span export has recovered");
                }
            }
            Err(error) => {
                if let Some(lost) = self.losses.lock().record_loss(span_count, Instant::now()) {
                    tracing::warn!(%collector, lost, %error, "failed to export spans; spans are discarded until the collector accepts them again. \
                     Event delivery is not affected");
                }
            }
        }
    }
}

impl Exporter for LoggingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let (span_count, exporter) = (batch.len() as u64, self.exporter.clone());
        let export_task = self.runtime.spawn(async move { exporter.export(batch).await });
        let to_stopped_error = |_| Err(OTelSdkError::InternalFailure("the node has stopped".to_owned()));
        let result = export_task.await.unwrap_or_else(to_stopped_error);
        self.log_export_result(span_count, &result);
        result
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        // The resource is set before the first export, so the `Arc` is not shared yet.
        if let Some(exporter) = Arc::get_mut(&mut self.exporter) {
            exporter.set_resource(resource);
        }
    }
}
