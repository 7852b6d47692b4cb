//! Buffers the most recent warnings and errors for diagnostics. Nodes in the same process share the buffer.
//!
//! Lines are truncated and API key secrets are redacted. Messages from other libraries are never stored, because they
//! could contain anything.

use std::collections::VecDeque;
use std::fmt::{Debug, Write as _};

use meridian_access::without_secrets;
use meridian_types::{Clock as _, SystemClock};
use meridian_wire::v1::LogLine;
use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// Together with `MAX_LINE_BYTES`, this limits the buffer to 512 KiB.
const LINES: usize = 512;
const LINE_BYTES: usize = 1024;
/// Prefix of the log targets of Meridian's own crates.
const OURS: &str = "meridian";

static LAST: Mutex<VecDeque<LogLine>> = Mutex::new(VecDeque::new());

/// Returns up to `limit` of the most recent lines, oldest first.
pub(crate) fn last(most: usize) -> Vec<LogLine> {
    let last = LAST.lock();
    last.range(last.len().saturating_sub(most)..).cloned().collect()
}

/// A `tracing` layer that records warnings and errors in the buffer.
pub(crate) struct RecentTrouble;

impl<S: Subscriber> Layer<S> for RecentTrouble {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let about = event.metadata();
        // More severe levels compare as smaller.
        if *about.level() > Level::WARN || !about.target().starts_with(OURS) {
            return;
        }
        let mut text = Text::default();
        event.record(&mut text);
        let line = LogLine {
            at_ms: SystemClock.now().0,
            level: about.level().to_string(),
            target: about.target().to_owned(),
            message: text.line(),
        };
        let mut last = LAST.lock();
        if last.len() == LINES {
            last.pop_front();
        }
        last.push_back(line);
    }
}

/// Formats an event as its message followed by its fields.
#[derive(Default)]
struct Text {
    message: String,
    fields: String,
}

impl Visit for Text {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        // Writing to a string does not fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}

impl Text {
    fn line(self) -> String {
        let mut line = without_secrets(&(self.message + &self.fields));
        if line.len() > LINE_BYTES {
            line.truncate(line.floor_char_boundary(LINE_BYTES));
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
    fn the_last_lines_of_trouble_are_kept_without_secrets() {
        let key = format!("mk_{}_{}", "0".repeat(16), "7".repeat(64));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(RecentTrouble), || {
            tracing::info!("all is well");
            tracing::warn!(target: "h2::codec", "somebody else's");
            for number in 0..LINES {
                tracing::warn!(number, "again");
            }
            tracing::error!(why = "gone", error = %key, "the disk is {}", "full");
            tracing::warn!("{}", "é".repeat(LINE_BYTES));
        });
        let all = last(usize::MAX);
        assert_eq!(all.len(), LINES);
        assert!(all[0].message.starts_with("again number="), "{:?}", all[0]);
        let [full, long] = &last(2)[..] else { panic!("{all:?}") };
        assert_eq!(
            (full.level.as_str(), full.message.as_str()),
            ("ERROR", "the disk is full why=gone error=mk_0000000000000000_…")
        );
        assert!(full.target.starts_with("meridian_node") && full.at_ms > 0);
        assert!(long.message.len() < LINE_BYTES + 4 && long.message.ends_with("é…"));
    }
}
