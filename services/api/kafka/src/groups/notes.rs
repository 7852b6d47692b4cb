//! Encodes a Kafka committed offset, leader epoch and metadata as a native position and note.
//!
//! A note is `[␁ epoch ␁] [␀ offset ␀] metadata`. Moving a position without a note, as `meridian group reset` does,
//! clears the epoch.
//!
//! Kafka also stores negative offsets, which mean "no position". kafkajs resets groups that way and expects to read the
//! number back. The native position is then the start of the lane, so nothing is missed, and the note holds the number.

use std::str::FromStr;

use meridian_types::Offset;

/// Maximum length of a native note, and of Kafka's offset metadata.
const MAX_NOTE_BYTES: usize = 4096;
/// Kafka's value for an unknown leader epoch.
pub(super) const NO_LEADER_EPOCH: i32 = -1;
/// Delimiters around the numbers in a note. Client metadata is not expected to start with these characters.
const OFFSET_DELIMITER: char = '\0';
const EPOCH_DELIMITER: char = '\u{1}';

/// The offset, leader epoch and metadata that a client commits for a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CommittedOffset<'a> {
    pub offset: i64,
    pub epoch: i32,
    pub metadata: &'a str,
}

/// Returns the native position and its note (the metadata string stored with it). The leader epoch is optional for
/// clients, so it is omitted if the note would be too long.
pub(super) fn encode(CommittedOffset { offset, epoch, metadata }: CommittedOffset<'_>) -> (Offset, String) {
    let (next_offset, note) = match u64::try_from(offset) {
        Ok(next_offset) => (Offset(next_offset), metadata.to_owned()),
        Err(_) => (Offset::ZERO, format!("{OFFSET_DELIMITER}{offset}{OFFSET_DELIMITER}{metadata}")),
    };
    // Also write the epoch if the metadata starts with its delimiter, so that decoding is unambiguous.
    let note_with_epoch = (epoch >= 0 || note.starts_with(EPOCH_DELIMITER))
        .then(|| format!("{EPOCH_DELIMITER}{epoch}{EPOCH_DELIMITER}{note}"));
    (next_offset, note_with_epoch.filter(|note| note.len() <= MAX_NOTE_BYTES).unwrap_or(note))
}

/// Whether the commit fits into a native position's metadata string and decodes to the same offset and metadata. A
/// negative offset uses part of the space, and metadata that starts with a delimiter can be ambiguous.
pub(super) fn is_storable(committed: CommittedOffset<'_>) -> bool {
    let (next_offset, note) = encode(committed);
    let decoded = decode(next_offset.0, &note);
    note.len() <= MAX_NOTE_BYTES
        && (decoded.offset, decoded.metadata) == (committed.offset, committed.metadata)
}

/// Rebuilds a Kafka committed offset, leader epoch and metadata from a native position and its note.
pub(super) fn decode(next_offset: u64, note: &str) -> CommittedOffset<'_> {
    let (epoch, note) =
        parse_delimited_number::<i32>(note, EPOCH_DELIMITER).unwrap_or((NO_LEADER_EPOCH, note));
    let negative_offset = parse_delimited_number::<i64>(note, OFFSET_DELIMITER)
        .filter(|(offset, _)| next_offset == 0 && *offset < 0);
    let (offset, metadata) = negative_offset.unwrap_or((next_offset.cast_signed(), note));
    CommittedOffset { offset, epoch, metadata }
}

/// Parses a leading number between two delimiters. Returns it and the rest of the note.
fn parse_delimited_number<T: FromStr>(note: &str, delimiter: char) -> Option<(T, &str)> {
    let (number, remaining_note) = note.strip_prefix(delimiter)?.split_once(delimiter)?;
    Some((number.parse().ok()?, remaining_note))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn committed_offset_round_trips() {
        let edge_cases = [(-2, "a\0b"), (7, "\0-1\0"), (0, "\0a\0"), (7, "\u{1}3\u{1}")];
        for (offset, metadata) in [(7, "a"), (0, ""), (-1, "")].into_iter().chain(edge_cases) {
            for epoch in [NO_LEADER_EPOCH, 0, 15] {
                let committed = CommittedOffset { offset, epoch, metadata };
                let (next_offset, note) = encode(committed);
                assert_eq!(next_offset.0.cast_signed(), offset.max(0));
                assert_eq!(decode(next_offset.0, &note), committed);
            }
        }
    }

    #[test]
    fn oversized_and_ambiguous_metadata_is_not_storable() {
        let is_storable_with =
            |offset, metadata: &str| is_storable(CommittedOffset { offset, epoch: 1, metadata });
        assert!(is_storable_with(7, &"x".repeat(MAX_NOTE_BYTES)));
        assert!(!is_storable_with(7, &"x".repeat(MAX_NOTE_BYTES + 1)));
        assert!(is_storable_with(-1, &"x".repeat(MAX_NOTE_BYTES - 4)));
        assert!(!is_storable_with(-1, &"x".repeat(MAX_NOTE_BYTES - 3)));
        assert!(is_storable_with(7, "\0-1\0"));
        assert!(!is_storable_with(0, "\0-1\0"));
    }

    #[test]
    fn decodes_notes_without_epoch() {
        assert_eq!(decode(7, "a"), CommittedOffset { offset: 7, epoch: NO_LEADER_EPOCH, metadata: "a" });
        assert_eq!(
            decode(0, "\0-2\0a"),
            CommittedOffset { offset: -2, epoch: NO_LEADER_EPOCH, metadata: "a" }
        );
    }

    #[test]
    fn drops_epoch_when_metadata_fills_note() {
        let metadata = "x".repeat(MAX_NOTE_BYTES);
        assert_eq!(encode(CommittedOffset { offset: 7, epoch: 1, metadata: &metadata }).1, metadata);
    }
}
