//! A committed offset and its metadata as the bus keeps them: a position, and a note beside it. Pure.
//!
//! Kafka keeps offsets below 0 too, which say that there is no position: kafkajs sets groups back so, and wants to find the number again. For the
//! bus such a group is at the start, where it misses nothing, and the note begins with the number.

use meridian_types::Offset;

/// Before and behind that number. No text of a client's begins so.
const MARK: char = '\0';

/// What is kept of an offset and its metadata.
pub(super) fn kept(offset: i64, metadata: &str) -> (Offset, String) {
    match u64::try_from(offset) {
        Ok(next) => (Offset(next), metadata.to_owned()),
        Err(_) => (Offset::ZERO, format!("{MARK}{offset}{MARK}{metadata}")),
    }
}

/// What was committed.
pub(super) fn told(next: u64, note: &str) -> (i64, &str) {
    let below = || {
        let (offset, metadata) = note.strip_prefix(MARK).filter(|_| next == 0)?.split_once(MARK)?;
        Some((offset.parse().ok().filter(|offset| *offset < 0)?, metadata))
    };
    below().unwrap_or((next.cast_signed(), note))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_committed_is_found_again() {
        for (offset, metadata) in [(7, "a"), (0, ""), (-1, ""), (-2, "a\0b"), (7, "\0-1\0"), (0, "\0a\0")] {
            let (next, note) = kept(offset, metadata);
            assert_eq!(next.0.cast_signed(), offset.max(0));
            assert_eq!(told(next.0, &note), (offset, metadata));
        }
    }
}
