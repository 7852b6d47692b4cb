//! Explains how transactions affect an offset that is looked up in a queue. The queue itself only sees committed
//! events.

use meridian_coordination::queue::jobs::Place;
use meridian_storage::index::Fate;
use meridian_wire::v1;
use v1::get_queued_event_response::State;

use crate::manager::GroupManager;
use meridian_reads::lane_read::LaneBatch;

/// Returns why a transaction withholds the event at `position` from workers. `None` if no transaction does, or if the
/// lane cannot be read.
pub(super) async fn kept_by_transaction(
    manager: &GroupManager,
    place: Place,
) -> Option<v1::GetQueuedEventResponse> {
    let Place { lane, offset } = place;
    if !manager.gateway().knows_transactions() {
        return None;
    }
    let (batches, _, room) = manager.read_batches(lane, offset).await.ok()?;
    let why_none = no_event(batches.iter().find(|batch| (batch.base..batch.next()).contains(&offset))?);
    drop((batches, room));
    if let Some(reason) = why_none {
        let (state, reason) = (State::NoEvent.into(), reason.to_owned());
        return Some(v1::GetQueuedEventResponse { state, reason, ..Default::default() });
    }
    let extents = manager.reads().extents(lane.stream, [manager.reads().shard_of(lane)?], None).await.ok()?;
    let first = manager.reads().held_up_at(extents.iter().find(|extent| extent.lane == lane)?)?;
    let state = State::BehindTransaction.into();
    (first <= offset).then(|| v1::GetQueuedEventResponse { state, ..Default::default() })
}

/// Returns why a batch is never delivered, or `None` if it can be.
fn no_event(batch: &LaneBatch) -> Option<&'static str> {
    match batch.fate {
        Fate::Aborted => Some("its transaction was aborted"),
        Fate::Unknown => Some("the outcome of its transaction is unknown in this region"),
        Fate::Committed if batch.is_hidden() => Some("this offset holds a transaction marker, not an event"),
        Fate::Committed | Fate::Open => None,
    }
}

#[cfg(test)]
mod tests {
    use meridian_batch::{BatchBuilder, Codec, Event, Marker, within_transaction};
    use meridian_types::{Offset, ProducerEpoch, ProducerId, Timestamp};

    use super::*;

    #[test]
    fn markers_and_what_was_not_committed_are_told_apart_from_events() {
        let mut events = BatchBuilder::new(Codec::None);
        events.push(&Event::default()).unwrap();
        let events = within_transaction(events.build().unwrap());
        let (producer, epoch) = (ProducerId(1), ProducerEpoch(0));
        let marker = Marker { producer, epoch, is_committed: false, number: 1, fences: false };
        let said = |batch, fate| no_event(&LaneBatch { base: Offset(0), events: 1, hlc: 1, batch, fate });
        assert!(
            said(marker.batch(Timestamp(1)).unwrap(), Fate::Committed)
                .unwrap()
                .contains("transaction marker")
        );
        assert!(said(events.clone(), Fate::Aborted).unwrap().contains("aborted"));
        assert!(said(events.clone(), Fate::Unknown).unwrap().contains("is unknown"));
        assert_eq!((said(events.clone(), Fate::Committed), said(events, Fate::Open)), (None, None));
    }
}
