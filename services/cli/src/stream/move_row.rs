//! The output for a stream's move to other shards.

use meridian_sdk::v1::StreamMove;
use meridian_sdk::v1::stream_move::State;
use meridian_terminal::human;
use meridian_types::listed;
use serde::Serialize;

/// A move to other shards, as shown in text and JSON output.
#[derive(Debug, Serialize)]
pub struct MoveRow {
    state: &'static str,
    copied_bytes: u64,
    total_bytes: u64,
    waiting_for: Option<String>,
    pending_nodes: Vec<u32>,
    joining_regions: Vec<String>,
}

impl MoveRow {
    pub fn new(current: &StreamMove) -> Self {
        Self {
            state: match current.state() {
                State::Queued => "queued",
                State::Copying => "copying",
                State::Switching => "switching",
                State::CleaningUp => "cleaning-up",
                State::Unspecified => "unknown",
            },
            copied_bytes: current.copied_bytes,
            total_bytes: current.total_bytes,
            waiting_for: Some(current.waiting_for.clone()).filter(|cause| !cause.is_empty()),
            pending_nodes: current.pending_nodes.clone(),
            joining_regions: current.joining_regions.clone(),
        }
    }

    pub fn to_text(&self) -> String {
        let mut parts = vec![self.state.to_owned()];
        if self.total_bytes > 0 {
            parts.push([self.copied_bytes, self.total_bytes].map(human::format_bytes).join(" of "));
        }
        if !self.pending_nodes.is_empty() {
            parts.push(format!("unconfirmed nodes: {}", listed(&self.pending_nodes)));
        }
        if !self.joining_regions.is_empty() {
            parts.push(format!("not yet served in {}", listed(&self.joining_regions)));
        }
        parts.extend(self.waiting_for.clone());
        parts.join("; ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_names_what_the_move_waits_for() {
        let current = StreamMove {
            state: State::Copying.into(),
            copied_bytes: 1024,
            total_bytes: 2048,
            waiting_for: "a transaction is open".into(),
            ..Default::default()
        };
        assert_eq!(MoveRow::new(&current).to_text(), "copying; 1.0 KiB of 2.0 KiB; a transaction is open");
    }
}
