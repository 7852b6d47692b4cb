//! Checks the link's part of invariants 1, 3, 4, 5 and 8 (docs/internals/invariants.md) after every step.

use meridian_shard::Ack;
use meridian_storage::Frame;

use super::SHARDS;
use super::site::SimShard;

/// An upper bound on the size of a simulated frame.
pub const MAX_FRAME_BYTES: u64 = 3_000;

pub struct Invariants {
    seed: u64,
    /// Every frame that each origin shard has ever committed.
    committed: Vec<Vec<Frame>>,
    frozen: Option<usize>,
    /// Shard, last seq and size of each batch that is handed to a mirror and not yet known to be durable.
    buffered: Vec<(usize, u64, u64)>,
}

impl Invariants {
    pub fn new(seed: u64) -> Self {
        Self { seed, committed: vec![Vec::new(); SHARDS], frozen: None, buffered: Vec::new() }
    }

    /// Records the origin's newly committed frames.
    pub fn record_committed(&mut self, index: usize, origin: &SimShard) {
        if self.frozen == Some(index) {
            return;
        }
        let recorded = self.committed[index].len();
        let committed = origin.committed() as usize;
        // Invariant 1 across restarts: a leader that has applied its epoch's first frame has every committed frame.
        assert!(
            committed >= recorded || !origin.is_ready(),
            "seed {}: {index} was committed to {recorded}",
            self.seed
        );
        if committed > recorded {
            self.committed[index].extend_from_slice(&origin.durable[recorded..committed]);
        }
    }

    /// Stops recording a shard whose origin is about to diverge, so that the mirror is checked against the old history.
    pub fn freeze(&mut self, index: usize) {
        self.frozen = Some(index);
    }

    /// Invariant 1: every acknowledged frame is on disk.
    pub fn check_ack(&self, index: usize, ack: Ack, origin: &SimShard) {
        let stored = origin.durable.get(ack.seq.0 as usize - 1);
        let stored = stored
            .unwrap_or_else(|| panic!("seed {}: {index}/{} acknowledged unflushed", self.seed, ack.seq));
        assert_eq!(
            (stored.header.base_offset, stored.header.hlc),
            (ack.base_offset, ack.hlc),
            "seed {}",
            self.seed
        );
    }

    /// Invariant 4: only committed frames leave the region.
    pub fn check_pushed(&self, index: usize, frames: &[Frame]) {
        for frame in frames {
            self.assert_committed(index, frame, "left its region");
        }
    }

    /// Invariants 3 and 5: a mirror is a byte-exact prefix of its origin's committed log. Gaps and duplicates are
    /// checked at flush time.
    pub fn check_mirrored(&self, index: usize, frame: &Frame) {
        self.assert_committed(index, frame, "was appended to the copy");
    }

    fn assert_committed(&self, index: usize, frame: &Frame, action: &str) {
        let (seed, seq) = (self.seed, frame.header.seq);
        let expected = self.committed[index].get(seq.0 as usize - 1);
        assert!(
            expected == Some(frame),
            "seed {seed}: frame {index}/{seq} {action}, and is not what its origin committed"
        );
    }

    /// Asserts that the mirror has every committed frame and no fault.
    pub fn check_caught_up(&self, index: usize, mirror: &SimShard) {
        assert!(mirror.durable == self.committed[index], "seed {}: copy {index} differs", self.seed);
        assert!(!mirror.has_faulted(), "seed {}: copy {index} has faulted", self.seed);
    }

    pub fn record_buffered(&mut self, index: usize, frames: &[Frame]) {
        if let Some(last) = frames.last() {
            self.buffered.push((index, last.header.seq.0, super::total_bytes(frames)));
        }
    }

    /// Discards the buffered batches after the sink has crashed.
    pub fn clear_buffered(&mut self) {
        self.buffered.clear();
    }

    /// Invariant 8: unused credit plus buffered bytes stay within the budget, apart from one frame per connection.
    pub fn check_credit(
        &mut self,
        credit: u64,
        unused_credit: &[i64],
        max_connections: u64,
        mirrors: &[SimShard],
    ) {
        self.buffered.retain(|&(index, seq, _)| mirrors[index].applied() < seq);
        let buffered_bytes: u64 = self.buffered.iter().map(|&(_, _, bytes)| bytes).sum();
        // Allow for the credit overdraft of closed connections, whose frames are still buffered although no connection
        // accounts for them.
        let overdrawn = (max_connections - 1) * MAX_FRAME_BYTES;
        let outstanding = unused_credit.iter().sum::<i64>().saturating_add_unsigned(buffered_bytes);
        let limit = credit.max(buffered_bytes) + overdrawn;
        assert!(
            outstanding <= limit as i64,
            "seed {}: {outstanding} bytes against a credit of {credit}",
            self.seed
        );
        let limit = credit + MAX_FRAME_BYTES + overdrawn;
        assert!(buffered_bytes <= limit, "seed {}: {buffered_bytes} bytes wait, credit {credit}", self.seed);
    }
}
