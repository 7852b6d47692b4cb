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

use crate::PATIENCE;
use crate::cluster::Sender;
use crate::error::BenchError;
use crate::latency::Latencies;
use crate::pace::{Events, Pace, Stamp};
use crate::plan::{Publish, Spans};
use crate::tally::{Published, Tally};

/// Nice value of the open-loop sender thread, which would fall behind on a fully loaded machine. It has no effect if
/// the user may not raise priorities.
const SENDER_NICE: i32 = -10;

/// Publishes for the warm-up and measured periods, then waits for all acks.
///
/// # Errors
/// Fails if an event is rejected or not acknowledged in time.
pub async fn publish(
    sender: Sender,
    load: Publish,
    spans: Spans,
    tally: Arc<Tally>,
) -> Result<Published, BenchError> {
    let handle = Handle::current();
    let sending = Arc::clone(&tally);
    // Use a dedicated thread: the runtime's timers are too coarse for due times, and other tasks must not delay the
    // sender.
    let sent = spawn_blocking(move || {
        let mut sender = sender;
        if load.pace.is_some() {
            let _ = setpriority_process(None, SENDER_NICE);
        }
        let sent = handle.block_on(send_all(&mut sender, load, spans, &sending));
        // Restore the priority, because the thread returns to the blocking pool.
        let _ = setpriority_process(None, 0);
        sent.map(|sent| (sender, sent))
    });
    let (sender, Sent { late, last }) = sent.await??;
    let mut finished = std::pin::pin!(sender.finish());
    loop {
        let before = tally.total();
        match timeout(PATIENCE, &mut finished).await {
            Ok(finished) => {
                finished?;
                return tally.end(late, last);
            }
            // Keep waiting as long as acks are still arriving.
            Err(_) if tally.total() > before => {}
            Err(_) => return Err(BenchError::wrong("events were not acknowledged in time")),
        }
    }
}

/// Timing statistics collected by the sender.
struct Sent {
    late: Latencies,
    last: Duration,
}

async fn send_all(
    sender: &mut Sender,
    load: Publish,
    spans: Spans,
    tally: &Tally,
) -> Result<Sent, BenchError> {
    let events = Events::new(load.size);
    let pace = load.pace.map(Pace::new);
    let clock = tally.clock();
    let end = spans.warm + spans.counted;
    let mut sent = Sent { late: Latencies::new(), last: Duration::ZERO };
    for index in 0.. {
        let due = match pace {
            Some(pace) => {
                let due = pace.due(index);
                clock.sleep_until(due);
                due
            }
            None => {
                tally.room().await;
                clock.now()
            }
        };
        let is_over = load.most.map_or(due >= end, |most| index >= most);
        if is_over || tally.has_failed() {
            break;
        }
        if pace.is_some() {
            sent.last = clock.now();
            if due >= spans.warm {
                sent.late.record(sent.last.saturating_sub(due));
            }
        }
        sender.send(events.key(index), events.value(Stamp { index, due }), due).await?;
    }
    Ok(sent)
}
