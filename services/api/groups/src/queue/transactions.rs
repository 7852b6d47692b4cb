//! Explains why a work queue has not delivered an event that belongs to a transaction. Used when a user looks up the
//! event's offset. The queue itself cannot tell, because it sees only committed events.

use meridian_coordination::queue::jobs::EventPosition;
use meridian_storage::index::TransactionStatus;
use meridian_wire::v1;
use v1::get_queued_event_response::State;

use crate::manager::GroupManager;
use meridian_reads::lane_read::LaneBatch;

/// Returns why a transaction or log compaction withholds the event at `position` from workers. `None` if neither does, or
/// if the lane cannot be read. A compacted event is reported in `compacted_state`.
pub(super) async fn explain_if_withheld_by_transaction(
    manager: &GroupManager,
    position: EventPosition,
    compacted_state: State,
) -> Option<v1::GetQueuedEventResponse> {
    let EventPosition { lane, offset } = position;
    let may_be_compacted = offset < manager.reads().compacted_before(lane);
    if !may_be_compacted && !manager.gateway().transactions_enabled() {
        return None;
    }
    let (batches, _, permit) = manager.read_batches(lane, offset).await.ok()?;
    let batch = batches.iter().find(|batch| (batch.previous_end()..batch.next_offset()).contains(&offset))?;
    let (state, hidden_reason) = if may_be_compacted && batch.hole().contains(&offset) {
        (compacted_state, Some("log compaction has removed this offset"))
    } else if offset < batch.base_offset {
        (State::NoEvent, Some("this offset is unused"))
    } else {
        (State::NoEvent, undeliverable_reason(batch))
    };
    drop((batches, permit));
    if let Some(reason) = hidden_reason {
        let (event_state, reason) = (state.into(), reason.to_owned());
        return Some(v1::GetQueuedEventResponse { state: event_state, reason, ..Default::default() });
    }
    let extents =
        manager.reads().lane_extents(lane.stream, [manager.reads().shard_of(lane)?], None).await.ok()?;
    let blocked_offset =
        manager.reads().transaction_blocking_offset(extents.iter().find(|extent| extent.lane == lane)?)?;
    let event_state = State::BehindTransaction.into();
    (blocked_offset <= offset)
        .then(|| v1::GetQueuedEventResponse { state: event_state, ..Default::default() })
}

/// Returns the reason why a work queue never delivers `batch`, or `None` if the batch can be delivered.
fn undeliverable_reason(batch: &LaneBatch) -> Option<&'static str> {
    match batch.transaction_status {
        TransactionStatus::Aborted => Some("its transaction was aborted"),
        TransactionStatus::Unknown => Some("the outcome of its transaction is unknown in this region"),
        TransactionStatus::Committed if batch.is_marker_or_aborted() => {
            Some("this offset holds a transaction marker, not an event")
        }
        TransactionStatus::Committed | TransactionStatus::Open => None,
    }
}

#[cfg(test)]
mod tests {
    use meridian_batch::{BatchBuilder, Codec, Event, TransactionMarker, set_transactional_flag};
    use meridian_types::{Offset, ProducerEpoch, ProducerId, Timestamp};

    use super::*;

    #[test]
    fn distinguishes_markers_and_uncommitted_batches_from_events() {
        let mut events = BatchBuilder::new(Codec::None);
        events.push(&Event::default()).unwrap();
        let events = set_transactional_flag(events.build().unwrap());
        let (producer, epoch) = (ProducerId(1), ProducerEpoch(0));
        let marker = TransactionMarker {
            producer,
            epoch,
            is_committed: false,
            transaction_number: 1,
            fences_previous_epoch: false,
        };
        let undeliverable_reason_for = |batch, transaction_status| {
            undeliverable_reason(&LaneBatch {
                hole_len: 0,
                base_offset: Offset(0),
                event_count: 1,
                hlc: 1,
                batch,
                transaction_status,
            })
        };
        assert!(
            undeliverable_reason_for(marker.to_batch(Timestamp(1)).unwrap(), TransactionStatus::Committed)
                .unwrap()
                .contains("transaction marker")
        );
        assert!(
            undeliverable_reason_for(events.clone(), TransactionStatus::Aborted).unwrap().contains("aborted")
        );
        assert!(
            undeliverable_reason_for(events.clone(), TransactionStatus::Unknown)
                .unwrap()
                .contains("is unknown")
        );
        assert_eq!(
            (
                undeliverable_reason_for(events.clone(), TransactionStatus::Committed),
                undeliverable_reason_for(events, TransactionStatus::Open)
            ),
            (None, None)
        );
    }
}
