//! Builds the span for one processing step of a batch (publish, commit, mirror or deliver), following OpenTelemetry's
//! semantic conventions for messaging.

use meridian_batch::{BatchStage, CompletedBatchStage, TraceContext, TraceSampledEvent};
use opentelemetry::KeyValue;
use opentelemetry::trace::{
    Link, SpanBuilder, SpanContext, SpanId, SpanKind, TraceFlags, TraceId, TraceState,
};

/// Maximum number of events that a batch's span links to.
pub(super) const MAX_SPAN_LINKS: usize = 128;

/// The stream and region names for a lane's numeric ids.
pub(super) struct StreamAndOriginNames {
    /// The stream's name.
    pub stream: String,
    /// The name of the origin region.
    pub origin: String,
}

/// Builds a root span with links to the sampled events, which may belong to many different traces.
pub(super) fn build_span(
    step: &CompletedBatchStage,
    sampled: &[TraceSampledEvent],
    names: StreamAndOriginNames,
) -> SpanBuilder {
    let (operation, kind, operation_type) = match step.stage {
        BatchStage::Publish => ("publish", SpanKind::Server, Some("send")),
        BatchStage::Commit => ("commit", SpanKind::Internal, None),
        BatchStage::Mirror => ("mirror", SpanKind::Internal, None),
        BatchStage::Deliver => ("deliver", SpanKind::Server, Some("receive")),
    };
    let mut attributes = vec![
        KeyValue::new("messaging.system", "meridian"),
        KeyValue::new("messaging.operation.name", operation),
        KeyValue::new("messaging.destination.name", names.stream.clone()),
        KeyValue::new("messaging.destination.partition.id", step.lane.partition.to_string()),
        KeyValue::new("meridian.origin", names.origin),
    ];
    attributes.extend(operation_type.map(|kind| KeyValue::new("messaging.operation.type", kind)));
    let message_id_attribute = |event: &TraceSampledEvent| {
        let offset = step.base_offset.plus(event.index_in_batch.into());
        KeyValue::new("messaging.message.id", format!("{}/{offset}", step.lane))
    };
    if step.event_count > 1 {
        attributes.push(KeyValue::new("messaging.batch.message_count", i64::from(step.event_count)));
    } else {
        attributes.extend(sampled.first().map(message_id_attribute));
    }
    let links = sampled
        .iter()
        .map(|event| Link::new(span_context(&event.trace_context), vec![message_id_attribute(event)], 0));
    SpanBuilder::from_name(format!("{operation} {}", names.stream))
        .with_kind(kind)
        .with_start_time(step.started_at)
        .with_attributes(attributes)
        .with_links(links.collect())
}

fn span_context(context: &TraceContext) -> SpanContext {
    SpanContext::new(
        TraceId::from_bytes(context.trace_id.to_be_bytes()),
        SpanId::from_bytes(context.span_id.to_be_bytes()),
        TraceFlags::new(context.flags),
        true,
        TraceState::default(),
    )
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use bytes::Bytes;
    use meridian_types::{Lane, Offset, Partition};

    use super::*;

    fn test_span(step: BatchStage, event_count: u32, sampled: &[u32]) -> SpanBuilder {
        let lane = Lane { partition: Partition(3), ..Lane::default() };
        let (base_offset, first_traced_offset) = (Offset(40), Offset(40));
        let (started_at, duration) = (SystemTime::UNIX_EPOCH, Duration::ZERO);
        let batch = Bytes::new();
        let step = CompletedBatchStage {
            stage: step,
            lane,
            base_offset,
            event_count,
            batch,
            first_traced_offset,
            min_traced_timestamp: None,
            started_at,
            duration,
            latency: None,
        };
        let to_sampled_event = |index: &u32| TraceSampledEvent {
            index_in_batch: *index,
            trace_context: TraceContext { trace_id: 7, span_id: u64::from(*index) + 1, flags: 1 },
        };
        let sampled: Vec<_> = sampled.iter().map(to_sampled_event).collect();
        build_span(&step, &sampled, StreamAndOriginNames { stream: "orders".into(), origin: "us".into() })
    }

    fn attribute(attributes: &[KeyValue], name: &str) -> Option<String> {
        attributes
            .iter()
            .find(|attribute| attribute.key.as_str() == name)
            .map(|attribute| attribute.value.to_string())
    }

    #[test]
    fn span_has_messaging_attributes() {
        let span = test_span(BatchStage::Deliver, 5, &[1, 4]);
        assert_eq!((&*span.name, span.span_kind), ("deliver orders", Some(SpanKind::Server)));
        let attributes = span.attributes.unwrap();
        for (name, value) in [
            ("messaging.system", "meridian"),
            ("messaging.operation.name", "deliver"),
            ("messaging.operation.type", "receive"),
            ("messaging.destination.name", "orders"),
            ("messaging.destination.partition.id", "3"),
            ("messaging.batch.message_count", "5"),
            ("meridian.origin", "us"),
        ] {
            assert_eq!(attribute(&attributes, name).as_deref(), Some(value), "{name}");
        }
        assert_eq!(attribute(&attributes, "messaging.message.id"), None, "a batch has many");
    }

    #[test]
    fn span_links_to_each_sampled_event() {
        let links = test_span(BatchStage::Commit, 5, &[1, 4]).links.unwrap();
        let linked_ids: Vec<_> = links
            .iter()
            .map(|link| {
                let context = &link.span_context;
                assert!(context.is_remote() && context.is_sampled());
                assert_eq!(context.trace_id().to_string(), format!("{:032x}", 7));
                (context.span_id().to_string(), attribute(&link.attributes, "messaging.message.id").unwrap())
            })
            .collect();
        let lane = Lane { partition: Partition(3), ..Lane::default() };
        assert_eq!(
            linked_ids,
            [(format!("{:016x}", 2), format!("{lane}/41")), (format!("{:016x}", 5), format!("{lane}/44"))]
        );
    }

    #[test]
    fn single_event_span_has_message_id() {
        let attributes = test_span(BatchStage::Mirror, 1, &[0]).attributes.unwrap();
        assert!(attribute(&attributes, "messaging.message.id").unwrap().ends_with("/40"));
        assert_eq!(attribute(&attributes, "messaging.batch.message_count"), None);
        assert_eq!(attribute(&attributes, "messaging.operation.type"), None);
    }
}
