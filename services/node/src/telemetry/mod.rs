//! Exports spans of sampled events to an OTLP collector.
//!
//! The gateway and the shards report each processing step of a batch. A batch with sampled events gets a span that
//! links to those events' traces, and latency metrics get trace exemplars. Tracing never delays or modifies a batch:
//! under overload, batches pass untraced.
//!
//! ```text
//! gateway, shards ──▶ queue ──▶ batch inspection thread ──▶ OpenTelemetry's queue and thread ──▶ collector
//! ```

mod collector;
mod logging_exporter;
mod losses;
mod queue;
mod spans;

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use meridian_batch::{
    BatchLimits, BatchStage, CompletedBatchStage, OptionalBatchStageTracer, TraceSampledEvent,
    find_trace_sampled_events,
};
use meridian_gateway::gateway::stream_counts::qualified_stream_name;
use meridian_metadata::CatalogHandle;
use meridian_mirror::NodeIdentity;
use meridian_transport::metrics::{Metrics, TraceLabel};
use meridian_types::{Lane, Offset};
use opentelemetry::trace::{Span as _, Tracer as _, TracerProvider as _};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider};

use self::logging_exporter::LoggingExporter;
use self::queue::{TraceStepQueue, TraceStepReceiver};
use self::spans::{MAX_SPAN_LINKS, StreamAndOriginNames, build_span};
use crate::config::{NodeConfig, TelemetrySection};

/// How long a stopping node waits for the remaining spans to be exported.
const SPAN_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Applies the `OTEL_…` environment variables to the configuration.
pub fn apply_env_overrides(config: NodeConfig) -> NodeConfig {
    // Warn only if tracing was requested, because otherwise the `OTEL_…` variables are meant for other programs.
    let is_tracing_requested = config.telemetry.traces
        || std::env::var("OTEL_TRACES_EXPORTER").is_ok_and(|name| name.trim() == "otlp");
    let (telemetry, warnings) = config.telemetry.with_env_overrides(|name| std::env::var(name).ok());
    for reason in warnings.iter().filter(|_| is_tracing_requested) {
        tracing::warn!("ignoring an OpenTelemetry environment variable: {reason}");
    }
    NodeConfig { telemetry, ..config }
}

/// The node's tracing pipeline, or `None` if tracing is disabled.
#[derive(Default)]
pub struct Telemetry(Option<TracingPipeline>);

struct TracingPipeline {
    queue: Arc<TraceStepQueue>,
    thread: JoinHandle<()>,
    provider: SdkTracerProvider,
}

impl Telemetry {
    /// Starts tracing if it is enabled. Requires a tokio runtime. On failure, logs the error and leaves tracing
    /// disabled.
    pub fn start(
        config: &NodeConfig,
        local_node: &NodeIdentity,
        catalog: &CatalogHandle,
        metrics: &Arc<Metrics>,
    ) -> Self {
        if !config.telemetry.traces {
            return Self::default();
        }
        match TracingPipeline::start(config, local_node, catalog, metrics) {
            Ok(pipeline) => Self(Some(pipeline)),
            Err(reason) => {
                tracing::error!(reason, "tracing is disabled; fix [telemetry] and restart the node");
                Self::default()
            }
        }
    }

    /// The sink to which each processing step of a batch (publish, commit, mirror, deliver) is reported.
    pub fn step_tracer(&self) -> OptionalBatchStageTracer {
        self.0.as_ref().map(|pipeline| pipeline.queue.clone() as _)
    }

    /// Exports the remaining spans, waiting at most [`SPAN_FLUSH_TIMEOUT`].
    pub async fn stop(self) {
        let Some(TracingPipeline { queue, thread, provider }) = self.0 else { return };
        queue.close();
        let flush_task = tokio::task::spawn_blocking(move || {
            let _ = thread.join();
            // The exporter has already logged any failure.
            let _ = provider.shutdown_with_timeout(SPAN_FLUSH_TIMEOUT);
        });
        let _ = tokio::time::timeout(SPAN_FLUSH_TIMEOUT, flush_task).await;
    }
}

