//! The progress of a digest that is read in several parts, on several nodes.

use std::time::Duration;

use meridian_shard::Digested;
use parking_lot::Mutex;

pub const TELL_EVERY: Duration = Duration::from_millis(500);

/// The events and bytes read so far, for each part of a digest.
#[derive(Debug, Default)]
pub struct DigestProgress(Mutex<Counted>);

#[derive(Debug, Default)]
struct Counted {
    parts: Vec<Digested>,
    has_news: bool,
}

/// The index of a part.
#[derive(Clone, Copy, Debug)]
pub struct PartNo(usize);

impl DigestProgress {
    pub fn begin(&self) -> PartNo {
        let mut counted = self.0.lock();
        counted.parts.push(Digested::default());
        PartNo(counted.parts.len() - 1)
    }

    /// Sets a part's progress. It returns to zero if the part is restarted on another node.
    pub fn count(&self, part: PartNo, so_far: Digested) {
        let mut counted = self.0.lock();
        counted.parts[part.0] = so_far;
        counted.has_news = true;
    }

    /// Awaits a future that reports no progress, and keeps updates flowing meanwhile.
    pub async fn while_waiting<T>(&self, wait: impl Future<Output = T>) -> T {
        tokio::pin!(wait);
        loop {
            match tokio::time::timeout(TELL_EVERY, &mut wait).await {
                Ok(done) => return done,
                Err(_) => self.0.lock().has_news = true,
            }
        }
    }

    /// The sum of all parts.
    pub fn sum(&self) -> Digested {
        let add = |sum: Digested, part: &Digested| Digested {
            events: sum.events + part.events,
            bytes: sum.bytes + part.bytes,
        };
        self.0.lock().parts.iter().fold(Digested::default(), add)
    }

    /// Returns the sum if there was progress since the last call. A hung disk must produce no updates.
    pub fn news(&self) -> Option<Digested> {
        let has_news = std::mem::take(&mut self.0.lock().has_news);
        has_news.then(|| self.sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn who_waits_is_not_silent_and_a_disk_that_hangs_is() {
        let tally = DigestProgress::default();
        let (first, second) = (tally.begin(), tally.begin());
        assert_eq!(tally.news(), None);
        tally.count(first, Digested { events: 3, bytes: 30 });
        tally.count(second, Digested { events: 4, bytes: 40 });
        assert_eq!(tally.news(), Some(Digested { events: 7, bytes: 70 }));
        assert_eq!(tally.news(), None, "nothing has moved since");
        let wait = tally.while_waiting(tokio::time::sleep(3 * TELL_EVERY));
        tokio::time::timeout(2 * TELL_EVERY, wait).await.unwrap_err();
        assert_eq!(tally.news(), Some(Digested { events: 7, bytes: 70 }));
        tally.count(first, Digested::default());
        assert_eq!(tally.news(), Some(Digested { events: 4, bytes: 40 }), "it begins anew elsewhere");
    }
}
