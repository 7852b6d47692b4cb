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
const BYTES: usize = 4096;
/// Kafka's value for an unknown leader epoch.
pub(super) const NO_EPOCH: i32 = -1;
/// Delimiters around the numbers in a note. Client metadata is not expected to start with these characters.
const OFFSET: char = '\0';
const EPOCH: char = '\u{1}';

/// The offset, leader epoch and metadata that a client commits for a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Committed<'a> {
    pub offset: i64,
    pub epoch: i32,
    pub metadata: &'a str,
}

/// Returns the native position and note. The epoch is optional for clients, so it is omitted if the note would be too
/// long.
pub(super) fn kept(Committed { offset, epoch, metadata }: Committed<'_>) -> (Offset, String) {
    let (next, note) = match u64::try_from(offset) {
        Ok(next) => (Offset(next), metadata.to_owned()),
        Err(_) => (Offset::ZERO, format!("{OFFSET}{offset}{OFFSET}{metadata}")),
    };
    // Also write the epoch if the metadata starts with its delimiter, so that decoding is unambiguous.
    let with_epoch = (epoch >= 0 || note.starts_with(EPOCH)).then(|| format!("{EPOCH}{epoch}{EPOCH}{note}"));
    (next, with_epoch.filter(|note| note.len() <= BYTES).unwrap_or(note))
}

/// Whether the commit fits in a note and reads back with the same offset and metadata. A negative offset takes up
/// part of the note, and metadata that imitates a prefix can be ambiguous.
pub(super) fn is_storable(committed: Committed<'_>) -> bool {
    let (next, note) = kept(committed);
    let decoded = told(next.0, &note);
    note.len() <= BYTES && (decoded.offset, decoded.metadata) == (committed.offset, committed.metadata)
}

/// The inverse of [`encode`].
pub(super) fn told(next: u64, note: &str) -> Committed<'_> {
    let (epoch, note) = number::<i32>(note, EPOCH).unwrap_or((NO_EPOCH, note));
    let below = number::<i64>(note, OFFSET).filter(|(offset, _)| next == 0 && *offset < 0);
    let (offset, metadata) = below.unwrap_or((next.cast_signed(), note));
    Committed { offset, epoch, metadata }
}

/// Parses a leading number between two delimiters. Returns it and the rest of the note.
fn number<T: FromStr>(note: &str, mark: char) -> Option<(T, &str)> {
    let (number, rest) = note.strip_prefix(mark)?.split_once(mark)?;
    Some((number.parse().ok()?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_committed_is_found_again() {
        let odd = [(-2, "a\0b"), (7, "\0-1\0"), (0, "\0a\0"), (7, "\u{1}3\u{1}")];
        for (offset, metadata) in [(7, "a"), (0, ""), (-1, "")].into_iter().chain(odd) {
            for epoch in [NO_EPOCH, 0, 15] {
                let committed = Committed { offset, epoch, metadata };
                let (next, note) = kept(committed);
                assert_eq!(next.0.cast_signed(), offset.max(0));
                assert_eq!(told(next.0, &note), committed);
            }
        }
    }

    #[test]
    fn oversized_and_ambiguous_metadata_is_not_storable() {
        let storable = |offset, metadata: &str| is_storable(Committed { offset, epoch: 1, metadata });
        assert!(storable(7, &"x".repeat(BYTES)));
        assert!(!storable(7, &"x".repeat(BYTES + 1)));
        assert!(storable(-1, &"x".repeat(BYTES - 4)));
        assert!(!storable(-1, &"x".repeat(BYTES - 3)));
        assert!(storable(7, "\0-1\0"));
        assert!(!storable(0, "\0-1\0"));
    }

    #[test]
    fn notes_without_an_epoch_are_read() {
        assert_eq!(told(7, "a"), Committed { offset: 7, epoch: NO_EPOCH, metadata: "a" });
        assert_eq!(told(0, "\0-2\0a"), Committed { offset: -2, epoch: NO_EPOCH, metadata: "a" });
    }

    #[test]
    fn the_longest_metadata_goes_before_the_epoch() {
        let metadata = "x".repeat(BYTES);
        assert_eq!(kept(Committed { offset: 7, epoch: 1, metadata: &metadata }).1, metadata);
    }
}
