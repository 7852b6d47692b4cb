//! Generates the same publish load for every system.
//!
//! An open loop sends at fixed due times and measures latency from the due time, so that a stall counts for every event
//! it delays. A closed loop sends as fast as acks allow and measures latency from the send.

use std::sync::Arc;
use std::time::Duration;

use rustix::process::setpriority_process;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::DEFAULT_TIMEOUT;
use crate::ack_tracker::{AckTracker, PublishStats};
use crate::cluster::Sender;
use crate::error::BenchError;
use crate::latency::Latencies;
use crate::pace::{EventGenerator, EventStamp, SendSchedule};
use crate::plan::{PublishLoad, Timings};

/// Nice value of the open-loop sender thread, which would fall behind on a fully loaded machine. It has no effect if
/// the user may not raise priorities.
const SENDER_NICE: i32 = -10;

/// Publishes for the warm-up and measured periods, then waits for all acks.
///
/// # Errors
/// Fails if an event is rejected or not acknowledged in time.
pub async fn publish(
    sender: Sender,
    load: PublishLoad,
    timings: Timings,
    tracker: Arc<AckTracker>,
) -> Result<PublishStats, BenchError> {
    let handle = Handle::current();
    let sender_tracker = Arc::clone(&tracker);
    // Use a dedicated thread: the runtime's timers are too coarse for due times, and other tasks must not delay the
    // sender.
    let stats = spawn_blocking(move || {
        let mut sender = sender;
        if load.target_rate.is_some() {
            let _ = setpriority_process(None, SENDER_NICE);
        }
        let stats = handle.block_on(send_all(&mut sender, load, timings, &sender_tracker));
        // Restore the priority, because the thread returns to the blocking pool.
        let _ = setpriority_process(None, 0);
        stats.map(|stats| (sender, stats))
    });
    let (sender, SendStats { send_delay, last_send_time }) = stats.await??;
    let mut finished = std::pin::pin!(sender.finish());
    loop {
        let acked_before = tracker.acked_count();
        match timeout(DEFAULT_TIMEOUT, &mut finished).await {
            Ok(finished) => {
                finished?;
                return tracker.finish(send_delay, last_send_time);
            }
            // Keep waiting as long as acks are still arriving.
            Err(_) if tracker.acked_count() > acked_before => {}
            Err(_) => return Err(BenchError::other("events were not acknowledged in time")),
        }
    }
}

/// Timing statistics collected by the sender.
struct SendStats {
    send_delay: Latencies,
    last_send_time: Duration,
}

async fn send_all(
    sender: &mut Sender,
    load: PublishLoad,
    timings: Timings,
    tracker: &AckTracker,
) -> Result<SendStats, BenchError> {
    let events = EventGenerator::new(load.value_bytes);
    let pace = load.target_rate.map(SendSchedule::new);
    let clock = tracker.clock();
    let load_end = timings.warm_up + timings.measured_period;
    let mut stats = SendStats { send_delay: Latencies::new(), last_send_time: Duration::ZERO };
    for index in 0.. {
        let due_time = match pace {
            Some(pace) => {
                let due_time = pace.due_time(index);
                clock.sleep_until(due_time);
                due_time
            }
            None => {
                tracker.acquire_slot().await;
                clock.now()
            }
        };
        let is_over = load.max_events.map_or(due_time >= load_end, |max_events| index >= max_events);
        if is_over || tracker.has_failed() {
            break;
        }
        if pace.is_some() {
            stats.last_send_time = clock.now();
            if due_time >= timings.warm_up {
                stats.send_delay.record(stats.last_send_time.saturating_sub(due_time));
            }
        }
        sender.send(events.key(index), events.value(EventStamp { index, due_time }), due_time).await?;
    }
    Ok(stats)
}
