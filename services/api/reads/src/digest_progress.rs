//! The progress of a digest that is read in several parts, on several nodes.

use std::time::Duration;

use meridian_shard::DigestTotals;
use parking_lot::Mutex;

pub const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// The events and bytes read so far, for each part of a digest.
#[derive(Debug, Default)]
pub struct DigestProgress(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    part_totals: Vec<DigestTotals>,
    has_update: bool,
}

/// The index of a part.
#[derive(Clone, Copy, Debug)]
pub struct DigestPartIndex(usize);

impl DigestProgress {
    pub fn add_part(&self) -> DigestPartIndex {
        let mut inner = self.0.lock();
        inner.part_totals.push(DigestTotals::default());
        DigestPartIndex(inner.part_totals.len() - 1)
    }

    /// Sets a part's progress. It returns to zero if the part is restarted on another node.
    pub fn set_progress(&self, part: DigestPartIndex, digested_totals: DigestTotals) {
        let mut inner = self.0.lock();
        inner.part_totals[part.0] = digested_totals;
        inner.has_update = true;
    }

    /// Awaits a future that reports no progress itself, and triggers a progress update every `REPORT_INTERVAL`
    /// meanwhile.
    pub async fn keep_alive_during<T>(&self, wait: impl Future<Output = T>) -> T {
        tokio::pin!(wait);
        loop {
            match tokio::time::timeout(REPORT_INTERVAL, &mut wait).await {
                Ok(output) => return output,
                Err(_) => self.0.lock().has_update = true,
            }
        }
    }

    /// The sum of all parts.
    pub fn sum(&self) -> DigestTotals {
        let add_totals = |sum: DigestTotals, part: &DigestTotals| DigestTotals {
            events: sum.events + part.events,
            bytes: sum.bytes + part.bytes,
        };
        self.0.lock().part_totals.iter().fold(DigestTotals::default(), add_totals)
    }

    /// Returns the sum of all parts if there was progress since the last call, so that a hung disk produces no updates.
    pub fn take_update(&self) -> Option<DigestTotals> {
        let has_update = std::mem::take(&mut self.0.lock().has_update);
        has_update.then(|| self.sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reports_while_waiting_but_not_while_stalled() {
        let progress = DigestProgress::default();
        let (first_part, second_part) = (progress.add_part(), progress.add_part());
        assert_eq!(progress.take_update(), None);
        progress.set_progress(first_part, DigestTotals { events: 3, bytes: 30 });
        progress.set_progress(second_part, DigestTotals { events: 4, bytes: 40 });
        assert_eq!(progress.take_update(), Some(DigestTotals { events: 7, bytes: 70 }));
        assert_eq!(progress.take_update(), None, "nothing has moved since");
        let wait = progress.keep_alive_during(tokio::time::sleep(3 * REPORT_INTERVAL));
        tokio::time::timeout(2 * REPORT_INTERVAL, wait).await.unwrap_err();
        assert_eq!(progress.take_update(), Some(DigestTotals { events: 7, bytes: 70 }));
        progress.set_progress(first_part, DigestTotals::default());
        assert_eq!(
            progress.take_update(),
            Some(DigestTotals { events: 4, bytes: 40 }),
            "the digest restarts on another node"
        );
    }
}
