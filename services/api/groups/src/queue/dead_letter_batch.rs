//! Encodes a work queue's dead letters as a batch. Each dead letter includes as much of the original event as the
//! dead-letter stream's size limits allow. Performs no I/O.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_batch::{BatchBuilder, BatchError, BatchLimits, Codec, Event, Header, IdempotentProducer};
use meridian_coordination::queue::EventContent;
use meridian_coordination::queue::dead_letters::{
    FailedJob, GROUP_HEADER, is_dead_letter_header, to_dead_letter,
};
use meridian_coordination::queue::jobs::EventPosition;
use meridian_types::Timestamp;
use meridian_wire::v1;

/// The batch size in bytes at which no more dead letters are added to the batch.
pub(super) const TARGET_BATCH_BYTES: usize = 4 << 20;
/// Maximum size of the key that is retained when an event is too large to include whole.
const MAX_KEY_BYTES_KEPT_IF_OVERSIZED: usize = 512 * 1024;
/// Header that lists the parts of the event that a dead letter omits, because they were too large or no longer
/// retained.
const OMITTED_PARTS_HEADER: &str = "meridian-dead-left-out";

/// Dead letters that are about to be encoded and published.
pub(super) struct UnencodedDeadLetterBatch<'a> {
    /// The name of the queue's stream.
    pub stream_name: &'a str,
    pub queue_name: &'a str,
    pub producer: IdempotentProducer,
    pub failed_jobs: &'a [FailedJob],
    /// The original events that are still retained.
    pub original_events: BTreeMap<EventPosition, Event>,
}

impl UnencodedDeadLetterBatch<'_> {
    /// Encodes as many dead letters as fit into one batch, and returns the batch and their number.
    pub fn encode(&self, limits: BatchLimits) -> Result<(Bytes, usize), BatchError> {
        let mut batch = BatchBuilder::new(Codec::None).with_limits(limits).with_producer(self.producer);
        let mut encoded_count = 0;
        for letter in self.failed_jobs {
            if batch.uncompressed_bytes() >= TARGET_BATCH_BYTES {
                break;
            }
            let retained_event = self.original_events.get(&letter.position);
            let mut event = to_dead_letter(
                retained_event.cloned().unwrap_or_default(),
                letter,
                self.stream_name,
                self.queue_name,
            );
            if retained_event.is_none() {
                event.headers.push(Header {
                    key: OMITTED_PARTS_HEADER.into(),
                    value: Some("key, value, headers".into()),
                });
            }
            match batch.push(&event) {
                Err(BatchError::EventTooLarge { .. } | BatchError::TooManyHeaders { .. }) => {
                    let key = event.key.filter(|key| key.len() <= MAX_KEY_BYTES_KEPT_IF_OVERSIZED);
                    let stripped_event = Event { key, timestamp: event.timestamp, ..Event::default() };
                    let mut stripped_event =
                        to_dead_letter(stripped_event, letter, self.stream_name, self.queue_name);
                    let omitted_header =
                        Header { key: OMITTED_PARTS_HEADER.into(), value: Some("value, headers".into()) };
                    stripped_event.headers.push(omitted_header);
                    batch.push(&stripped_event)?;
                }
                // A dead letter that does not fit starts the next batch.
                Err(error) if error.is_full() && encoded_count > 0 => break,
                pushed => pushed?,
            }
            encoded_count += 1;
        }
        Ok((batch.build()?, encoded_count))
    }

    /// Encodes the batch for a retry. The retry must keep all dead letters of the first attempt in one batch, even if
    /// the size limit has risen since then. Otherwise some dead letters might be stored twice.
    pub fn encode_for_retry(&self, limits: BatchLimits) -> Result<(Bytes, usize), BatchError> {
        let (batch, count) = self.encode(limits)?;
        if count == self.failed_jobs.len() { Ok((batch, count)) } else { self.encode(BatchLimits::DEFAULT) }
    }
}

pub(super) fn stored_event_to_batch_event(EventContent { event, .. }: EventContent) -> Event {
    let to_batch_header = |header: v1::Header| Header { key: header.key, value: header.value };
    Event {
        key: event.key,
        value: event.value,
        headers: event.headers.into_iter().map(to_batch_header).collect(),
        timestamp: Timestamp(event.timestamp_ms),
    }
}

/// Returns whether a dead letter contains its entire event. Release 0.2.0 wrote empty dead letters for expired events
/// without marking them.
pub(super) fn is_complete_dead_letter(letter: &Event) -> bool {
    (letter.key.is_some() || letter.value.is_some())
        && letter.headers.iter().all(|header| header.key != OMITTED_PARTS_HEADER)
}

