//! Which transactions an answer names as aborted, for a client that reads what is committed. Pure.
//!
//! A client leaves out a producer's batches from where one is said to begin until that producer's next marker that aborts, and forgets this with
//! each answer. So each is named once for as long as that lasts, and the answer ends where a client would leave out too much.

use std::collections::BTreeSet;

use kafka_protocol::messages::ProducerId;
use kafka_protocol::messages::fetch_response::AbortedTransaction;
use meridian_batch::{BatchView, Marker};

/// Of one partition.
#[derive(Debug, Default)]
pub(super) struct Aborted {
    pub named: Vec<AbortedTransaction>,
    /// Producers whose batches the client leaves out by now.
    left_out: BTreeSet<i64>,
}

impl Aborted {
    /// Notes the next batch of the answer. False: it must wait for the next one, as the marker is missing that ended the transaction before.
    pub fn admit(&mut self, batch: &BatchView<'_>, is_aborted: bool) -> bool {
        let producer = batch.producer_id().0;
        match Marker::of(batch) {
            Some(marker) if marker.is_committed => {}
            Some(_) => drop(self.left_out.remove(&producer)),
            None if is_aborted => {
                if self.left_out.insert(producer) {
                    let named = AbortedTransaction::default().with_producer_id(ProducerId(producer));
                    self.named.push(named.with_first_offset(batch.base_offset().0.cast_signed()));
                }
            }
            None => return !batch.is_transactional() || !self.left_out.contains(&producer),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use meridian_batch::{BatchBuilder, Codec, Event, Producer, Sequence, stamped, within_transaction};
    use meridian_types::{LogEpoch, Offset, ProducerEpoch, Timestamp};

    use super::*;

    /// Of batches of one producer: `a`borted or `c`ommitted events, and markers `A` and `C`. Where transactions are said to begin, and how many
    /// batches the answer has.
    fn answer(batches: &str) -> (Vec<i64>, usize) {
        let (mut aborted, producer, epoch) =
            (Aborted::default(), meridian_types::ProducerId(7), ProducerEpoch(0));
        let admit = |(offset, kind): &(u64, char)| {
            let batch = if kind.is_uppercase() {
                let marker = Marker { producer, epoch, is_committed: *kind == 'C', number: 1, fences: false };
                marker.batch(Timestamp(1)).unwrap()
            } else {
                let by = Producer { id: producer, epoch, sequence: Sequence::ZERO };
                let mut batch = BatchBuilder::new(Codec::None).with_producer(by);
                batch.push(&Event::default()).unwrap();
                within_transaction(batch.build().unwrap())
            };
            aborted
                .admit(&BatchView::new(&stamped(batch, Offset(*offset), LogEpoch(1))).unwrap(), *kind == 'a')
        };
        let count = (0..).zip(batches.chars()).take_while(admit).count();
        (aborted.named.iter().map(|named| named.first_offset).collect(), count)
    }

    #[test]
    fn each_is_named_once_and_nothing_committed_is_left_out_with_it() {
        assert_eq!(answer("cCaaAcCaA"), (vec![2, 7], 9));
        assert_eq!(answer("AaCaAc"), (vec![1], 6), "markers that came twice");
        assert_eq!(answer("aacC"), (vec![0], 2), "its marker was lost");
    }
}
