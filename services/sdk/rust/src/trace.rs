//! An event's W3C Trace Context, carried in its `traceparent` and `tracestate` headers.

use meridian_batch::{Header, NoTraceContext, TRACEPARENT_HEADER, TRACESTATE_HEADER, TraceContext};

/// The W3C trace context of an event.
///
/// With the `opentelemetry` feature, a publisher takes the trace from the current `opentelemetry::Context`. A consumer
/// converts it back to a context with `Trace::to_context`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trace {
    traceparent: TraceContext,
    tracestate: String,
}

impl Trace {
    /// Parses the values of the `traceparent` and `tracestate` headers. Pass an empty `state` if there is none.
    ///
    /// # Errors
    /// [`NoTraceContext`] if `parent` is not a valid `traceparent` value.
    pub fn new(parent: &str, state: &str) -> Result<Self, NoTraceContext> {
        Ok(Self { traceparent: parent.parse()?, tracestate: state.to_owned() })
    }

    /// Extracts the trace from an event's headers. Returns `None` if they contain no trace.
    pub fn of(headers: &[Header]) -> Option<Self> {
        let header_value = |key: &str| {
            let header = headers.iter().find(|header| header.key == key)?;
            std::str::from_utf8(header.value.as_deref()?).ok()
        };
        Self::new(header_value(TRACEPARENT_HEADER)?, header_value(TRACESTATE_HEADER).unwrap_or_default()).ok()
    }

    /// Returns the span in which the event was produced.
    pub fn parent(&self) -> TraceContext {
        self.traceparent
    }

    /// Returns the vendor-specific `tracestate` value, which is usually empty.
    pub fn state(&self) -> &str {
        &self.tracestate
    }

    /// Appends the trace headers, unless `headers` already has a `traceparent`.
    pub(crate) fn add_to_headers(&self, headers: &mut Vec<Header>) {
        if headers.iter().any(|header| header.key == TRACEPARENT_HEADER) {
            return;
        }
        let new_header = |key: &str, value: String| Header { key: key.to_owned(), value: Some(value.into()) };
        headers.push(new_header(TRACEPARENT_HEADER, self.traceparent.to_string()));
        if !self.tracestate.is_empty() {
            headers.push(new_header(TRACESTATE_HEADER, self.tracestate.clone()));
        }
    }
}

#[cfg(feature = "opentelemetry")]
mod with_opentelemetry {
    use opentelemetry::Context;
    use opentelemetry::trace::{SpanContext, SpanId, TraceContextExt as _, TraceFlags, TraceId, TraceState};

    use super::{Trace, TraceContext};

    impl Trace {
        /// Returns the trace of the current span, if there is one.
        pub fn current() -> Option<Self> {
            Context::map_current(|context| {
                let span = context.span();
                let span = span.span_context();
                span.is_valid().then(|| Self {
                    traceparent: TraceContext {
                        trace_id: u128::from_be_bytes(span.trace_id().to_bytes()),
                        span_id: u64::from_be_bytes(span.span_id().to_bytes()),
                        flags: span.trace_flags().to_u8(),
                    },
                    tracestate: span.trace_state().header(),
                })
            })
        }

        /// Returns the context of the span that produced the event, for use as a span link or parent.
        pub fn to_context(&self) -> Context {
            let TraceContext { trace_id, span_id, flags } = self.traceparent;
            Context::new().with_remote_span_context(SpanContext::new(
                TraceId::from_bytes(trace_id.to_be_bytes()),
                SpanId::from_bytes(span_id.to_be_bytes()),
                TraceFlags::new(flags),
                true,
                // Ignore an invalid `tracestate`.
                self.tracestate.parse().unwrap_or_else(|_| TraceState::default()),
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_TRACEPARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn trace_round_trips_through_headers() {
        for state in ["", "vendor=1,other=2"] {
            let (trace, mut headers) = (Trace::new(SAMPLE_TRACEPARENT, state).unwrap(), Vec::new());
            trace.add_to_headers(&mut headers);
            assert_eq!(headers.len(), if state.is_empty() { 1 } else { 2 });
            assert_eq!(Trace::of(&headers), Some(trace));
        }
        assert_eq!(Trace::of(&[]), None);
        let invalid_header = Header { key: TRACEPARENT_HEADER.to_owned(), value: Some("nonsense".into()) };
        assert_eq!(Trace::of(&[invalid_header]), None);
    }

    #[test]
    fn does_not_overwrite_existing_traceparent() {
        let existing_header = Header {
            key: TRACEPARENT_HEADER.to_owned(),
            value: Some(SAMPLE_TRACEPARENT.replace("-01", "-00").into()),
        };
        let mut headers = vec![existing_header.clone()];
        Trace::new(SAMPLE_TRACEPARENT, "vendor=1").unwrap().add_to_headers(&mut headers);
        assert_eq!(headers, [existing_header]);
    }
}
