//! Builds the list of aborted transactions in a `read_committed` fetch response.
//!
//! A Kafka client skips a producer's batches from the listed first offset up to that producer's next abort marker. The
//! client forgets what it is skipping after each response. Each response therefore lists every such range once, and
//! ends before any batch that the client would wrongly skip.

use std::collections::BTreeSet;

use kafka_protocol::messages::ProducerId;
use kafka_protocol::messages::fetch_response::AbortedTransaction;
use meridian_batch::{BatchView, TransactionMarker};

/// The aborted transactions of one partition in a response.
#[derive(Debug, Default)]
pub(super) struct AbortedTransactions {
    pub transactions: Vec<AbortedTransaction>,
    /// Producers whose batches the client is skipping at this point of the response.
    producers_awaiting_abort_marker: BTreeSet<i64>,
}

impl AbortedTransactions {
    /// Records the response's next batch. Returns `false` if the batch must wait for the next response, because the
    /// previous transaction's abort marker is missing.
    pub fn try_record_batch(&mut self, batch: &BatchView<'_>, is_aborted: bool) -> bool {
        let producer = batch.producer_id().0;
        match TransactionMarker::from_batch(batch) {
            Some(marker) if marker.is_committed => {}
            Some(_) => drop(self.producers_awaiting_abort_marker.remove(&producer)),
            None if is_aborted => {
                if self.producers_awaiting_abort_marker.insert(producer) {
                    let transaction = AbortedTransaction::default().with_producer_id(ProducerId(producer));
                    self.transactions
                        .push(transaction.with_first_offset(batch.base_offset().0.cast_signed()));
                }
            }
            None => {
                return !batch.is_transactional()
                    || !self.producers_awaiting_abort_marker.contains(&producer);
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use meridian_batch::{
        BatchBuilder, Codec, Event, IdempotentProducer, ProducerSequence, set_transactional_flag,
        with_offset_and_epoch,
    };
    use meridian_types::{LogEpoch, Offset, ProducerEpoch, Timestamp};

    use super::*;

    /// Offers one producer's batches to a fetch response. Each character of `batches` is one batch: `a` aborted events,
    /// `c` committed events, `A` abort marker, `C` commit marker. Returns the first offsets of the aborted transactions
    /// that the response lists, and the number of batches accepted.
    fn build_response(batches: &str) -> (Vec<i64>, usize) {
        let (mut aborted, producer, epoch) =
            (AbortedTransactions::default(), meridian_types::ProducerId(7), ProducerEpoch(0));
        let admit_batch = |(offset, kind): &(u64, char)| {
            let batch = if kind.is_uppercase() {
                let marker = TransactionMarker {
                    producer,
                    epoch,
                    is_committed: *kind == 'C',
                    transaction_number: 1,
                    fences_previous_epoch: false,
                };
                marker.to_batch(Timestamp(1)).unwrap()
            } else {
                let producer_identity =
                    IdempotentProducer { id: producer, epoch, base_sequence: ProducerSequence::ZERO };
                let mut batch = BatchBuilder::new(Codec::None).with_producer(producer_identity);
                batch.push(&Event::default()).unwrap();
                set_transactional_flag(batch.build().unwrap())
            };
            aborted.try_record_batch(
                &BatchView::new(&with_offset_and_epoch(batch, Offset(*offset), LogEpoch(1))).unwrap(),
                *kind == 'a',
            )
        };
        let accepted_batch_count = (0..).zip(batches.chars()).take_while(admit_batch).count();
        (
            aborted.transactions.iter().map(|transaction| transaction.first_offset).collect(),
            accepted_batch_count,
        )
    }

    #[test]
    fn lists_each_abort_once_without_hiding_committed_events() {
        assert_eq!(build_response("cCaaAcCaA"), (vec![2, 7], 9));
        assert_eq!(build_response("AaCaAc"), (vec![1], 6), "markers that came twice");
        assert_eq!(build_response("aacC"), (vec![0], 2), "its marker was lost");
    }
}
