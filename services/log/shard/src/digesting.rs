//! Digests that nobody's events wait for: on threads of their own that step back, one extent at a time over all of them, and with a rest
//! after each while somebody writes.
//!
//! In: what to digest. Out: the digests, and how far they are. Must never go on once nobody waits for them.

use std::time::Instant;

use meridian_storage::lower_priority;
use tokio::sync::oneshot;

use crate::{DigestPass, Digested, LaneDigest, LaneRange, ReadError, Reader};

/// Lanes that are read in one pass; more are read in several. Each takes some 6 KiB at most.
pub const DIGESTED_AT_ONCE: usize = 4096;

/// How a digest gets along with those who publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DigestPriority {
    /// It is waited for as long as it takes: publishing goes first.
    Background,
    /// Whoever asked soon gives up.
    Urgent,
}

impl Reader {
    /// Digests parts of lanes, in the order given, and says after each extent how much that is. Dropping the future ends the reading. None:
    /// there is no thread for it, or the node is stopping.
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

    /// None: it was not wanted to the end.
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

    /// Rests within its turn, so that several digests take no more of the disk than one.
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
