//! Encodes dead letters as a batch, each with as much of its event as the dead-letter stream's limits allow. Performs
//! no I/O.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_batch::{BatchBuilder, BatchError, Codec, Event, Header, Limits, Producer};
use meridian_coordination::queue::Content;
use meridian_coordination::queue::jobs::Place;
use meridian_coordination::queue::letters::{Condemned, is_letter_header, letter_of};
use meridian_types::Timestamp;
use meridian_wire::v1;

/// No more dead letters are added once a batch reaches this size.
pub(super) const FULL_BYTES: usize = 4 << 20;
/// Maximum size of the key that is retained when an event is too large to include whole.
const KEY_BYTES: usize = 512 * 1024;
/// Header that lists the parts of the event that a dead letter omits, because they were too large or no longer
/// retained.
const LEFT_OUT: &str = "meridian-dead-left-out";

/// Dead letters that are about to be encoded and published.
pub(super) struct Draft<'a> {
    /// The name of the queue's stream.
    pub stream: &'a str,
    pub queue: &'a str,
    pub producer: Producer,
    pub letters: &'a [Condemned],
    /// The original events that are still retained.
    pub events: BTreeMap<Place, Event>,
}

impl Draft<'_> {
    /// Encodes as many dead letters as fit into one batch, and returns the batch and their number.
    pub fn encode(&self, limits: Limits) -> Result<(Bytes, usize), BatchError> {
        let mut batch = BatchBuilder::new(Codec::None).with_limits(limits).with_producer(self.producer);
        let mut count = 0;
        for letter in self.letters {
            if batch.bytes() >= FULL_BYTES {
                break;
            }
            let content = self.events.get(&letter.place);
            let mut event = letter_of(content.cloned().unwrap_or_default(), letter, self.stream, self.queue);
            if content.is_none() {
                event
                    .headers
                    .push(Header { key: LEFT_OUT.into(), value: Some("key, value, headers".into()) });
            }
            match batch.push(&event) {
                Err(BatchError::EventTooLarge { .. } | BatchError::TooManyHeaders { .. }) => {
                    let key = event.key.filter(|key| key.len() <= KEY_BYTES);
                    let bare = Event { key, timestamp: event.timestamp, ..Event::default() };
                    let mut bare = letter_of(bare, letter, self.stream, self.queue);
                    let left_out = Header { key: LEFT_OUT.into(), value: Some("value, headers".into()) };
                    bare.headers.push(left_out);
                    batch.push(&bare)?;
                }
                // A dead letter that does not fit starts the next batch.
                Err(error) if error.is_full() && count > 0 => break,
                pushed => pushed?,
            }
            count += 1;
        }
        Ok((batch.build()?, count))
    }

    /// Encodes a batch for a retry. The dead letters must stay in one batch, even if the size limit has risen since, or
    /// they might be stored twice.
    pub fn encode_again(&self, limits: Limits) -> Result<(Bytes, usize), BatchError> {
        let (batch, count) = self.encode(limits)?;
        if count == self.letters.len() { Ok((batch, count)) } else { self.encode(Limits::DEFAULT) }
    }
}

pub(super) fn event_of(Content { event, .. }: Content) -> Event {
    let header = |header: v1::Header| Header { key: header.key, value: header.value };
    Event {
        key: event.key,
        value: event.value,
        headers: event.headers.into_iter().map(header).collect(),
        timestamp: Timestamp(event.timestamp_ms),
    }
}

/// Returns whether a dead letter contains its entire event. Release 0.2.0 wrote empty dead letters for expired events
/// without marking them.
pub(super) fn is_complete(letter: &Event) -> bool {
    (letter.key.is_some() || letter.value.is_some())
        && letter.headers.iter().all(|header| header.key != LEFT_OUT)
}

/// Reconstructs the event at `position` from its dead letter. `None` if the dead letter is incomplete.
pub(super) fn original_of(mut letter: Content, place: Place) -> Option<Content> {
    if !is_complete(&event_of(letter.clone())) {
        return None;
    }
    letter.event.offset = place.offset.0;
    letter.event.headers.retain(|header| !is_letter_header(&header.key));
    Some(letter)
}

#[cfg(test)]
mod tests {
    use meridian_batch::{Sequence, decode};
    use meridian_types::{Lane, Offset, ProducerEpoch, ProducerId};

    use super::*;

    const MIB: usize = 1 << 20;

    /// Encodes events with the given value sizes under `limit`, and returns the value size of each dead letter in the
    /// batch. Sizes are in MiB.
    fn kept(values: &[usize], limit: usize, is_again: bool) -> Vec<Option<usize>> {
        let letter = |offset| {
            let place = Place { lane: Lane::default(), offset: Offset(offset) };
            Condemned { place, number: 1, tries: 1, reason: String::new() }
        };
        let letters: Vec<Condemned> = (0..values.len() as u64).map(letter).collect();
        let event = |size: usize| Event { value: Some(vec![0_u8; size * MIB].into()), ..Event::default() };
        let events = letters.iter().zip(values).map(|(letter, size)| (letter.place, event(*size))).collect();
        let producer = Producer { id: ProducerId(1), epoch: ProducerEpoch(0), sequence: Sequence::ZERO };
        let draft = Draft { stream: "jobs", queue: "billing", producer, letters: &letters, events };
        let limits = Limits { event_bytes: limit * MIB, ..Limits::DEFAULT };
        let (batch, count) =
            if is_again { draft.encode_again(limits) } else { draft.encode(limits) }.unwrap();
        let mut kept = Vec::new();
        for record in decode(batch, &limits).unwrap() {
            let Event { value, headers, .. } = record.event;
            assert_eq!(headers.iter().any(|header| header.key == LEFT_OUT), value.is_none());
            kept.push(value.map(|value| value.len() / MIB));
        }
        assert_eq!(kept.len(), count);
        kept
    }

    #[test]
    fn a_letter_has_its_value_where_the_stream_takes_that() {
        assert_eq!(kept(&[0, 2], 1, false), [Some(0), None]);
        assert_eq!(kept(&[0, 4, 2], 3, false), [Some(0), None, Some(2)]);
    }

    #[test]
    fn a_letter_without_room_waits_for_the_next_batch_unless_it_was_in_this_one() {
        assert_eq!(kept(&[3, 6], 7, false), [Some(3)]);
        assert_eq!(kept(&[6], 7, true), [Some(6)]);
        assert_eq!(kept(&[3, 6], 7, true), [None, None]);
    }
}
