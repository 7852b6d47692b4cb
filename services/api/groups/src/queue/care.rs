//! Runs a queue's background tasks while it is busy: expires leases and delays, publishes dead letters, and starts the
//! stream reader for workers.

use std::time::Duration;

use meridian_wire::ApiError;
use tokio::time::Instant;

use super::desk::Desk;
use super::reader::read;

/// Maximum interval between checks of the queue's timers.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Consecutive failures to publish dead letters before a warning is logged. An election causes fewer.
const TOLD_AFTER: u32 = 10;

impl Desk {
    /// Starts the background tasks that are needed and not yet running. `has_worker` is true if a worker is requesting
    /// events.
    pub fn begin(&self, has_worker: bool) -> Result<(), ApiError> {
        let ((attends, reads), _) = self.change(|work, now| {
            let attends = !work.queue.is_idle() && !std::mem::replace(&mut work.is_attended, true);
            if !has_worker {
                return (attends, false);
            }
            work.asked = now.instant;
            let reads = !std::mem::replace(&mut work.is_read, true);
            // Until the new reader has caught up, the queue cannot be reported as empty.
            work.has_caught_up &= !reads;
            (attends, reads)
        })?;
        if attends {
            self.while_it_runs(attend(self.clone()));
        }
        if reads {
            self.while_it_runs(read(self.clone()));
            let desk = self.clone();
            self.while_it_runs(async move { Box::pin(desk.recount_letters()).await });
        }
        Ok(())
    }
}

impl Desk {
    /// Spawns a task that is cancelled when the node drains, so that it releases the node's storage.
    fn while_it_runs(&self, work: impl Future<Output = ()> + Send + 'static) {
        let manager = self.manager.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = manager.until_draining() => {}
                () = work => {}
            }
        });
    }
}

async fn attend(desk: Desk) {
    let mut failures = 0_u32;
    loop {
        // A deleted stream cannot be read. In-flight events wait in case the stream is undeleted.
        let is_there = desk.manager.catalog().state().stream(desk.id.stream).is_some();
        let looked = desk.change(|work, now| {
            let any = work.queue.pass(now);
            work.is_attended = is_there && !work.queue.is_idle();
            (any, work.is_attended, work.queue.has_dying(), work.queue.next_timer())
        });
        // The queue was deleted or reset.
        let Ok(((any, goes_on, has_dying, next), _)) = looked else { return };
        if any {
            desk.cell.free.notify_one();
        }
        if !goes_on || desk.coordinator.is_over() {
            return;
        }
        let mut until = Instant::now() + LOOK_EVERY;
        if has_dying {
            match Box::pin(desk.bury()).await {
                Ok(()) => {
                    failures = 0;
                    continue;
                }
                Err(error) => {
                    failures = failures.saturating_add(1);
                    if failures == TOLD_AFTER {
                        tracing::warn!(queue = %desk.id.name, %error, "cannot publish dead letters; the queue retains them and will retry");
                    }
                    tracing::debug!(queue = %desk.id.name, %error, "failed to publish dead letters; will retry");
                    // Newly rejected events do not shorten the backoff.
                    tokio::time::sleep_until(until).await;
                    continue;
                }
            }
        }
        if let Some(next) = next {
            until = until.min(next.into());
        }
        let _ = tokio::time::timeout_at(until, desk.cell.due.notified()).await;
    }
}
