//! Tracks an idempotent producer's most recent batches in a lane, to detect retries.

use meridian_types::{Hlc, Offset, ProducerEpoch, Seq};

/// Number of batches retained per producer. As in Kafka, a client has at most five in flight.
pub const MAX_RECENT_BATCHES: usize = 5;

/// A producer's recent batch, retained to answer a retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecentProducerBatch {
    /// Sequence number of the first event.
    pub first_sequence: i32,
    /// Sequence number of the last event.
    pub last_sequence: i32,
    /// Offset assigned to the first event.
    pub base_offset: Offset,
    /// Seq of the batch's frame.
    pub seq: Seq,
    /// HLC of the batch's frame.
    pub hlc: Hlc,
}

/// The deduplication state of a producer in a lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducerState {
    /// The highest epoch in which the producer has written.
    pub epoch: ProducerEpoch,
    /// The producer's latest batches in `epoch`, oldest first; at most [`MAX_RECENT_BATCHES`].
    pub batches: Vec<RecentProducerBatch>,
}

impl ProducerState {
    pub(crate) const fn new(epoch: ProducerEpoch) -> Self {
        Self { epoch, batches: Vec::new() }
    }

    /// Records one of the producer's batches, keeping the batches in seq order. A checkpoint may supply duplicate or
    /// out-of-order batches.
    ///
    /// A higher producer epoch resets the state. A batch with a lower epoch is ignored, since the leader rejects such
    /// batches.
    pub(crate) fn add(&mut self, epoch: ProducerEpoch, batch: RecentProducerBatch) {
        if epoch > self.epoch {
            *self = Self::new(epoch);
        }
        let insert_index = self.batches.partition_point(|stored_batch| stored_batch.seq < batch.seq);
        let is_duplicate =
            self.batches.get(insert_index).is_some_and(|stored_batch| stored_batch.seq == batch.seq);
        if epoch < self.epoch || is_duplicate {
            return;
        }
        self.batches.insert(insert_index, batch);
        if self.batches.len() > MAX_RECENT_BATCHES {
            self.batches.remove(0);
        }
    }

    /// Returns the frame seq of the latest batch.
    pub(crate) fn last_seq(&self) -> Option<Seq> {
        self.batches.last().map(|batch| batch.seq)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(seq: u64) -> RecentProducerBatch {
        let sequence = seq as i32;
        let (base_offset, seq, hlc) = (Offset(seq), Seq(seq), Hlc(seq));
        RecentProducerBatch { first_sequence: sequence, last_sequence: sequence, base_offset, seq, hlc }
    }

    #[test]
    fn retains_latest_batches_of_highest_epoch() {
        let mut state = ProducerState::new(ProducerEpoch(1));
        let batch_seqs =
            |state: &ProducerState| state.batches.iter().map(|batch| batch.seq.0).collect::<Vec<_>>();
        for seq in [1, 2, 3, 2, 6, 4, 5, 7, 1] {
            state.add(ProducerEpoch(1), batch(seq));
        }
        assert_eq!(batch_seqs(&state), [3, 4, 5, 6, 7]);
        state.add(ProducerEpoch(0), batch(8));
        assert_eq!(batch_seqs(&state), [3, 4, 5, 6, 7], "an epoch that was passed");
        state.add(ProducerEpoch(2), batch(9));
        assert_eq!((state.epoch, batch_seqs(&state)), (ProducerEpoch(2), vec![9]));
    }
}
