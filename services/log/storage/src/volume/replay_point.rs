//! Replay points let recovery start at a later file instead of reading the whole volume.
//!
//! A [`ReplayPoint`] summarises all files before its start file. The writer creates a point when it rolls over to a new
//! file. The point is saved in the index once all earlier frames are applied, so the point is durable only if those
//! frames are, and is lost if the index is lost. No point is created while anything is damaged or in doubt; recovery
//! then reads the whole volume.
//!
//! The encoding is little endian: version u8 ‖ first file u64 ‖ file u64 ‖ generation u64 ‖ first round u64 ‖ tail
//! count u32 ‖ tails ‖ promise count u32 ‖ promises. A tail is shard ‖ seq u64 ‖ file u64 ‖ offset u64 ‖ len u32, a
//! promise is shard ‖ epoch u64 ‖ boot u64, and a shard is origin u32 ‖ number u16.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::{Buf, BufMut};
use meridian_types::{Boot, LeaderEpoch, Origin, Seq, ShardId, ShardNo};
use parking_lot::Mutex;

use crate::index::{Index, IndexError, MetadataRowKind};
use crate::location::FrameLocation;
use crate::record::EpochPromise;

const REPLAY_POINT_VERSION: u8 = 1;
/// Maximum number of unsaved replay points. It is more than the number of files that fill up between two index flushes.
/// If the limit is reached anyway, every second point is dropped.
const MAX_PENDING_REPLAY_POINTS: usize = 256;
/// The placeholder for the last frame of a log whose frames have all been truncated. Older Meridian versions find no
/// frame at this location, and fall back to reading the whole volume.
pub(super) const LAST_FRAME_PLACEHOLDER: (Seq, FrameLocation) =
    (Seq::ZERO, FrameLocation { file_number: 0, byte_offset: 0, len: 0 });

/// A summary of all volume files before `replay_start_file`, so that recovery can start at that file instead of
/// replaying the earlier ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplayPoint {
    /// The first file of the volume.
    pub(super) first_volume_file: u64,
    /// The file at which recovery starts.
    pub(super) replay_start_file: u64,
    /// Generation of `replay_start_file`, which distinguishes reuses of a recycled file.
    pub(super) start_file_generation: u64,
    /// Number of the first write round in `replay_start_file`.
    pub(super) first_round_number: u64,
    /// Seq and location of each shard's last frame before `replay_start_file`, or [`LAST_FRAME_PLACEHOLDER`].
    pub(super) last_frame_by_shard: BTreeMap<ShardId, (Seq, FrameLocation)>,
    /// For each shard, the last promise to ignore leaders of earlier epochs that was written before
    /// `replay_start_file`.
    pub(super) epoch_promises: BTreeMap<ShardId, EpochPromise>,
}

impl ReplayPoint {
    /// Loads the index's replay point, if it has one that this version can read.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn load(index: &Index) -> Result<Option<Self>, IndexError> {
        Ok(index.metadata_row(MetadataRowKind::ReplayPoint, &[])?.and_then(|bytes| Self::decode(&bytes)))
    }

    /// Records in the index's replay point that a shard is erased. Otherwise the point would refer to frames that the
    /// index lacks, and the next start would read the whole volume.
    ///
    /// # Errors
    /// Fails if the index cannot be read or written.
    pub fn record_erased_shard(index: &Index, shard: ShardId) -> Result<(), IndexError> {
        let Some(mut point) = Self::load(index)? else { return Ok(()) };
        point.last_frame_by_shard.entry(shard).and_modify(|tail| *tail = LAST_FRAME_PLACEHOLDER);
        index.put_metadata_row(MetadataRowKind::ReplayPoint, &[], &point.encode())
    }

    /// Returns whether all frames before this point are applied.
    pub(super) fn is_fully_applied(&self, applied_seq_of: &dyn Fn(ShardId) -> Seq) -> bool {
        self.last_frame_by_shard.iter().all(|(shard, (seq, _))| *seq <= applied_seq_of(*shard))
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = vec![REPLAY_POINT_VERSION];
        for number in [
            self.first_volume_file,
            self.replay_start_file,
            self.start_file_generation,
            self.first_round_number,
        ] {
            out.put_u64_le(number);
        }
        out.put_u32_le(self.last_frame_by_shard.len() as u32);
        for (shard, (seq, location)) in &self.last_frame_by_shard {
            encode_shard_id(&mut out, *shard);
            out.put_u64_le(seq.0);
            out.put_u64_le(location.file_number);
            out.put_u64_le(location.byte_offset);
            out.put_u32_le(location.len);
        }
        out.put_u32_le(self.epoch_promises.len() as u32);
        for promise in self.epoch_promises.values() {
            encode_shard_id(&mut out, promise.shard);
            out.put_u64_le(u64::from(promise.epoch.0));
            out.put_u64_le(promise.boot_count.0);
        }
        out
    }

    fn decode(mut bytes: &[u8]) -> Option<Self> {
        let bytes = &mut bytes;
        if bytes.try_get_u8().ok()? != REPLAY_POINT_VERSION {
            return None;
        }
        let mut header_fields = [0; 4];
        for number in &mut header_fields {
            *number = bytes.try_get_u64_le().ok()?;
        }
        let [first_volume_file, replay_start_file, start_file_generation, first_round_number] = header_fields;
        let (mut last_frame_by_shard, mut epoch_promises) = (BTreeMap::new(), BTreeMap::new());
        for _ in 0..bytes.try_get_u32_le().ok()? {
            let (shard, seq) = (decode_shard_id(bytes)?, Seq(bytes.try_get_u64_le().ok()?));
            let (file_number, byte_offset) = (bytes.try_get_u64_le().ok()?, bytes.try_get_u64_le().ok()?);
            let location = FrameLocation { file_number, byte_offset, len: bytes.try_get_u32_le().ok()? };
            last_frame_by_shard.insert(shard, (seq, location));
        }
        for _ in 0..bytes.try_get_u32_le().ok()? {
            let shard = decode_shard_id(bytes)?;
            let epoch = LeaderEpoch(bytes.try_get_u64_le().ok()?.try_into().ok()?);
            let boot_count = Boot(bytes.try_get_u64_le().ok()?);
            epoch_promises.insert(shard, EpochPromise { shard, epoch, boot_count });
        }
        bytes.is_empty().then_some(Self {
            first_volume_file,
            replay_start_file,
            start_file_generation,
            first_round_number,
            last_frame_by_shard,
            epoch_promises,
        })
    }
}

