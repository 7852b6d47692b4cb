//! Buffers the most recent warnings and errors for diagnostics. Nodes in the same process share the buffer.
//!
//! Lines are truncated and API key secrets are redacted. Messages from other libraries are never stored, because they
//! could contain anything.

use std::collections::VecDeque;
use std::fmt::{Debug, Write as _};

use meridian_access::redact_api_key_secrets;
use meridian_types::{Clock as _, SystemClock};
use meridian_wire::v1::LogLine;
use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// Maximum number of recent warning and error lines kept. Together with `MAX_LINE_BYTES`, this limits the buffer to 512
/// KiB.
const MAX_BUFFERED_LINES: usize = 512;
const MAX_LINE_BYTES: usize = 1024;
/// Prefix of the log targets of Meridian's own crates.
const OWN_LOG_TARGET_PREFIX: &str = "meridian";

static RECENT_WARNING_LINES: Mutex<VecDeque<LogLine>> = Mutex::new(VecDeque::new());

/// Returns up to `limit` of the most recent lines, oldest first.
pub(crate) fn latest_warning_lines(limit: usize) -> Vec<LogLine> {
    let lines = RECENT_WARNING_LINES.lock();
    lines.range(lines.len().saturating_sub(limit)..).cloned().collect()
}

/// A `tracing` layer that records warnings and errors in the buffer.
pub(crate) struct RecentWarningsLayer;

impl<S: Subscriber> Layer<S> for RecentWarningsLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        // More severe levels compare as smaller.
        if *metadata.level() > Level::WARN || !metadata.target().starts_with(OWN_LOG_TARGET_PREFIX) {
            return;
        }
        let mut visitor = LogLineVisitor::default();
        event.record(&mut visitor);
        let line = LogLine {
            at_ms: SystemClock.now().0,
            level: metadata.level().to_string(),
            target: metadata.target().to_owned(),
            message: visitor.into_line(),
        };
        let mut lines = RECENT_WARNING_LINES.lock();
        if lines.len() == MAX_BUFFERED_LINES {
            lines.pop_front();
        }
        lines.push_back(line);
    }
}

/// Formats a `tracing` event as its message followed by its fields.
#[derive(Default)]
struct LogLineVisitor {
    message: String,
    formatted_fields: String,
}

impl Visit for LogLineVisitor {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        // Writing to a string does not fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.formatted_fields, " {name}={value:?}"),
        };
    }
}

impl LogLineVisitor {
    fn into_line(self) -> String {
        let mut line = redact_api_key_secrets(&(self.message + &self.formatted_fields));
        if line.len() > MAX_LINE_BYTES {
            line.truncate(line.floor_char_boundary(MAX_LINE_BYTES));
            line.push('…');
        }
        line
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[test]
    fn retains_recent_warnings_without_secrets() {
        let api_key = format!("mk_{}_{}", "0".repeat(16), "7".repeat(64));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(RecentWarningsLayer), || {
            tracing::info!("all is well");
            tracing::warn!(target: "h2::codec", "somebody else's");
            for number in 0..MAX_BUFFERED_LINES {
                tracing::warn!(number, "again");
            }
            tracing::error!(why = "gone", error = %api_key, "the disk is {}", "full");
            tracing::warn!("{}", "é".repeat(MAX_LINE_BYTES));
        });
        let buffered_lines = latest_warning_lines(usize::MAX);
        assert_eq!(buffered_lines.len(), MAX_BUFFERED_LINES);
        assert!(buffered_lines[0].message.starts_with("again number="), "{:?}", buffered_lines[0]);
        let [disk_full_line, truncated_line] = &latest_warning_lines(2)[..] else {
            panic!("{buffered_lines:?}")
        };
        assert_eq!(
            (disk_full_line.level.as_str(), disk_full_line.message.as_str()),
            ("ERROR", "the disk is full why=gone error=mk_0000000000000000_…")
        );
        assert!(disk_full_line.target.starts_with("meridian_node") && disk_full_line.at_ms > 0);
        assert!(truncated_line.message.len() < MAX_LINE_BYTES + 4 && truncated_line.message.ends_with("é…"));
    }
}
