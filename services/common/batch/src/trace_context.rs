//! Parses and formats the W3C Trace Context in an event's headers (https://www.w3.org/TR/trace-context/).

use std::fmt;
use std::str::FromStr;

/// The header that identifies the trace and the parent span.
pub const TRACEPARENT: &str = "traceparent";
/// The header with vendor-specific trace data.
pub const TRACESTATE: &str = "tracestate";

/// The flag bit that marks a trace as sampled.
const SAMPLED_FLAG: u8 = 1;
/// The length of a version 00 `traceparent` value, in bytes.
const VERSION_0_LENGTH: usize = 55;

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
        self.flags & SAMPLED_FLAG != 0
    }
}

/// The error for an invalid `traceparent` value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid traceparent: expected a value such as \
     00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01, with non-zero ids"
)]
pub struct NoTraceContext;

impl FromStr for TraceContext {
    type Err = NoTraceContext;

    fn from_str(text: &str) -> Result<Self, NoTraceContext> {
        let is_hex = |part: &str| part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        let mut parts = text.splitn(5, '-');
        let mut next = |length| parts.next().filter(|part| part.len() == length && is_hex(part));
        let (version, trace, span, flags) = (next(2), next(32), next(16), next(2));
        let (Some(version), Some(trace), Some(span), Some(flags)) = (version, trace, span, flags) else {
            return Err(NoTraceContext);
        };
        // Version `ff` is invalid. Only version 00 has a fixed length, because later versions may append fields.
        if version == "ff" || version == "00" && text.len() != VERSION_0_LENGTH {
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

    const VALID: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn parses_and_formats_valid_traceparent() {
        let context: TraceContext = VALID.parse().unwrap();
        assert!(context.is_sampled());
        assert_eq!((context.span_id, context.to_string().as_str()), (0xf0_67aa_0ba9_02b7, VALID));
        assert!(!VALID.replace("-01", "-02").parse::<TraceContext>().unwrap().is_sampled());
        let future_version = VALID.replacen("00", "cc", 1) + "-what-comes-later";
        assert_eq!(
            future_version.parse::<TraceContext>().map(|future_version| future_version.trace_id),
            Ok(context.trace_id)
        );
    }

    #[test]
    fn rejects_invalid_traceparent() {
        for bad in [
            "",
            "00",
            &VALID[..54],
            &format!("{VALID}0"),
            &format!("{VALID}-"),
            &VALID.to_uppercase(),
            &VALID.replacen("00", "ff", 1),
            &VALID.replacen("4b", "+b", 1),
            &VALID.replace("4bf92f3577b34da6a3ce929d0e0e4736", &"0".repeat(32)),
            &VALID.replace("00f067aa0ba902b7", &"0".repeat(16)),
            &VALID.replacen("4bf9", "é9", 1),
        ] {
            assert_eq!(bad.parse::<TraceContext>(), Err(NoTraceContext), "{bad}");
        }
    }
}
