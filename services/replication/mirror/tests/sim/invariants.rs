//! Checks the link's part of invariants 1, 3, 4, 5 and 8 (docs/internals/invariants.md) after every step.

use meridian_shard::PublishAck;
use meridian_storage::Frame;

use super::SHARD_COUNT;
use super::site::SimShard;

/// An upper bound on the size of a simulated frame.
pub const MAX_FRAME_BYTES: u64 = 3_000;

pub struct InvariantChecker {
    seed: u64,
    /// Every frame that each origin shard has ever committed.
    committed_frames: Vec<Vec<Frame>>,
    frozen_shard: Option<usize>,
    /// Shard, last seq and size of each batch that is handed to a mirror and not yet known to be durable.
    buffered_batches: Vec<(usize, u64, u64)>,
}

impl InvariantChecker {
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            committed_frames: vec![Vec::new(); SHARD_COUNT],
            frozen_shard: None,
            buffered_batches: Vec::new(),
        }
    }

    /// Records the origin's newly committed frames.
    pub fn record_committed(&mut self, shard_index: usize, origin: &SimShard) {
        if self.frozen_shard == Some(shard_index) {
            return;
        }
        let previous_committed_count = self.committed_frames[shard_index].len();
        let committed_count = origin.committed_seq() as usize;
        // Acknowledged frames must survive restarts (invariant 1): a leader that has applied its epoch's first frame
        // has every committed frame.
        assert!(
            committed_count >= previous_committed_count || !origin.is_ready(),
            "seed {}: {shard_index} was committed to {previous_committed_count}",
            self.seed
        );
        if committed_count > previous_committed_count {
            self.committed_frames[shard_index]
                .extend_from_slice(&origin.durable_frames[previous_committed_count..committed_count]);
        }
    }

    /// Stops recording a shard's committed frames, because the origin's log is about to diverge. The mirror is then
    /// checked against the frames from before the divergence.
    pub fn stop_recording_shard(&mut self, shard_index: usize) {
        self.frozen_shard = Some(shard_index);
    }

    /// Invariant 1: every acknowledged frame is on disk.
    pub fn check_ack(&self, shard_index: usize, ack: PublishAck, origin: &SimShard) {
        let stored_frame = origin.durable_frames.get(ack.seq.0 as usize - 1);
        let stored_frame = stored_frame.unwrap_or_else(|| {
            panic!("seed {}: {shard_index}/{} acknowledged unflushed", self.seed, ack.seq)
        });
        assert_eq!(
            (stored_frame.header.base_offset, stored_frame.header.hlc),
            (ack.base_offset, ack.hlc),
            "seed {}",
            self.seed
        );
    }

    /// Invariant 4: only committed frames leave the region.
    pub fn check_pushed_are_committed(&self, shard_index: usize, frames: &[Frame]) {
        for frame in frames {
            self.assert_committed(shard_index, frame, "left its region");
        }
    }

    /// Checks that a mirror is a byte-exact prefix of its origin's committed log (invariants 3 and 5). Gaps and
    /// duplicates are checked separately, when frames are flushed.
    pub fn check_mirrored(&self, shard_index: usize, frame: &Frame) {
        self.assert_committed(shard_index, frame, "was appended to the copy");
    }

    fn assert_committed(&self, shard_index: usize, frame: &Frame, action: &str) {
        let (seed, seq) = (self.seed, frame.header.seq);
        let committed_frame = self.committed_frames[shard_index].get(seq.0 as usize - 1);
        assert!(
            committed_frame == Some(frame),
            "seed {seed}: frame {shard_index}/{seq} {action}, and is not what its origin committed"
        );
    }

    /// Asserts that the mirror has every committed frame and no fault.
    pub fn check_caught_up(&self, shard_index: usize, mirror: &SimShard) {
        assert!(
            mirror.durable_frames == self.committed_frames[shard_index],
            "seed {}: copy {shard_index} differs",
            self.seed
        );
        assert!(!mirror.has_faulted(), "seed {}: copy {shard_index} has faulted", self.seed);
    }

    pub fn record_buffered(&mut self, shard_index: usize, frames: &[Frame]) {
        if let Some(last_frame) = frames.last() {
            self.buffered_batches.push((shard_index, last_frame.header.seq.0, super::total_bytes(frames)));
        }
    }

    /// Discards the buffered batches after the mirroring side has crashed.
    pub fn clear_buffered_batches(&mut self) {
        self.buffered_batches.clear();
    }

    /// Invariant 8: unused credit plus buffered bytes stay within the budget, apart from one frame per connection.
    pub fn check_credit(
        &mut self,
        credit_bytes: u64,
        unused_credit: &[i64],
        max_connections: u64,
        mirrors: &[SimShard],
    ) {
        self.buffered_batches.retain(|&(shard_index, seq, _)| mirrors[shard_index].applied_seq() < seq);
        let buffered_bytes: u64 = self.buffered_batches.iter().map(|&(_, _, bytes)| bytes).sum();
        // Allow one extra frame for each connection that may have closed. Such a connection may have exceeded its
        // credit by one frame, which is still buffered but no longer counts against any connection's credit.
        let max_overdraft_bytes = (max_connections - 1) * MAX_FRAME_BYTES;
        let outstanding_bytes = unused_credit.iter().sum::<i64>().saturating_add_unsigned(buffered_bytes);
        let limit_bytes = credit_bytes.max(buffered_bytes) + max_overdraft_bytes;
        assert!(
            outstanding_bytes <= limit_bytes as i64,
            "seed {}: {outstanding_bytes} bytes against a credit of {credit_bytes}",
            self.seed
        );
        let limit_bytes = credit_bytes + MAX_FRAME_BYTES + max_overdraft_bytes;
        assert!(
            buffered_bytes <= limit_bytes,
            "seed {}: {buffered_bytes} bytes wait, credit {credit_bytes}",
            self.seed
        );
    }
}
