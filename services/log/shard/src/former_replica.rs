//! Deletes the log of a replica that has moved to another node. Unlike an erased shard, it can join its replica set again,
//! and then copies the whole log.

use std::io;
use std::time::Duration;

use meridian_storage::{FrameHeader, ReplayPoint, VolumeEntry, WriteSubmission};
use meridian_types::{LeaderEpoch, Offset, Seq, ShardId};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use crate::handle::ShardRequest;
use crate::{LogReader, ReadError, ShardHost};

const RETRY_DELAY: Duration = Duration::from_secs(5);

impl LogReader {
    /// Returns the header of the last frame of `shard` that ends a lane with retained events. Blocks.
    ///
    /// # Errors
    /// Fails if the index or the header cannot be read.
    pub fn last_events_header(&self, shard: ShardId) -> Result<Option<FrameHeader>, ReadError> {
        let (reader, mut last_seq) = (self.stored(), None::<Seq>);
        for row in self.index().iter_lanes() {
            let (lane, state) = row?;
            if state.shard == shard && !state.is_empty() {
                let end = Offset(state.end_offset.0 - state.trailing_hole_len);
                last_seq = last_seq.max(reader.seq_before_offset(lane, end)?);
            }
        }
        last_seq.map_or(Ok(None), |seq| self.frame_header(shard, seq))
    }
}

impl ShardHost {
    /// Deletes this node's log of `shard`, whose frames then leave the disk like expired ones. The caller must know that the
    /// node is outside the replica set in `epoch`, and that the members have the log up to `end_seq`.
    ///
    /// Returns false if the replica is damaged, has promised a later epoch or has another end, or if the node is stopping.
    /// If the future is dropped, the replica cannot join the set until the node restarts.
    pub async fn delete_former_replica(&self, shard: ShardId, epoch: LeaderEpoch, end_seq: Seq) -> bool {
        // A repair would write frames of the old log.
        let Some(handle) = self.get(shard).filter(|handle| handle.damaged_and_repaired_counts().0 == 0)
        else {
            return false;
        };
        let (reply, response) = oneshot::channel();
        let request = ShardRequest::BeginLogDeletion(epoch, end_seq, reply);
        if handle.requests.send(request).await.is_err() || response.await != Ok(true) {
            return false;
        }
        while let Err(error) = self.delete_log(shard).await {
            tracing::warn!(%shard, %error, "cannot finish deleting a former replica; will retry");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        handle.requests.send(ShardRequest::EndLogDeletion).await.is_ok()
    }

    async fn delete_log(&self, shard: ShardId) -> io::Result<()> {
        let (reader, writer, now) = (self.reader(), self.shared.writer.clone(), self.shared.clock.now());
        let (guard, on_fatal) = (self.cleaner_lock.clone().lock_owned().await, self.shared.on_fatal.clone());
        let forget_log = move || -> io::Result<()> {
            let (_guard, index) = (guard, reader.index());
            writer.begin_log_deletion(shard)?;
            let result =
                ReplayPoint::record_erased_shard(index, shard).and_then(|()| index.reset_shard(shard, now));
            reader.quarantine().mark_intact(shard, Seq::ZERO..=Seq(u64::MAX));
            result
                .map_err(io::Error::other)
                .inspect_err(|error| on_fatal(format!("cannot delete shard {shard} from the index: {error}")))
        };
        spawn_blocking(forget_log).await??;
        // On a full disk, the remaining steps wait for the space that the cleaner can now reclaim.
        self.trigger_cleanup();
        let (flushed_tx, flushed_rx) = oneshot::channel();
        let entries = vec![VolumeEntry::Truncation { shard, first_dropped_seq: Seq::ZERO.next() }];
        self.shared.writer.submit(WriteSubmission {
            shard,
            entries,
            on_flushed: Box::new(move |_| _ = flushed_tx.send(())),
        });
        flushed_rx.await.map_err(io::Error::other)?;
        self.flush_index().await;
        let writer = self.shared.writer.clone();
        spawn_blocking(move || writer.finish_log_deletion(shard)).await?
    }
}
