//! Defines the batches that a lane read returns, and reserves memory for them.

use bytes::Bytes;
use meridian_batch::{BatchError, BatchView, outside_transaction};
use meridian_storage::index::Fate;
use meridian_types::{Lane, Offset};
use meridian_wire::v1::read_lane_response::Fate as Told;
use meridian_wire::{ApiError, Reason};

use meridian_transport::byte_budget::{ByteBudget, BytePermit};

/// A stored batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaneBatch {
    pub base: Offset,
    pub events: u32,
    pub hlc: u64,
    pub batch: Bytes,
    /// The outcome of the batch's transaction.
    pub fate: Fate,
}

impl LaneBatch {
    /// Returns an empty batch, which signals that nothing before `base` is retained.
    pub fn none_before(base: Offset) -> Self {
        Self { base, events: 0, hlc: 0, batch: Bytes::new(), fate: Fate::Committed }
    }

    pub fn next(&self) -> Offset {
        Offset(self.base.0.saturating_add(u64::from(self.events)))
    }

    /// Returns whether read-committed readers skip this batch, because it is a marker or was aborted.
    pub fn is_hidden(&self) -> bool {
        self.fate == Fate::Aborted || BatchView::new(&self.batch).is_ok_and(|view| view.is_control())
    }
}

/// Converts a read and its end offset for native readers, which are unaware of transactions. Committed batches appear
/// as plain batches, the read ends at an open transaction, and batches with an unknown outcome become a gap.
pub fn committed((batches, mut end): (Vec<LaneBatch>, Offset)) -> (Vec<LaneBatch>, Offset) {
    let mut given: Vec<LaneBatch> = Vec::with_capacity(batches.len());
    for batch in batches {
        if batch.fate == Fate::Unknown {
            // Consecutive batches with an unknown outcome form one gap.
            given.pop_if(|last| last.fate == Fate::Unknown);
        }
        given.push(match batch.fate {
            Fate::Open => {
                end = batch.base;
                break;
            }
            Fate::Unknown => LaneBatch { fate: Fate::Unknown, ..LaneBatch::none_before(batch.next()) },
            _ if batch.is_hidden() => batch,
            Fate::Committed | Fate::Aborted => LaneBatch { batch: outside_transaction(batch.batch), ..batch },
        });
    }
    (given, end)
}

pub fn fate_to_wire(fate: Fate) -> Told {
    match fate {
        Fate::Committed => Told::Unspecified,
        Fate::Open => Told::Open,
        Fate::Aborted => Told::Aborted,
        Fate::Unknown => Told::Unknown,
    }
}

pub(crate) fn fate_of(told: Told) -> Fate {
    match told {
        Told::Unspecified => Fate::Committed,
        Told::Open => Fate::Open,
        Told::Aborted => Fate::Aborted,
        Told::Unknown => Fate::Unknown,
    }
}

/// The error for a stored batch that cannot be decoded.
pub fn damaged(lane: Lane, offset: Offset, error: &BatchError) -> ApiError {
    let message = format!("the batch at offset {offset} of lane {lane} is damaged: {error}");
    ApiError::new(Reason::Damaged, message)
}

/// Consecutive batches of a lane, the lane's end, and their permit.
pub type LaneRead = (Vec<LaneBatch>, Offset, BytePermit);

/// Reads up to `limit` bytes once there is a permit for them. A larger batch is dropped and read again with a permit
/// for all of it: holding one permit while waiting for more could deadlock.
pub async fn read_with_room<E, F>(
    budget: &ByteBudget,
    limit: usize,
    read: impl Fn() -> F,
) -> Result<LaneRead, E>
where
    F: Future<Output = Result<(Vec<LaneBatch>, Offset), E>>,
{
    let mut wanted = limit as u64;
    loop {
        let mut room = budget.acquire(wanted.min(budget.capacity())).await.unwrap_or_default();
        let (batches, end) = read().await?;
        let bytes: u64 = batches.iter().map(|batch| batch.batch.len() as u64).sum();
        if bytes <= room.bytes() || wanted >= budget.capacity() {
            // Release the unused part of the permit.
            return Ok((batches, end, room.split(bytes)));
        }
        wanted = bytes;
    }
}

#[cfg(test)]
mod tests {
    use meridian_batch::{BatchBuilder, Codec, Event, Marker, within_transaction};
    use meridian_types::{ProducerEpoch, ProducerId, Timestamp};

    use super::*;

    #[test]
    fn own_readers_get_what_is_committed_up_to_what_is_open() {
        let mut plain = BatchBuilder::new(Codec::None);
        plain.push(&Event::default()).unwrap();
        let plain = plain.build().unwrap();
        let (producer, epoch) = (ProducerId(1), ProducerEpoch(0));
        let marker = Marker { producer, epoch, is_committed: true, number: 1, fences: false };
        let (marker, events) = (marker.batch(Timestamp(1)).unwrap(), within_transaction(plain.clone()));
        let stored = [
            (&events, Fate::Committed),
            (&marker, Fate::Committed),
            (&events, Fate::Aborted),
            (&events, Fate::Unknown),
            (&events, Fate::Unknown),
            (&events, Fate::Open),
            (&plain, Fate::Committed),
        ];
        let batch = |(base, (batch, fate)): (u64, (&Bytes, Fate))| LaneBatch {
            base: Offset(base),
            events: 1,
            hlc: 1,
            batch: batch.clone(),
            fate: fate_of(fate_to_wire(fate)),
        };
        let (given, end) = committed(((0..).zip(stored).map(batch).collect(), Offset(7)));
        let gap = LaneBatch { fate: Fate::Unknown, ..LaneBatch::none_before(Offset(5)) };
        assert_eq!((&given[0].batch, &given[3], end), (&plain, &gap, Offset(5)));
        assert_eq!(given.iter().map(LaneBatch::is_hidden).collect::<Vec<_>>(), [false, true, true, false]);
    }
}
