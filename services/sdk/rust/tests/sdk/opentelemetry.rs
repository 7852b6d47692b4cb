//! Tests that events carry the sender's trace context, with OpenTelemetry used directly or through `tracing`.

use crate::support::{FakeServer, client, small_batch_options};
use meridian_sdk::{Event, Publisher, Trace};
use opentelemetry::trace::{FutureExt as _, TraceContextExt as _, Tracer as _, TracerProvider as _};
use opentelemetry::{Context, global};
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::Instrument as _;
use tracing_subscriber::prelude::*;

async fn start_server_and_publisher() -> (FakeServer, Publisher) {
    let server = FakeServer::start(1, 1);
    let publisher = client(&[server.endpoint()]).publisher("s", small_batch_options()).await.unwrap();
    (server, publisher)
}

/// Flushes the publisher and returns the trace of each stored event.
async fn stored_traces(server: &FakeServer, publisher: &Publisher) -> Vec<Option<Trace>> {
    publisher.flush().await.unwrap();
    server.stored_records(0).into_iter().map(|record| Trace::of(&record.event.headers)).collect()
}

#[tokio::test]
async fn event_carries_current_trace_context() {
    let (server, publisher) = start_server_and_publisher().await;
    let tracer = SdkTracerProvider::builder().build().tracer("service");
    let context = Context::new().with_span(tracer.start("request"));
    let span_context = context.span().span_context().clone();
    publisher.send(Event::new("outside")).await.unwrap();
    publisher.send(Event::new("inside")).with_context(context.clone()).await.unwrap();
    {
        let _guard = context.attach();
        publisher.try_send(Event::new("at once")).unwrap();
    }
    let traces = stored_traces(&server, &publisher).await;
    assert_eq!((traces.len(), &traces[0]), (3, &None));
    for trace in &traces[1..] {
        let restored_context = trace.as_ref().expect("a trace").to_context();
        let restored_span = restored_context.span().span_context().clone();
        assert_eq!(
            (restored_span.trace_id(), restored_span.span_id()),
            (span_context.trace_id(), span_context.span_id())
        );
        assert!(restored_span.is_sampled() && restored_span.is_remote());
    }
}

#[tokio::test]
async fn propagates_tracing_crate_spans() {
    let (server, publisher) = start_server_and_publisher().await;
    let provider = SdkTracerProvider::builder().build();
    global::set_tracer_provider(provider.clone());
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("service"));
    let _guard = tracing_subscriber::registry().with(layer).set_default();
    publisher.send(Event::new("x")).instrument(tracing::info_span!("request")).await.unwrap();
    let traces = stored_traces(&server, &publisher).await;
    assert!(traces[0].as_ref().is_some_and(|trace| trace.parent().is_sampled()), "{traces:?}");
}
