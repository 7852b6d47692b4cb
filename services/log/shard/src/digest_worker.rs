//! Computes digests (the lane hashes that `meridian verify` compares) on low-priority background threads, so that
//! publishes are not delayed.
//!
//! All digests together read only one extent (a contiguous part of a volume file) at a time. While the volume is being
//! written, each read is followed by a pause. A digest stops as soon as its caller stops waiting.

use std::time::Instant;

use meridian_storage::{BackgroundStep, lower_thread_priority};
use meridian_types::Cursor;
use tokio::sync::oneshot;

use crate::{DigestPass, DigestTotals, LaneDigest, LaneRange, LogReader, ReadError};

/// Maximum number of lanes in one pass. Larger requests use several passes. Each lane needs up to about 6 KiB of
/// memory.
pub const MAX_LANES_PER_DIGEST_PASS: usize = 4096;

/// Whether the computation of a digest pauses in favour of publishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DigestPriority {
    /// The caller has no deadline, so the digest pauses in favour of publishes.
    Background,
    /// The digest runs without pauses, because the caller has a short timeout.
    Urgent,
}

impl LogReader {
    /// Digests `ranges` and returns the results in the same order, calling `on_progress` after each extent.
    ///
    /// Dropping the future cancels the work. Returns `None` if no thread could be spawned or the node is stopping.
    pub async fn compute_digests(
        &self,
        ranges: Vec<LaneRange>,
        compact_before: Option<Cursor>,
        priority: DigestPriority,
        on_progress: impl FnMut(DigestTotals) + Send + 'static,
    ) -> Option<Vec<Result<LaneDigest, ReadError>>> {
        let (result_tx, result_rx) = oneshot::channel();
        let reader = self.clone();
        let run_digests = move || {
            lower_thread_priority();
            let digests = reader.digest_unless_cancelled(
                &ranges,
                compact_before.as_ref(),
                priority,
                on_progress,
                || !result_tx.is_closed(),
            );
            let _ = digests.map(|digests| result_tx.send(digests));
        };
        if let Err(error) = std::thread::Builder::new().name("digest".to_owned()).spawn(run_digests) {
            tracing::warn!(%error, "no thread is available to compute the digest");
        }
        result_rx.await.ok()
    }

    /// Digests `ranges`, and stops with `None` as soon as `is_awaited` returns false.
    fn digest_unless_cancelled(
        &self,
        ranges: &[LaneRange],
        compact_before: Option<&Cursor>,
        priority: DigestPriority,
        mut on_progress: impl FnMut(DigestTotals),
        is_awaited: impl Fn() -> bool,
    ) -> Option<Vec<Result<LaneDigest, ReadError>>> {
        let mut digests = Vec::with_capacity(ranges.len());
        let mut completed_totals = DigestTotals::default();
        for ranges in ranges.chunks(MAX_LANES_PER_DIGEST_PASS) {
            let mut pass = DigestPass::new(self.clone(), ranges);
            if let Some(compact_before) = compact_before {
                pass.set_horizon(compact_before);
            }
            while is_awaited() && self.run_throttled_step(&mut pass, priority) {
                let DigestTotals { event_count, bytes } = pass.progress();
                on_progress(DigestTotals {
                    event_count: completed_totals.event_count + event_count,
                    bytes: completed_totals.bytes + bytes,
                });
            }
            if !is_awaited() {
                return None;
            }
            completed_totals.event_count += pass.progress().event_count;
            completed_totals.bytes += pass.progress().bytes;
            digests.extend(pass.finish());
        }
        Some(digests)
    }

    /// Performs one disk read of a digest pass, and then pauses. The lock is held throughout, so that
    /// concurrent digests together load the disk no more than a single digest.
    fn run_throttled_step(&self, pass: &mut DigestPass, priority: DigestPriority) -> bool {
        let _guard = self.digest_lock().lock();
        let read_start = Instant::now();
        let has_more = pass.step();
        if has_more && priority == DigestPriority::Background {
            self.volume().scheduler().sleep_after(BackgroundStep::CanWait, read_start);
        }
        has_more
    }
}
