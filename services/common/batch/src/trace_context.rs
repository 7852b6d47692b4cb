//! Parses and formats the W3C Trace Context in an event's headers (https://www.w3.org/TR/trace-context/).

use std::fmt;
use std::str::FromStr;

/// The header that identifies the trace and the parent span.
pub const TRACEPARENT_HEADER: &str = "traceparent";
/// The header with vendor-specific trace data.
pub const TRACESTATE_HEADER: &str = "tracestate";

/// The flag bit that marks a trace as sampled.
const TRACE_SAMPLED_FLAG: u8 = 1;
/// The length of a version 00 `traceparent` value, in bytes.
const TRACEPARENT_V0_LENGTH: usize = 55;

/// A parsed W3C `traceparent` header, which identifies the span that produced an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TraceContext {
    /// The trace id. Never 0.
    pub trace_id: u128,
    /// The span id. Never 0.
    pub span_id: u64,
    /// The trace flags, as received.
    pub flags: u8,
}

impl TraceContext {
    /// Returns whether the producer sampled the trace.
    pub const fn is_sampled(&self) -> bool {
        self.flags & TRACE_SAMPLED_FLAG != 0
    }
}

/// The error for an invalid `traceparent` value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid traceparent: expected a value such as \
     00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01, with non-zero ids"
)]
#[doc(alias = "ParseTraceContextError")]
pub struct NoTraceContext;

impl FromStr for TraceContext {
    type Err = NoTraceContext;

    fn from_str(text: &str) -> Result<Self, NoTraceContext> {
        let is_hex = |part: &str| part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        let mut parts = text.splitn(5, '-');
        let mut take_hex_field = |length| parts.next().filter(|part| part.len() == length && is_hex(part));
        let (version, trace, span, flags) =
            (take_hex_field(2), take_hex_field(32), take_hex_field(16), take_hex_field(2));
        let (Some(version), Some(trace), Some(span), Some(flags)) = (version, trace, span, flags) else {
            return Err(NoTraceContext);
        };
        // Version `ff` is invalid. Only version 00 has a fixed length, because later versions may append fields.
        if version == "ff" || version == "00" && text.len() != TRACEPARENT_V0_LENGTH {
            return Err(NoTraceContext);
        }
        let context = Self {
            trace_id: u128::from_str_radix(trace, 16).map_err(|_| NoTraceContext)?,
            span_id: u64::from_str_radix(span, 16).map_err(|_| NoTraceContext)?,
            flags: u8::from_str_radix(flags, 16).map_err(|_| NoTraceContext)?,
        };
        if context.trace_id == 0 || context.span_id == 0 { Err(NoTraceContext) } else { Ok(context) }
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace_id, self.span_id, self.flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID_TRACEPARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn parses_and_formats_valid_traceparent() {
        let context: TraceContext = VALID_TRACEPARENT.parse().unwrap();
        assert!(context.is_sampled());
        assert_eq!((context.span_id, context.to_string().as_str()), (0xf0_67aa_0ba9_02b7, VALID_TRACEPARENT));
        assert!(!VALID_TRACEPARENT.replace("-01", "-02").parse::<TraceContext>().unwrap().is_sampled());
        let future_version_traceparent = VALID_TRACEPARENT.replacen("00", "cc", 1) + "-what-comes-later";
        assert_eq!(
            future_version_traceparent
                .parse::<TraceContext>()
                .map(|future_version_traceparent| future_version_traceparent.trace_id),
            Ok(context.trace_id)
        );
    }

    #[test]
    fn rejects_invalid_traceparent() {
        for invalid_value in [
            "",
            "00",
            &VALID_TRACEPARENT[..54],
            &format!("{VALID_TRACEPARENT}0"),
            &format!("{VALID_TRACEPARENT}-"),
            &VALID_TRACEPARENT.to_uppercase(),
            &VALID_TRACEPARENT.replacen("00", "ff", 1),
            &VALID_TRACEPARENT.replacen("4b", "+b", 1),
            &VALID_TRACEPARENT.replace("4bf92f3577b34da6a3ce929d0e0e4736", &"0".repeat(32)),
            &VALID_TRACEPARENT.replace("00f067aa0ba902b7", &"0".repeat(16)),
            &VALID_TRACEPARENT.replacen("4bf9", "é9", 1),
        ] {
            assert_eq!(invalid_value.parse::<TraceContext>(), Err(NoTraceContext), "{invalid_value}");
        }
    }
}
