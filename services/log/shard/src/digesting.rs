//! Runs digests on low-priority background threads, so that they do not delay publishes.
//!
//! Only one extent is read at a time across all digests, with a pause after each while the volume is being written. A
//! digest stops as soon as its caller stops waiting.

use std::time::Instant;

use meridian_storage::lower_priority;
use tokio::sync::oneshot;

use crate::{DigestPass, Digested, LaneDigest, LaneRange, ReadError, Reader};

/// Maximum number of lanes in one pass. Larger requests use several passes. Each lane needs up to about 6 KiB of
/// memory.
pub const DIGESTED_AT_ONCE: usize = 4096;

/// The priority of a digest relative to publishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DigestPriority {
    /// The caller has no deadline, so the digest pauses in favour of publishes.
    Background,
    /// The caller has a short timeout, so the digest does not pause.
    Urgent,
}

impl Reader {
    /// Digests `ranges` and returns the results in the same order, calling `on_progress` after each extent.
    ///
    /// Dropping the future cancels the work. Returns `None` if no thread could be spawned or the node is stopping.
    pub async fn digests(
        &self,
        ranges: Vec<LaneRange>,
        priority: DigestPriority,
        told: impl FnMut(Digested) + Send + 'static,
    ) -> Option<Vec<Result<LaneDigest, ReadError>>> {
        let (done, answer) = oneshot::channel();
        let reader = self.clone();
        let work = move || {
            lower_priority();
            let digests = reader.digest_while(&ranges, priority, told, || !done.is_closed());
            let _ = digests.map(|digests| done.send(digests));
        };
        if let Err(error) = std::thread::Builder::new().name("digest".to_owned()).spawn(work) {
            tracing::warn!(%error, "no thread is available to compute the digest");
        }
        answer.await.ok()
    }

    /// Digests `ranges` while `is_awaited` holds. Returns `None` if cancelled.
    fn digest_while(
        &self,
        ranges: &[LaneRange],
        priority: DigestPriority,
        mut told: impl FnMut(Digested),
        is_wanted: impl Fn() -> bool,
    ) -> Option<Vec<Result<LaneDigest, ReadError>>> {
        let mut digests = Vec::with_capacity(ranges.len());
        let mut before = Digested::default();
        for ranges in ranges.chunks(DIGESTED_AT_ONCE) {
            let mut pass = DigestPass::new(self.clone(), ranges);
            while is_wanted() && self.step_in_turn(&mut pass, priority) {
                let Digested { events, bytes } = pass.so_far();
                told(Digested { events: before.events + events, bytes: before.bytes + bytes });
            }
            if !is_wanted() {
                return None;
            }
            before.events += pass.so_far().events;
            before.bytes += pass.so_far().bytes;
            digests.extend(pass.finish());
        }
        Some(digests)
    }

    /// Reads one extent, then pauses while holding the lock, so that concurrent digests load the disk no more than one
    /// does.
    fn step_in_turn(&self, pass: &mut DigestPass, priority: DigestPriority) -> bool {
        let mut pace = self.digest_pace().lock();
        let begun = Instant::now();
        let is_more = pass.step();
        let now = Instant::now();
        let rest = pace.rest(now.duration_since(begun), self.volume().end(), now);
        if is_more && priority == DigestPriority::Background && !rest.is_zero() {
            std::thread::sleep(rest);
        }
        is_more
    }
}
