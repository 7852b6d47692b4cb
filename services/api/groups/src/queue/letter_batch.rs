//! Dead letters as a batch, each with as much of its event as their stream takes. Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_batch::{BatchBuilder, BatchError, Codec, Event, Header, Limits, Producer};
use meridian_coordination::queue::Content;
use meridian_coordination::queue::jobs::Place;
use meridian_coordination::queue::letters::{Condemned, is_letter_header, letter_of};
use meridian_types::Timestamp;
use meridian_wire::v1;

/// No more are added to a batch of this size.
pub(super) const FULL_BYTES: usize = 4 << 20;
/// The longest key of an event that has no room for more.
const KEY_BYTES: usize = 512 * 1024;
/// Names the parts of its event that a dead letter lacks: they were too large, or the stream had dropped the event.
const LEFT_OUT: &str = "meridian-dead-left-out";

/// Dead letters that are to be published.
pub(super) struct Draft<'a> {
    /// The name of the queue's stream.
    pub stream: &'a str,
    pub queue: &'a str,
    pub producer: Producer,
    pub letters: &'a [Condemned],
    /// Those of their events that are still kept.
    pub events: BTreeMap<Place, Event>,
}

impl Draft<'_> {
    /// A batch of the first letters, and how many they are.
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
                // A large one begins the next batch.
                Err(error) if error.is_full() && count > 0 => break,
                pushed => pushed?,
            }
            count += 1;
        }
        Ok((batch.build()?, count))
    }

    /// The same of letters that were one batch before. They stay one, or they might be stored twice: also where the limit has risen since.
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

/// Whether a dead letter has the whole content of its event. Release 0.2.0 wrote empty letters for dropped events without marking them.
pub(super) fn is_complete(letter: &Event) -> bool {
    (letter.key.is_some() || letter.value.is_some())
        && letter.headers.iter().all(|header| header.key != LEFT_OUT)
}

/// The event at `place`, as its dead letter has it.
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

    /// Of events with values of so many MiB, under a limit of so many: what each letter of the batch has of its value.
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
