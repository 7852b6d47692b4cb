//! Collects a published batch's violations of its stream's contract, and builds the error for the publisher.

use meridian_wire::{ApiError, Reason};

use crate::part::EventPart;

/// Maximum number of events that an error lists. Like [`MAX_ERROR_EXCERPT_BYTES`], it keeps the error within gRPC's size limit for
/// trailers.
const MAX_EVENTS_LISTED_IN_ERROR: usize = 100;
const MAX_ERROR_EXCERPT_BYTES: usize = 300;

const EVENT_INDEX_DETAIL_KEY: &str = "event_index";
const EVENT_INDEXES_DETAIL_KEY: &str = "event_indexes";

/// The events of a batch that violate the stream's contract. Only the first one is described.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchViolations {
    /// Number of events with a violation.
    pub invalid_event_count: u64,
    /// False if the contract is report-only.
    pub is_batch_rejected: bool,
    /// Whether a schema registration that this node has not applied yet could make the first invalid event valid.
    pub schemas_may_be_outdated: bool,
    /// Describes the first violation, starting with "the key" or "the value".
    pub first_violation_description: String,
    pub(crate) event_part: EventPart,
    pub(crate) first_violation_path: String,
    /// The indexes in the batch of the first invalid events. Never empty.
    pub(crate) event_indexes: Vec<u32>,
}

impl BatchViolations {
    pub(crate) fn add_invalid_event(&mut self, index: u32) {
        self.invalid_event_count += 1;
        if self.event_indexes.len() < MAX_EVENTS_LISTED_IN_ERROR {
            self.event_indexes.push(index);
        }
    }

    /// Returns the BAD_BATCH error for the publisher.
    pub fn to_error(&self, stream: &str) -> ApiError {
        let index = self.event_indexes[0];
        let others = match self.invalid_event_count - 1 {
            0 => String::new(),
            others => format!(" (other violations in the batch: {others})"),
        };
        let message = format!(
            "event {index} violates the contract of stream {stream}: {}{others}",
            self.first_violation_description
        );
        let indexes: Vec<String> = self.event_indexes.iter().map(u32::to_string).collect();
        ApiError::new(Reason::BadBatch, message)
            .with(EVENT_INDEX_DETAIL_KEY, index)
            .with(EVENT_INDEXES_DETAIL_KEY, indexes.join(","))
            .with("part", self.event_part)
            .with("path", &self.first_violation_path)
    }
}

/// Converts the event indexes in an error from [`BatchViolations::to_error`] from batch positions to request positions.
/// `positions[i]` is the request position of the batch's event `i`. Any other error is returned unchanged.
pub fn remap_error_event_indexes(mut error: ApiError, positions: &[usize]) -> ApiError {
    let to_position = |index: &str| positions.get(index.parse::<usize>().ok()?).map(usize::to_string);
    let Some(indexes) = error.metadata.get(EVENT_INDEXES_DETAIL_KEY) else { return error };
    let renumbered: Vec<String> = indexes.split(',').filter_map(to_position).collect();
    if let Some((old, new)) = error.metadata.get(EVENT_INDEX_DETAIL_KEY).zip(renumbered.first()) {
        error.message = error.message.replacen(old.as_str(), new, 1);
        return error.with(EVENT_INDEX_DETAIL_KEY, new).with(EVENT_INDEXES_DETAIL_KEY, renumbered.join(","));
    }
    error
}

/// Shortens text that comes from an event or a schema, and replaces its control characters.
pub(crate) fn truncate_for_error(text: &str) -> String {
    let end = text.floor_char_boundary(MAX_ERROR_EXCERPT_BYTES);
    text[..end].replace(char::is_control, "?") + if end < text.len() { "..." } else { "" }
}
