//! Checks the link's part of invariants 1, 3, 4, 5 and 8 (docs/internals/invariants.md) after every step.

use meridian_shard::Ack;
use meridian_storage::Frame;

use super::SHARDS;
use super::site::Shard;

/// An upper bound on the size of a simulated frame.
pub const FRAME_MAX: u64 = 3_000;

pub struct Laws {
    seed: u64,
    /// Every frame that each origin shard has ever committed.
    committed: Vec<Vec<Frame>>,
    frozen: Option<usize>,
    /// Shard, last seq and size of each batch that is handed to a mirror and not yet known to be durable.
    in_hand: Vec<(usize, u64, u64)>,
}

impl Laws {
    pub fn new(seed: u64) -> Self {
        Self { seed, committed: vec![Vec::new(); SHARDS], frozen: None, in_hand: Vec::new() }
    }

    /// Records the origin's newly committed frames.
    pub fn follow(&mut self, no: usize, origin: &Shard) {
        if self.frozen == Some(no) {
            return;
        }
        let known = self.committed[no].len();
        let committed = origin.committed() as usize;
        // Invariant 1 across restarts: a leader that has applied its epoch's first frame has every committed frame.
        assert!(
            committed >= known || !origin.is_ready(),
            "seed {}: {no} was committed to {known}",
            self.seed
        );
        if committed > known {
            self.committed[no].extend_from_slice(&origin.durable[known..committed]);
        }
    }

    /// Stops recording a shard whose origin is about to diverge, so that the mirror is checked against the old history.
    pub fn freeze(&mut self, no: usize) {
        self.frozen = Some(no);
    }

    /// Invariant 1: every acknowledged frame is on disk.
    pub fn acked(&self, no: usize, ack: Ack, origin: &Shard) {
        let stored = origin.durable.get(ack.seq.0 as usize - 1);
        let stored =
            stored.unwrap_or_else(|| panic!("seed {}: {no}/{} acknowledged unflushed", self.seed, ack.seq));
        assert_eq!(
            (stored.header.base_offset, stored.header.hlc),
            (ack.base_offset, ack.hlc),
            "seed {}",
            self.seed
        );
    }

    /// Invariant 4: only committed frames leave the region.
    pub fn pushed(&self, no: usize, frames: &[Frame]) {
        for frame in frames {
            self.is_committed(no, frame, "left its region");
        }
    }

    /// Invariants 3 and 5: a mirror is a byte-exact prefix of its origin's committed log. Gaps and duplicates are
    /// checked at flush time.
    pub fn copied(&self, no: usize, frame: &Frame) {
        self.is_committed(no, frame, "was appended to the copy");
    }

    fn is_committed(&self, no: usize, frame: &Frame, what: &str) {
        let (seed, seq) = (self.seed, frame.header.seq);
        let known = self.committed[no].get(seq.0 as usize - 1);
        assert!(
            known == Some(frame),
            "seed {seed}: frame {no}/{seq} {what}, and is not what its origin committed"
        );
    }

    /// Asserts that the mirror has every committed frame and no fault.
    pub fn caught_up(&self, no: usize, copy: &Shard) {
        assert!(copy.durable == self.committed[no], "seed {}: copy {no} differs", self.seed);
        assert!(!copy.has_faulted(), "seed {}: copy {no} has faulted", self.seed);
    }

    pub fn handed(&mut self, no: usize, frames: &[Frame]) {
        if let Some(last) = frames.last() {
            self.in_hand.push((no, last.header.seq.0, super::bytes_of(frames)));
        }
    }

    /// Discards the buffered batches after the sink has crashed.
    pub fn hand_over_nothing(&mut self) {
        self.in_hand.clear();
    }

    /// Invariant 8: unused credit plus buffered bytes stay within the budget, apart from one frame per connection.
    pub fn credit(&mut self, credit: u64, may_come: &[i64], most_connections: u64, copies: &[Shard]) {
        self.in_hand.retain(|&(no, seq, _)| copies[no].applied() < seq);
        let waiting: u64 = self.in_hand.iter().map(|&(_, _, bytes)| bytes).sum();
        // The overdraft of a closed connection is still buffered, but no connection accounts for it.
        let overdrawn = (most_connections - 1) * FRAME_MAX;
        let held = may_come.iter().sum::<i64>().saturating_add_unsigned(waiting);
        let most = credit.max(waiting) + overdrawn;
        assert!(held <= most as i64, "seed {}: {held} bytes against a credit of {credit}", self.seed);
        let most = credit + FRAME_MAX + overdrawn;
        assert!(waiting <= most, "seed {}: {waiting} bytes wait, credit {credit}", self.seed);
    }
}
