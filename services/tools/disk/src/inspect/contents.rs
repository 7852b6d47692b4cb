//! Summarises a volume's entries by file, shard and lane.
//!
//! The totals are for display only; recovery decides which frames are valid.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use meridian_storage::record::VolumeRecord;
use meridian_storage::volume::ReleasedFiles;
use meridian_storage::{
    BLOCK_BYTES, FRAME_HEADER_BYTES, FrameHeader, FrameKind, FrameLocation, LastAppliedFrame, ScannedEntry,
    ScannedFile, ScannedRound, VolumeCrcSecret,
};
use meridian_types::checksum::crc32c;
use meridian_types::{Lane, LogEpoch, Offset, Seq, ShardId, TenantId};

/// A summary of a volume's files, shards and lanes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeContents {
    /// The files, in ascending order.
    pub files: Vec<FileSummary>,
    /// The totals of each shard. Some fields of [`ShardContents`] also count frames that were later truncated.
    pub shards: BTreeMap<ShardId, ShardContents>,
    /// The stored offset range of each lane.
    pub lanes: BTreeMap<Lane, LaneContents>,
    /// Frames that were corrupted in memory before being written. The CRC of the whole disk write matches, but the
    /// frame's own CRC does not.
    pub corrupt_frames: Vec<(ShardId, Seq, FrameLocation)>,
    /// Files that were deliberately removed after compaction, according to the newest file header.
    released_files: ReleasedFiles,
}

/// A summary of one volume file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileSummary {
    pub file_number: u64,
    /// The file's generation, which distinguishes reuses of a recycled file. `None` if nothing in the file is readable.
    pub generation: Option<u64>,
    /// File length.
    pub size_bytes: u64,
    /// The file is shorter than its header states.
    pub is_truncated: bool,
    /// Byte position at which the file's written data ends.
    pub used_bytes: u64,
    /// Numbers of the file's first and last write round.
    pub first_and_last_round: Option<(u64, u64)>,
    /// Number of frames.
    pub frame_count: u64,
    /// Number of volume records (node-local metadata entries).
    pub record_count: u64,
}

/// A summary of one shard's frames in a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardContents {
    /// The lowest seq.
    pub first_seq: Seq,
    /// Each epoch with its first seq, excluding truncated epochs.
    pub epoch_start_seqs: Vec<(LogEpoch, Seq)>,
    /// Number of stored frames, including truncated and rewritten ones.
    pub frame_count: u64,
    /// Total size of the stored frames.
    pub bytes: u64,
    /// Number of truncations.
    pub truncation_count: u64,
    /// Number of frames rewritten by repair or compaction.
    pub moved_frame_count: u64,
    /// Whether the shard's last applied frame has the chain hash that the index recorded. `None` if that frame was not
    /// found in the volume.
    pub chain_hash_matches_index: Option<bool>,
    last_seq: Seq,
    /// Event frames that may still be truncated, each with its lane's previous end offset.
    unapplied_frames: VecDeque<(Seq, Lane, Offset)>,
}

/// The offset range of a lane in a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneContents {
    pub shard: ShardId,
    pub tenant: TenantId,
    /// The first offset.
    pub start_offset: Offset,
    /// The offset after the lane's last stored event.
    pub end_offset: Offset,
}

impl LaneContents {
    /// Returns an empty range at the frame's base offset.
    fn empty_at_base_offset(header: &FrameHeader) -> Self {
        Self {
            shard: header.shard_id(),
            tenant: header.tenant,
            start_offset: header.base_offset,
            end_offset: header.base_offset,
        }
    }
}

impl VolumeContents {
    /// Adds a file to the summary. `marks` holds each shard's last applied frame.
    pub fn add_file(
        &mut self,
        file_number: u64,
        bytes: &[u8],
        secret: &VolumeCrcSecret,
        marks: &BTreeMap<ShardId, LastAppliedFrame>,
    ) {
        let scanned_file = ScannedFile::parse(bytes, secret, file_number);
        let header = scanned_file.header.ok();
        if let Some(header) = &header {
            self.released_files = header.released_files.clone();
        }
        let rounds = &scanned_file.rounds;
        let mut file = FileSummary {
            file_number,
            generation: header
                .as_ref()
                .map(|header| header.generation)
                .or(rounds.first().map(|round| round.header.file_generation)),
            size_bytes: bytes.len() as u64,
            is_truncated: header.is_some_and(|header| header.file_len_bytes > bytes.len() as u64),
            used_bytes: rounds
                .last()
                .map_or(BLOCK_BYTES as u64, ScannedRound::end_byte)
                .min(bytes.len() as u64),
            first_and_last_round: rounds
                .first()
                .zip(rounds.last())
                .map(|(first, last)| (first.header.round_number, last.header.round_number)),
            frame_count: 0,
            record_count: 0,
        };
        for round in rounds {
            for entry in &round.entries {
                match entry {
                    ScannedEntry::Frame { header, location, is_moved, .. } => {
                        file.frame_count += 1;
                        self.add_frame(header, *location, *is_moved, marks.get(&header.shard_id()));
                        if round.is_intact && !payload_crc_matches(header, *location, bytes) {
                            self.corrupt_frames.push((header.shard_id(), header.seq, *location));
                        }
                    }
                    ScannedEntry::Record(record) => {
                        file.record_count += 1;
                        self.add_record(*record);
                    }
                }
            }
        }
        self.files.push(file);
    }