impl TracingPipeline {
    fn start(
        config: &NodeConfig,
        local_node: &NodeIdentity,
        catalog: &CatalogHandle,
        metrics: &Arc<Metrics>,
    ) -> Result<Self, String> {
        let TelemetrySection { ca: ca_path, .. } = &config.telemetry;
        let ca_path = ca_path.as_deref().map(|file| config.resolve_path(file));
        let address = config.telemetry.collector_url()?;
        let exporter = collector::build_exporter(&config.telemetry, &address, ca_path)?;
        let exporter = LoggingExporter::new(exporter, address.to_string());
        let provider = SdkTracerProvider::builder()
            .with_resource(node_otel_resource(local_node))
            // Keep every span, because spans are created only for events that their producer has marked as sampled.
            .with_sampler(Sampler::AlwaysOn)
            .with_batch_exporter(exporter)
            .build();
        let (queue, steps) = TraceStepQueue::new();
        let observer = BatchTracer {
            tracer: provider.tracer("meridian"),
            catalog: catalog.clone(),
            metrics: metrics.clone(),
        };
        let thread = std::thread::Builder::new().name("traces".to_owned());
        let thread = thread.spawn(move || observer.run(steps)).map_err(|error| error.to_string())?;
        tracing::info!(collector = %address, "tracing is enabled for sampled events");
        Ok(Self { queue, thread, provider })
    }
}

/// The node's resource attributes. OpenTelemetry's environment variables take precedence.
fn node_otel_resource(local_node: &NodeIdentity) -> Resource {
    let env_resource = Resource::builder().build();
    let defaults = [
        KeyValue::new("service.name", "meridian"),
        KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        KeyValue::new("service.instance.id", local_node.disk.to_string()),
        KeyValue::new("meridian.region", local_node.region.to_string()),
        KeyValue::new("meridian.node", i64::from(local_node.node.0)),
    ];
    let is_overridden = |defaults: &KeyValue| {
        env_resource
            .get_ref(&defaults.key)
            .is_some_and(|value| !value.as_str().starts_with("unknown_service"))
    };
    Resource::builder()
        .with_attributes(defaults.into_iter().filter(|defaults| !is_overridden(defaults)))
        .build()
}

/// Inspects batches and creates spans for their sampled events.
struct BatchTracer {
    tracer: SdkTracer,
    catalog: CatalogHandle,
    metrics: Arc<Metrics>,
}

impl BatchTracer {
    fn run(self, steps: TraceStepReceiver) {
        steps.for_each(|step| self.trace_step(&step));
    }

    fn trace_step(&self, step: &CompletedBatchStage) {
        let sampled_batch_events = sampled_events(step);
        self.record_latency(step, sampled_batch_events.first());
        if sampled_batch_events.is_empty() {
            return;
        }
        let span = build_span(step, &sampled_batch_events, self.stream_and_origin_names(step.lane));
        let mut span = self.tracer.build_with_context(span, &Context::new());
        span.end_with_timestamp(step.started_at + step.duration);
    }

    fn record_latency(&self, step: &CompletedBatchStage, event: Option<&TraceSampledEvent>) {
        let Some(latency) = step.latency else { return };
        let trace_label =
            event.map(|event| TraceLabel { trace_id: format!("{:032x}", event.trace_context.trace_id) });
        let exemplar_time = trace_label.is_some().then(SystemTime::now);
        let histogram = match step.stage {
            BatchStage::Publish => &self.metrics.publish_seconds,
            BatchStage::Deliver => &self.metrics.end_to_end_seconds,
            BatchStage::Commit | BatchStage::Mirror => return,
        };
        histogram.observe(latency.as_secs_f64(), trace_label, exemplar_time);
    }

    fn stream_and_origin_names(&self, lane: Lane) -> StreamAndOriginNames {
        let catalog = self.catalog.state();
        let origin = catalog.region(lane.origin.region).map(|region| region.name.to_string());
        StreamAndOriginNames {
            stream: qualified_stream_name(&catalog, lane.stream),
            origin: origin.unwrap_or_default(),
        }
    }
}

/// Returns up to `MAX_SPAN_LINKS` events of the batch that their producers marked for tracing. Decoding errors are
/// ignored, because the batch's readers report them.
fn sampled_events(step: &CompletedBatchStage) -> Vec<TraceSampledEvent> {
    let is_delivered_in_step = |index: u32, time| {
        Offset(step.base_offset.0.saturating_add(index.into())) >= step.first_traced_offset
            && step.min_traced_timestamp.is_none_or(|earliest_time| time >= earliest_time)
    };
    find_trace_sampled_events(
        &step.batch,
        &BatchLimits::FOR_STORED_BATCHES,
        MAX_SPAN_LINKS,
        is_delivered_in_step,
    )
    .unwrap_or_default()
}
