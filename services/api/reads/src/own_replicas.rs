//! Reads this node's local replicas on behalf of clients and other nodes.

use std::time::Duration;

use meridian_batch::BatchView;
use meridian_shard::ReadError;
use meridian_storage::FrameKind;
use meridian_storage::index::Fate;
use meridian_types::{Lane, Offset, ProducerId, ShardId, StreamId, Timestamp};
use meridian_wire::{ApiError, Reason};

use crate::extents::Extent;
use crate::lane_read::LaneBatch;
use crate::reads::Reads;

const RETRY_AFTER: Duration = Duration::from_millis(500);

impl Reads {
    /// Returns the extents of a stream's lanes in the local replicas of `shards`.
    pub async fn extents_here(
        &self,
        stream: StreamId,
        shards: Vec<ShardId>,
        time: Option<Timestamp>,
    ) -> Result<Vec<Extent>, ApiError> {
        let (reads, reader) = (self.clone(), self.host().reader());
        blocking(move || {
            let mut extents = Vec::new();
            for (lane, state) in reader.lanes_of(stream)? {
                if !shards.contains(&state.shard) {
                    continue;
                }
                let at = match time {
                    Some(time) => reader.offset_at(lane, time)?,
                    None => None,
                };
                let at = at.unwrap_or(state.end);
                let bytes = state.bytes.saturating_sub(state.dropped_bytes);
                let stable = reads.stable_offset(lane, reader.stable(lane, &state)?, state.end);
                extents.push(Extent { lane, start: state.start, end: state.end, bytes, at, stable });
            }
            Ok(extents)
        })
        .await
    }

    /// Reads consecutive batches of a lane from the local replica. Also returns the lane's end offset.
    pub async fn read_here(
        &self,
        lane: Lane,
        from: Offset,
        limit: usize,
    ) -> Result<(Vec<LaneBatch>, Offset), ApiError> {
        let reader = self.host().reader();
        // Caught-up readers are served from the cache without a blocking thread.
        let cached = self.shard_of(lane).and_then(|shard| reader.cached_lane(shard, lane, from, limit));
        let read = match cached {
            Some(read) => read,
            None => blocking(move || reader.lane_frames(lane, from, limit)).await?,
        };
        if read.frames.is_empty() && from < read.end {
            // No events are retained between `from` and the end offset observed before the read.
            return Ok((vec![LaneBatch::none_before(read.end)], read.end));
        }
        let events = read.frames.into_iter().filter(|frame| frame.header.kind == FrameKind::Events);
        let batches = events.map(|frame| LaneBatch {
            base: frame.header.base_offset,
            events: frame.header.events,
            hlc: frame.header.hlc.0,
            batch: frame.payload,
            fate: Fate::Committed,
        });
        let mut batches: Vec<LaneBatch> = batches.collect();
        if batches.iter().any(|batch| transaction_of(batch).is_some()) {
            Box::pin(self.find_fates(lane, &mut batches)).await?;
        }
        Ok((batches, read.end))
    }

    async fn find_fates(&self, lane: Lane, batches: &mut [LaneBatch]) -> Result<(), ApiError> {
        let (Some(first), Some(last)) = (batches.first(), batches.last()) else { return Ok(()) };
        let (reader, from, to) = (self.host().reader(), first.base, last.next());
        // Read the lane's start offset last, because dropping events also drops their transaction index rows.
        let look =
            move || Ok((reader.fates(lane, from, to)?, reader.lane(lane)?.map_or(to, |state| state.start)));
        let (fates, start) = blocking(look).await?;
        let skipped_before = self.skipped_before(lane);
        for batch in batches {
            let Some(producer) = transaction_of(batch) else { continue };
            batch.fate = match fates.of(producer, batch.base) {
                _ if batch.next() <= start => Fate::Unknown,
                Fate::Open if batch.base < skipped_before => Fate::Unknown,
                fate => fate,
            };
        }
        Ok(())
    }
}

/// Returns the producer ID if `batch` is a transactional data batch.
fn transaction_of(batch: &LaneBatch) -> Option<ProducerId> {
    let view = BatchView::new(&batch.batch).ok()?;
    (view.is_transactional() && !view.is_control()).then(|| view.producer_id())
}

/// Converts a read error to NOT_READY if it is transient, and to DAMAGED otherwise.
pub(crate) fn unreadable(error: &ReadError) -> ApiError {
    if error.is_passing() {
        let message = format!("this node cannot read its files at the moment ({error}); use another node");
        return ApiError::new(Reason::NotReady, message).retry_after(RETRY_AFTER);
    }
    ApiError::new(Reason::Damaged, error.to_string())
}

/// Runs an index or disk read on a blocking thread.
///
/// # Errors
/// DAMAGED if the stored data is bad. NOT_READY if the failure is transient or the node is stopping.
pub async fn blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, ReadError> + Send + 'static,
) -> Result<T, ApiError> {
    match tokio::task::spawn_blocking(read).await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => Err(unreadable(&error)),
        Err(_) => Err(ApiError::new(Reason::NotReady, "the node is stopping")),
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use meridian_storage::disk::FolderMoved;
    use meridian_storage::{Place, ReadError as VolumeReadError};

    use super::*;

    #[test]
    fn a_folder_that_was_moved_is_no_damage() {
        let reason = |source| {
            let place = Place { file: 1, at: 4096, len: 100 };
            unreadable(&ReadError::Volume(VolumeReadError::Io { place, source })).reason
        };
        let moved = FolderMoved("volume".into());
        assert_eq!(reason(io::Error::new(io::ErrorKind::NotFound, moved)), Reason::NotReady);
        assert_eq!(reason(io::ErrorKind::NotFound.into()), Reason::Damaged, "a file of it is gone");
    }
}