/// Reconstructs the event at `position` from its dead letter. `None` if the dead letter is incomplete, or is not one of
/// `queue`: the caller of a restore can name any event of a shared dead-letter stream.
pub(super) fn event_from_dead_letter(
    mut letter: EventContent,
    position: EventPosition,
    queue: &str,
) -> Option<EventContent> {
    let owner = letter.event.headers.iter().rfind(|header| header.key == GROUP_HEADER)?;
    if owner.value.as_deref() != Some(queue.as_bytes())
        || !is_complete_dead_letter(&stored_event_to_batch_event(letter.clone()))
    {
        return None;
    }
    letter.event.offset = position.offset.0;
    letter.event.headers.retain(|header| !is_dead_letter_header(&header.key));
    Some(letter)
}

#[cfg(test)]
mod tests {
    use meridian_batch::{ProducerSequence, decode_batch};
    use meridian_types::{Lane, Offset, ProducerEpoch, ProducerId};

    use super::*;

    const MIB: usize = 1 << 20;

    /// Encodes events with the given value sizes as a dead-letter batch of at most `limit_mib`, and returns the value
    /// size of each dead letter in the batch. All sizes are in MiB.
    fn encoded_value_sizes(
        value_sizes_mib: &[usize],
        limit_mib: usize,
        is_retry: bool,
    ) -> Vec<Option<usize>> {
        let failed_job_at = |offset| {
            let position = EventPosition { lane: Lane::default(), offset: Offset(offset) };
            FailedJob { position, lease_id: 1, tries: 1, failure_reason: String::new() }
        };
        let failed_jobs: Vec<FailedJob> = (0..value_sizes_mib.len() as u64).map(failed_job_at).collect();
        let event_of_mib =
            |size: usize| Event { value: Some(vec![0_u8; size * MIB].into()), ..Event::default() };
        let original_events = failed_jobs
            .iter()
            .zip(value_sizes_mib)
            .map(|(failed_job, size)| (failed_job.position, event_of_mib(*size)))
            .collect();
        let producer = IdempotentProducer {
            id: ProducerId(1),
            epoch: ProducerEpoch(0),
            base_sequence: ProducerSequence::ZERO,
        };
        let draft = UnencodedDeadLetterBatch {
            stream_name: "jobs",
            queue_name: "billing",
            producer,
            failed_jobs: &failed_jobs,
            original_events,
        };
        let limits = BatchLimits { max_event_bytes: limit_mib * MIB, ..BatchLimits::DEFAULT };
        let (batch, count) =
            if is_retry { draft.encode_for_retry(limits) } else { draft.encode(limits) }.unwrap();
        let mut sizes = Vec::new();
        for record in decode_batch(batch, &limits).unwrap() {
            let Event { value, headers, .. } = record.event;
            assert_eq!(headers.iter().any(|header| header.key == OMITTED_PARTS_HEADER), value.is_none());
            sizes.push(value.map(|value| value.len() / MIB));
        }
        assert_eq!(sizes.len(), count);
        sizes
    }

    #[test]
    fn only_its_own_queue_reads_a_dead_letter() {
        let headers = vec![v1::Header { key: GROUP_HEADER.into(), value: Some("mails".into()) }];
        let event = v1::StoredEvent { value: Some("job".into()), headers, ..Default::default() };
        let letter = EventContent { hlc: meridian_types::Hlc::ZERO, stage: 0, event };
        let position = EventPosition { lane: Lane::default(), offset: Offset(3) };
        let is_read = |queue| event_from_dead_letter(letter.clone(), position, queue).is_some();
        assert_eq!(["mails", "other"].map(is_read), [true, false]);
    }

    #[test]
    fn includes_value_only_within_stream_limit() {
        assert_eq!(encoded_value_sizes(&[0, 2], 1, false), [Some(0), None]);
        assert_eq!(encoded_value_sizes(&[0, 4, 2], 3, false), [Some(0), None, Some(2)]);
    }

    #[test]
    fn full_batch_defers_dead_letter_except_on_retry() {
        assert_eq!(encoded_value_sizes(&[3, 6], 7, false), [Some(3)]);
        assert_eq!(encoded_value_sizes(&[6], 7, true), [Some(6)]);
        assert_eq!(encoded_value_sizes(&[3, 6], 7, true), [None, None]);
    }
}