    /// Returns the numbers of the missing files that held the write rounds `first..=last`. Empty if those rounds were
    /// lost from a file that still exists.
    pub fn missing_files(&self, first: u64, last: u64) -> Vec<RangeInclusive<u64>> {
        let (mut next_file, mut missing_ranges) = (1, Vec::new());
        for file in &self.files {
            missing_ranges.extend(self.released_files.unreleased_files(next_file, file.file_number));
            next_file = file.file_number.saturating_add(1);
            match file.first_and_last_round {
                Some((begin, end)) if begin < first && last < end => return Vec::new(),
                // This file ends before the lost write rounds, so the files missing before it cannot have held them.
                Some((_, end)) if end < first => missing_ranges.clear(),
                Some((begin, _)) if last < begin => break,
                _ => {}
            }
        }
        missing_ranges
    }

    fn add_frame(
        &mut self,
        header: &FrameHeader,
        location: FrameLocation,
        is_moved: bool,
        mark: Option<&LastAppliedFrame>,
    ) {
        let id = header.shard_id();
        let shard = self.shards.entry(id).or_default();
        shard.frame_count += 1;
        shard.bytes += u64::from(location.len);
        if let Some(mark) = mark.filter(|mark| mark.seq == header.seq) {
            shard.chain_hash_matches_index = Some(mark.chain_hash == header.chain_hash);
        }
        if is_moved {
            shard.moved_frame_count += 1;
            // Include a rewritten frame in the shard's seq range, because its original file may be gone.
            if shard.first_seq == Seq::ZERO || header.seq < shard.first_seq {
                shard.first_seq = header.seq;
            }
            if header.kind == FrameKind::Events {
                let lane_contents = self
                    .lanes
                    .entry(header.stored_lane())
                    .or_insert(LaneContents::empty_at_base_offset(header));
                (lane_contents.start_offset, lane_contents.end_offset) = (
                    lane_contents.start_offset.min(header.base_offset),
                    lane_contents.end_offset.max(header.next_offset()),
                );
            }
            return;
        }
        if header.seq <= shard.last_seq {
            // Seqs go backwards only after a truncation. No truncation record was found, so assume that damage
            // destroyed the record.
            self.truncate(id, header.seq);
        }
        let shard = self.shards.entry(id).or_default();
        shard.last_seq = header.seq;
        if shard.first_seq == Seq::ZERO {
            shard.first_seq = header.seq;
        }
        if shard.epoch_start_seqs.last().is_none_or(|(epoch, _)| *epoch != header.log_epoch) {
            shard.epoch_start_seqs.push((header.log_epoch, header.seq));
        }
        if header.kind != FrameKind::Events {
            return;
        }
        let lane = header.stored_lane();
        let lane_contents = self.lanes.entry(lane).or_insert(LaneContents::empty_at_base_offset(header));
        // Track the frame for a possible truncation only if it is not yet applied. Applied frames are committed and
        // are never truncated.
        if mark.is_none_or(|mark| mark.seq < header.seq) {
            shard.unapplied_frames.push_back((header.seq, lane, lane_contents.end_offset));
        }
        lane_contents.end_offset = header.next_offset();
    }

    fn add_record(&mut self, record: VolumeRecord) {
        match record {
            VolumeRecord::Truncation { shard, first_dropped_seq } => {
                self.shards.entry(shard).or_default().truncation_count += 1;
                self.truncate(shard, first_dropped_seq);
            }
            VolumeRecord::AppliedSeq { shard, through_seq } => {
                let unapplied_frames = &mut self.shards.entry(shard).or_default().unapplied_frames;
                while unapplied_frames.pop_front_if(|(seq, _, _)| *seq <= through_seq).is_some() {}
            }
            VolumeRecord::EpochPromise(_)
            | VolumeRecord::MovedFrame { .. }
            | VolumeRecord::InDoubtStateChange { .. } => {}
        }
    }

    fn truncate(&mut self, shard: ShardId, from_seq: Seq) {
        let shard = self.shards.entry(shard).or_default();
        while shard.epoch_start_seqs.pop_if(|(_, first)| *first >= from_seq).is_some() {}
        while let Some((_, lane, end)) = shard.unapplied_frames.pop_back_if(|(seq, _, _)| *seq >= from_seq) {
            match self.lanes.get_mut(&lane) {
                Some(contents) if contents.start_offset < end => contents.end_offset = end,
                _ => _ = self.lanes.remove(&lane),
            }
        }
        shard.last_seq = shard.last_seq.min(from_seq.prev());
        // If the truncation removes every frame, clear `first_seq`. `last_seq` cannot show this, because it ignores
        // rewritten frames.
        if from_seq <= shard.first_seq {
            shard.first_seq = Seq::ZERO;
        }
    }
}

/// Checks a frame's payload against the CRC in its header. The location may extend past the end of a truncated file.
fn payload_crc_matches(header: &FrameHeader, location: FrameLocation, file: &[u8]) -> bool {
    let payload_start = location.byte_offset as usize + FRAME_HEADER_BYTES;
    let payload = file.get(payload_start..location.byte_offset as usize + location.len as usize);
    payload.is_some_and(|payload| crc32c(payload) == header.payload_crc)
}
