//! What is remembered of an idempotent producer in a lane, so that a retry is known to be one.
//!
//! In: its batches. Out: the last few of its highest epoch, in the order of the log.

use meridian_types::{Hlc, Offset, ProducerEpoch, Seq};

/// How many batches of a producer are remembered, as in Kafka: a client has at most five in flight.
pub const PRODUCER_BATCHES: usize = 5;

/// One of the last batches of a producer, to answer a retry of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RememberedBatch {
    /// The sequence of its first event.
    pub first_sequence: i32,
    /// The sequence of its last event.
    pub last_sequence: i32,
    /// The offset that its first event got.
    pub base_offset: Offset,
    /// Its frame.
    pub seq: Seq,
    /// Its frame's hlc.
    pub hlc: Hlc,
}

/// What is known of a producer in a lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducerState {
    /// The highest epoch it wrote in.
    pub epoch: ProducerEpoch,
    /// Its last batches in that epoch, at most [`PRODUCER_BATCHES`], newest last.
    pub batches: Vec<RememberedBatch>,
}

impl ProducerState {
    /// Of a producer without a past.
    pub(crate) const fn new(epoch: ProducerEpoch) -> Self {
        Self { epoch, batches: Vec::new() }
    }

    /// Adds a batch, mostly the next one; but a checkpoint may tell of frames that a copy has had itself, and later ones may be known before. A
    /// higher epoch begins anew. A lower one changes nothing: the leader refuses it.
    pub(crate) fn add(&mut self, epoch: ProducerEpoch, batch: RememberedBatch) {
        if epoch > self.epoch {
            *self = Self::new(epoch);
        }
        let at = self.batches.partition_point(|known| known.seq < batch.seq);
        let is_known = self.batches.get(at).is_some_and(|known| known.seq == batch.seq);
        if epoch < self.epoch || is_known {
            return;
        }
        self.batches.insert(at, batch);
        if self.batches.len() > PRODUCER_BATCHES {
            self.batches.remove(0);
        }
    }

    /// The frame of its last batch.
    pub(crate) fn last_seq(&self) -> Option<Seq> {
        self.batches.last().map(|batch| batch.seq)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(seq: u64) -> RememberedBatch {
        let sequence = seq as i32;
        let (base_offset, seq, hlc) = (Offset(seq), Seq(seq), Hlc(seq));
        RememberedBatch { first_sequence: sequence, last_sequence: sequence, base_offset, seq, hlc }
    }

    #[test]
    fn the_last_few_of_the_highest_epoch_are_remembered_once() {
        let mut state = ProducerState::new(ProducerEpoch(1));
        let seqs = |state: &ProducerState| state.batches.iter().map(|batch| batch.seq.0).collect::<Vec<_>>();
        for seq in [1, 2, 3, 2, 6, 4, 5, 7, 1] {
            state.add(ProducerEpoch(1), batch(seq));
        }
        assert_eq!(seqs(&state), [3, 4, 5, 6, 7]);
        state.add(ProducerEpoch(0), batch(8));
        assert_eq!(seqs(&state), [3, 4, 5, 6, 7], "an epoch that was passed");
        state.add(ProducerEpoch(2), batch(9));
        assert_eq!((state.epoch, seqs(&state)), (ProducerEpoch(2), vec![9]));
    }
}
