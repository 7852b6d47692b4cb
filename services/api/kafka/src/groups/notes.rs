//! Converts Kafka's committed offsets to Meridian group positions. The leader epoch and metadata go into the position's
//! *note*, a string that is stored with the position.
//!
//! A note is `[␁ epoch ␁] [␀ offset ␀] metadata`. Moving a position without a note, as `meridian group reset` does,
//! clears the epoch.
//!
//! Kafka also stores negative offsets, which mean "no position". kafkajs resets groups that way and expects to read the
//! same offset back. The note then holds the negative offset, and the position is the start of the lane, so that no
//! event is missed.

use std::str::FromStr;

use meridian_types::Offset;

/// The maximum length of a note (the metadata string stored with a Meridian group's position), which is also Kafka's
/// limit for offset metadata.
const MAX_OFFSET_METADATA_BYTES: usize = 4096;
/// Kafka's value for an unknown leader epoch.
pub(super) const NO_LEADER_EPOCH: i32 = -1;
/// Delimiter around an offset that is stored in a note. Client metadata is not expected to start with this character or
/// with `EPOCH_DELIMITER`.
const OFFSET_DELIMITER: char = '\0';
const EPOCH_DELIMITER: char = '\u{1}';

/// The offset, leader epoch and metadata that a client commits for a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CommittedOffset<'a> {
    pub offset: i64,
    pub leader_epoch: i32,
    pub metadata: &'a str,
}

/// Converts a Kafka committed offset to a native position and its note (the metadata string stored with the position).
/// The note omits the leader epoch, which is optional for clients, if the epoch would make the note too long.
pub(super) fn encode_committed_offset(
    CommittedOffset { offset, leader_epoch, metadata }: CommittedOffset<'_>,
) -> (Offset, String) {
    let (next_offset, note) = match u64::try_from(offset) {
        Ok(next_offset) => (Offset(next_offset), metadata.to_owned()),
        Err(_) => (Offset::ZERO, format!("{OFFSET_DELIMITER}{offset}{OFFSET_DELIMITER}{metadata}")),
    };
    // Write the epoch if it is set. Also write an unset epoch if the metadata starts with `EPOCH_DELIMITER`, so that
    // the metadata is not decoded as an epoch.
    let note_with_epoch = (leader_epoch >= 0 || note.starts_with(EPOCH_DELIMITER))
        .then(|| format!("{EPOCH_DELIMITER}{leader_epoch}{EPOCH_DELIMITER}{note}"));
    (next_offset, note_with_epoch.filter(|note| note.len() <= MAX_OFFSET_METADATA_BYTES).unwrap_or(note))
}

/// Returns whether a Kafka commit can be stored without loss as a Meridian position and its note (metadata string).
/// That fails if adding a negative offset makes the note too long, or if the client's metadata starts with a note
/// delimiter and would decode differently.
pub(super) fn is_commit_storable(committed: CommittedOffset<'_>) -> bool {
    let (next_offset, note) = encode_committed_offset(committed);
    let decoded = decode_committed_offset(next_offset.0, &note);
    note.len() <= MAX_OFFSET_METADATA_BYTES
        && (decoded.offset, decoded.metadata) == (committed.offset, committed.metadata)
}

/// Rebuilds a Kafka committed offset, leader epoch and metadata from a position in a Meridian group. `note` is the
/// string stored with that position, which encodes the Kafka-specific fields.
pub(super) fn decode_committed_offset(next_offset: u64, note: &str) -> CommittedOffset<'_> {
    let (leader_epoch, note) =
        parse_delimited_number::<i32>(note, EPOCH_DELIMITER).unwrap_or((NO_LEADER_EPOCH, note));
    let negative_offset = parse_delimited_number::<i64>(note, OFFSET_DELIMITER)
        .filter(|(offset, _)| next_offset == 0 && *offset < 0);
    let (offset, metadata) = negative_offset.unwrap_or((next_offset.cast_signed(), note));
    CommittedOffset { offset, leader_epoch, metadata }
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
            for leader_epoch in [NO_LEADER_EPOCH, 0, 15] {
                let committed_offset = CommittedOffset { offset, leader_epoch, metadata };
                let (next_offset, note) = encode_committed_offset(committed_offset);
                assert_eq!(next_offset.0.cast_signed(), offset.max(0));
                assert_eq!(decode_committed_offset(next_offset.0, &note), committed_offset);
            }
        }
    }

    #[test]
    fn oversized_and_ambiguous_metadata_is_not_storable() {
        let is_storable_with = |offset, metadata: &str| {
            is_commit_storable(CommittedOffset { offset, leader_epoch: 1, metadata })
        };
        assert!(is_storable_with(7, &"x".repeat(MAX_OFFSET_METADATA_BYTES)));
        assert!(!is_storable_with(7, &"x".repeat(MAX_OFFSET_METADATA_BYTES + 1)));
        assert!(is_storable_with(-1, &"x".repeat(MAX_OFFSET_METADATA_BYTES - 4)));
        assert!(!is_storable_with(-1, &"x".repeat(MAX_OFFSET_METADATA_BYTES - 3)));
        assert!(is_storable_with(7, "\0-1\0"));
        assert!(!is_storable_with(0, "\0-1\0"));
    }

    #[test]
    fn decodes_notes_without_epoch() {
        assert_eq!(
            decode_committed_offset(7, "a"),
            CommittedOffset { offset: 7, leader_epoch: NO_LEADER_EPOCH, metadata: "a" }
        );
        assert_eq!(
            decode_committed_offset(0, "\0-2\0a"),
            CommittedOffset { offset: -2, leader_epoch: NO_LEADER_EPOCH, metadata: "a" }
        );
    }

    #[test]
    fn drops_epoch_when_metadata_fills_note() {
        let metadata = "x".repeat(MAX_OFFSET_METADATA_BYTES);
        assert_eq!(
            encode_committed_offset(CommittedOffset { offset: 7, leader_epoch: 1, metadata: &metadata }).1,
            metadata
        );
    }
}