fn encode_shard_id(out: &mut Vec<u8>, shard: ShardId) {
    out.put_u32_le(shard.origin.to_u32());
    out.put_u16_le(shard.no.0);
}

fn decode_shard_id(bytes: &mut &[u8]) -> Option<ShardId> {
    let origin = Origin::from_u32(bytes.try_get_u32_le().ok()?);
    Some(ShardId { origin, no: ShardNo(bytes.try_get_u16_le().ok()?) })
}

/// Replay points (positions in the volume at which recovery can start) that the writer has created but the index has
/// not saved.
///
/// The index saves a point only once all frames before the point are applied or truncated. Until then, recovery starts
/// at an earlier point.
#[derive(Clone, Debug, Default)]
pub struct PendingReplayPoints(Arc<Mutex<VecDeque<ReplayPoint>>>);

impl PendingReplayPoints {
    pub(super) fn push(&self, replay_point: ReplayPoint) {
        let mut pending_points = self.0.lock();
        if pending_points.len() == MAX_PENDING_REPLAY_POINTS {
            // The queue is full, so drop every second replay point. A point can be saved only after the index has
            // applied the frames before it, so keep a spread of old and new points for a lagging index to reach.
            let mut should_keep = false;
            pending_points.retain(|_| {
                should_keep = !should_keep;
                should_keep
            });
        }
        pending_points.push_back(replay_point);
    }

    pub(super) fn record_erased_shard(&self, shard: ShardId) {
        for point in self.0.lock().iter_mut() {
            point.last_frame_by_shard.insert(shard, LAST_FRAME_PLACEHOLDER);
        }
    }

    /// Returns the number of unsaved replay points. A point is added whenever the volume starts a new file.
    pub fn pending_count(&self) -> usize {
        self.0.lock().len()
    }

    /// Saves the latest fully applied replay point in the index. Call this before flushing the index. If `is_damaged`
    /// is set, clears the saved point instead, so that the next start reads the whole volume.
    ///
    /// # Errors
    /// Fails if the index cannot be read or written.
    pub fn save_latest_to_index(&self, index: &Index, is_damaged: bool) -> Result<(), IndexError> {
        if is_damaged {
            self.0.lock().clear();
            return index.put_metadata_row(MetadataRowKind::ReplayPoint, &[], &[]);
        }
        if self.0.lock().is_empty() {
            return Ok(());
        }
        // Read the applied seqs from the index, which also stores the replay point. The seqs therefore become durable
        // no later than the replay point.
        let applied_seqs: BTreeMap<ShardId, Seq> =
            index.last_applied_frames()?.into_iter().map(|(shard, mark)| (shard, mark.seq)).collect();
        let applied_seq_of = |shard: ShardId| applied_seqs.get(&shard).copied().unwrap_or(Seq::ZERO);
        let mut pending_points = self.0.lock();
        // Search from the newest replay point backwards. An older point may never become fully applied, because frames
        // that it refers to may have been truncated.
        let latest_applied_index =
            pending_points.iter().rposition(|replay_point| replay_point.is_fully_applied(&applied_seq_of));
        let latest_applied_index = latest_applied_index
            .and_then(|latest_applied_index| pending_points.drain(..=latest_applied_index).next_back());
        // Release the lock, so that the writer does not wait for the index when it starts a new file.
        drop(pending_points);
        match latest_applied_index {
            Some(replay_point) => {
                index.put_metadata_row(MetadataRowKind::ReplayPoint, &[], &replay_point.encode())
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, RegionId};

    use super::*;

    #[test]
    fn round_trips_and_rejects_malformed_bytes() {
        let shard = |no| ShardId {
            origin: Origin { region: RegionId(2), incarnation: Incarnation(3) },
            no: ShardNo(no),
        };
        let promise_for_shard =
            |no| EpochPromise { shard: shard(no), epoch: LeaderEpoch(7), boot_count: Boot(9) };
        let replay_point = ReplayPoint {
            first_volume_file: 1,
            replay_start_file: 5,
            start_file_generation: 6,
            first_round_number: 77,
            last_frame_by_shard: [(
                shard(0),
                (Seq(8), FrameLocation { file_number: 4, byte_offset: 4096, len: 100 }),
            )]
            .into(),
            epoch_promises: [(shard(0), promise_for_shard(0)), (shard(1), promise_for_shard(1))].into(),
        };
        let bytes = replay_point.encode();
        assert_eq!(ReplayPoint::decode(&bytes), Some(replay_point));
        for len in 0..bytes.len() {
            assert_eq!(ReplayPoint::decode(&bytes[..len]), None, "{len} bytes of it");
        }
        assert_eq!(ReplayPoint::decode(&[&bytes[..], &[0]].concat()), None, "more than it");
        assert_eq!(
            ReplayPoint::decode(&[&[REPLAY_POINT_VERSION + 1], &bytes[1..]].concat()),
            None,
            "another version"
        );
    }
}
