//! Tracks the progress of computing lane digests for `meridian verify`, when the work is split across several nodes.

use std::time::Duration;

use meridian_shard::DigestTotals;
use parking_lot::Mutex;

pub const PROGRESS_REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// The events and bytes read so far for a digest request. The work is split into parts, each of which reports its own
/// progress.
#[derive(Debug, Default)]
pub struct DigestProgress(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    part_totals: Vec<DigestTotals>,
    has_update: bool,
}

/// Identifies one part of a digest computation, whose progress [`DigestProgress`] tracks separately.
#[derive(Clone, Copy, Debug)]
pub struct DigestPartIndex(usize);

impl DigestProgress {
    pub fn add_part(&self) -> DigestPartIndex {
        let mut progress_state = self.0.lock();
        progress_state.part_totals.push(DigestTotals::default());
        DigestPartIndex(progress_state.part_totals.len() - 1)
    }

    /// Sets the progress of one part of the digest. The progress drops back to zero if the part is restarted on another
    /// node.
    pub fn set_progress(&self, part: DigestPartIndex, digested_totals: DigestTotals) {
        let mut progress_state = self.0.lock();
        progress_state.part_totals[part.0] = digested_totals;
        progress_state.has_update = true;
    }

    /// Awaits `wait`, and triggers a progress update every `PROGRESS_REPORT_INTERVAL` until it completes. Use this for a future
    /// that reports no progress itself.
    pub async fn report_progress_during<T>(&self, wait: impl Future<Output = T>) -> T {
        tokio::pin!(wait);
        loop {
            match tokio::time::timeout(PROGRESS_REPORT_INTERVAL, &mut wait).await {
                Ok(output) => return output,
                Err(_) => self.0.lock().has_update = true,
            }
        }
    }

    /// Returns the events and bytes read so far, summed over all parts of the digest.
    pub fn combined_totals(&self) -> DigestTotals {
        let add_totals = |sum: DigestTotals, part: &DigestTotals| DigestTotals {
            event_count: sum.event_count + part.event_count,
            bytes: sum.bytes + part.bytes,
        };
        self.0.lock().part_totals.iter().fold(DigestTotals::default(), add_totals)
    }

    /// Returns the totals of all parts, or `None` if no part has progressed since the last call. A hung disk therefore
    /// produces no updates.
    pub fn take_update(&self) -> Option<DigestTotals> {
        let has_update = std::mem::take(&mut self.0.lock().has_update);
        has_update.then(|| self.combined_totals())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reports_digest_progress_while_waiting_but_not_while_stalled() {
        let progress = DigestProgress::default();
        let (first_part, second_part) = (progress.add_part(), progress.add_part());
        assert_eq!(progress.take_update(), None);
        progress.set_progress(first_part, DigestTotals { event_count: 3, bytes: 30 });
        progress.set_progress(second_part, DigestTotals { event_count: 4, bytes: 40 });
        assert_eq!(progress.take_update(), Some(DigestTotals { event_count: 7, bytes: 70 }));
        assert_eq!(progress.take_update(), None, "nothing has moved since");
        let keep_alive_future =
            progress.report_progress_during(tokio::time::sleep(3 * PROGRESS_REPORT_INTERVAL));
        tokio::time::timeout(2 * PROGRESS_REPORT_INTERVAL, keep_alive_future).await.unwrap_err();
        assert_eq!(progress.take_update(), Some(DigestTotals { event_count: 7, bytes: 70 }));
        progress.set_progress(first_part, DigestTotals::default());
        assert_eq!(
            progress.take_update(),
            Some(DigestTotals { event_count: 4, bytes: 40 }),
            "the digest restarts on another node"
        );
    }
}
