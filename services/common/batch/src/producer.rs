//! The producer identity in a batch, which is used to detect duplicates.

use std::fmt;

use meridian_types::{ProducerEpoch, ProducerId};

/// An event's sequence number within its producer's session on a partition. It starts at 0 and wraps after 2³¹ − 1, as
/// in Kafka.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ProducerSequence(i32);

impl ProducerSequence {
    /// The first sequence number of a session.
    pub const ZERO: Self = Self(0);

    /// Creates a sequence number, or returns `None` if `number` is negative.
    pub const fn new(number: i32) -> Option<Self> {
        if number < 0 { None } else { Some(Self(number)) }
    }

    /// Returns the raw number, which is never negative.
    pub const fn get(self) -> i32 {
        self.0
    }

    /// Advances by `events`, wrapping around.
    #[must_use]
    pub const fn plus(self, events: u32) -> Self {
        let sum = self.0 as u64 + events as u64;
        Self((sum % (1 << 31)) as i32)
    }
}

impl fmt::Display for ProducerSequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The idempotent producer of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct IdempotentProducer {
    /// The producer's id. Never negative.
    pub id: ProducerId,
    /// The producer's epoch. Never negative.
    pub epoch: ProducerEpoch,
    /// The sequence of the batch's first event.
    pub base_sequence: ProducerSequence,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_wraps_to_zero_after_i32_max() {
        let max_sequence = ProducerSequence::new(i32::MAX).unwrap();
        assert_eq!(max_sequence.plus(0), max_sequence);
        assert_eq!(max_sequence.plus(1), ProducerSequence::ZERO);
        assert_eq!(ProducerSequence::new(i32::MAX - 1).unwrap().plus(5).get(), 3);
        assert_eq!(ProducerSequence::new(-1), None);
    }
}
