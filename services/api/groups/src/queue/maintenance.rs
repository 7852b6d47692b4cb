//! Runs a queue's background tasks while it is busy: expires leases and delays, publishes dead letters, and starts the
//! stream reader for workers.

use std::time::Duration;

use meridian_wire::ApiError;
use tokio::time::Instant;

use super::handle::QueueHandle;
use super::reader::run_stream_reader;

/// Maximum interval between checks of the queue's timers.
const TIMER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a queue with scheduled events and no workers looks for new ones.
const LANE_INSPECTION_INTERVAL: Duration = Duration::from_secs(2);
/// The number of consecutive failures to publish dead letters after which a warning is logged. It is high enough that a
/// routine leader election does not cause a warning.
const DEAD_LETTER_FAILURES_BEFORE_WARNING: u32 = 10;

impl QueueHandle {
    /// Starts the background tasks that are needed and not yet running. `has_worker` is true if the stream must be read,
    /// as for a worker's request.
    pub fn start_background_tasks(&self, has_worker: bool) -> Result<(), ApiError> {
        let ((should_start_maintenance, should_start_reader), _) = self.update(|queue_state, now| {
            let should_start_maintenance = !queue_state.queue.is_idle()
                && !std::mem::replace(&mut queue_state.has_maintenance_task, true);
            if !has_worker {
                return (should_start_maintenance, false);
            }
            queue_state.last_request_at = now.instant;
            let should_start_reader = !std::mem::replace(&mut queue_state.has_reader_task, true);
            // If a new reader starts, the queue must not be reported as empty until that reader has caught up.
            queue_state.has_caught_up &= !should_start_reader;
            (should_start_maintenance, should_start_reader)
        })?;
        if should_start_maintenance {
            self.spawn_until_node_drains(run_queue_maintenance(self.clone()));
        }
        if should_start_reader {
            self.spawn_until_node_drains(run_stream_reader(self.clone()));
            let queue = self.clone();
            self.spawn_until_node_drains(async move { Box::pin(queue.recount_dead_letters()).await });
        }
        Ok(())
    }
}

impl QueueHandle {
    /// Spawns a task that is cancelled when the node drains, so that it releases the node's storage.
    pub(super) fn spawn_until_node_drains(&self, task: impl Future<Output = ()> + Send + 'static) {
        let manager = self.manager.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = manager.wait_until_draining() => {}
                () = task => {}
            }
        });
    }
}

async fn run_queue_maintenance(queue: QueueHandle) {
    let (mut consecutive_failures, mut inspected_at) = (0_u32, Instant::now());
    loop {
        // Stop maintenance if the stream is deleted or has left this region, because its events cannot be read. Keep
        // the in-flight events, in case the stream is undeleted.
        let stream_exists =
            queue.source_stream().is_some_and(|row| queue.manager.check_stores_stream(&row).is_ok());
        let tick_result = queue.update(|queue_state, now| {
            let has_expired = queue_state.queue.tick(now);
            queue_state.has_maintenance_task = stream_exists && !queue_state.queue.is_idle();
            (
                has_expired,
                queue_state.has_maintenance_task,
                queue_state.queue.has_failed_jobs(),
                queue_state.queue.next_deadline(),
                queue_state.queue.has_scheduled_events(),
            )
        });
        // The queue was deleted or reset.
        let Ok(((has_expired, is_active, has_dead_letters, next_timer, has_schedule), _)) = tick_result
        else {
            return;
        };
        if has_expired {
            queue.group_cell.waiting_workers.notify_one();
        }
        if !is_active || queue.coordinator.is_deposed_or_failed() {
            return;
        }
        if has_schedule && inspected_at.elapsed() >= LANE_INSPECTION_INTERVAL {
            inspected_at = Instant::now();
            queue.start_lane_inspection();
        }
        let mut wake_at = Instant::now() + TIMER_POLL_INTERVAL;
        if has_dead_letters {
            match Box::pin(queue.publish_dead_letters()).await {
                Ok(()) => {
                    consecutive_failures = 0;
                    continue;
                }
                Err(error) => {
                    consecutive_failures = consecutive_failures.saturating_add(1);
                    if consecutive_failures == DEAD_LETTER_FAILURES_BEFORE_WARNING {
                        tracing::warn!(queue = %queue.id.name, %error, "cannot publish dead letters; the queue retains them and will retry");
                    }
                    tracing::debug!(queue = %queue.id.name, %error, "failed to publish dead letters; will retry");
                    // Sleep without listening for notifications, so that newly rejected events do not shorten the
                    // backoff.
                    tokio::time::sleep_until(wake_at).await;
                    continue;
                }
            }
        }
        if let Some(next_timer) = next_timer {
            wake_at = wake_at.min(next_timer.into());
        }
        let _ = tokio::time::timeout_at(wake_at, queue.group_cell.maintenance_due.notified()).await;
    }
}
