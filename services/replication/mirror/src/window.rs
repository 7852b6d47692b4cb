//! Keeps latency low for a link's high-priority shards, by limiting the bytes in flight on each connection. Does no
//! I/O.
//!
//! The source sends high-priority frames first, but they cannot overtake frames that are already in a socket, in the
//! network or waiting for the mirror's disk. The bytes in flight are therefore limited to the measured throughput times
//! the latency of an idle connection, plus a small headroom.

use meridian_types::{Seq, ShardId, Timestamp};

const MIN_WINDOW_BYTES: u64 = 64 * 1024;
const INITIAL_WINDOW_BYTES: u64 = 256 * 1024;
/// The window allows this queueing delay plus a quarter of the unloaded latency. This headroom is what lets the window
/// grow.
const ALLOWED_QUEUEING_DELAY_MS: u64 = 35;
/// Minimum duration of one throughput measurement.
const MIN_THROUGHPUT_SAMPLE_MS: u64 = 200;

/// The lowest and the latest measurement of a delay.
#[derive(Debug, Default)]
struct LowestAndLatestDelay {
    lowest_ms: Option<u64>,
    latest_ms: Option<u64>,
}

impl LowestAndLatestDelay {
    fn record(&mut self, delay_ms: u64) {
        self.lowest_ms = Some(self.lowest_ms.map_or(delay_ms, |lowest_ms| lowest_ms.min(delay_ms)));
        self.latest_ms = Some(delay_ms);
    }
}

/// The limit on the bytes that one connection has in flight or waiting to be stored.
#[derive(Debug)]
pub(crate) struct FlowControlWindow {
    window_bytes: u64,
    round_trip: LowestAndLatestDelay,
    /// The time from receiving frames until they are durable.
    receive_to_durable_delay: LowestAndLatestDelay,
    /// The frame whose time from arrival to durability is being measured, and when it arrived.
    durability_delay_sample: Option<(ShardId, Seq, Timestamp)>,
    sample_started_at: Timestamp,
    current_sample_bytes: u64,
    previous_sample_bytes: u64,
    /// Whether the source has had unsent frames throughout the current sample.
    had_backlog_throughout_sample: bool,
}

impl FlowControlWindow {
    pub fn new(now: Timestamp) -> Self {
        Self {
            window_bytes: INITIAL_WINDOW_BYTES,
            round_trip: LowestAndLatestDelay::default(),
            receive_to_durable_delay: LowestAndLatestDelay::default(),
            durability_delay_sample: None,
            sample_started_at: now,
            current_sample_bytes: 0,
            previous_sample_bytes: 0,
            had_backlog_throughout_sample: false,
        }
    }

    pub fn window_bytes(&self) -> u64 {
        self.window_bytes
    }

    /// The size limit of a message. The mirror returns credit only for whole messages, so several must fit in the
    /// window to keep the network busy. The size is a power of two, so that it rarely changes.
    pub fn max_message_bytes(&self) -> u64 {
        (self.window_bytes / 12).next_power_of_two()
    }

    /// The bytes received in the current and the previous throughput sample.
    pub fn recently_received_bytes(&self) -> u64 {
        self.current_sample_bytes + self.previous_sample_bytes
    }

    /// The lowest measured round-trip time, or zero if there is none yet.
    pub fn lowest_round_trip_ms(&self) -> u64 {
        self.round_trip.lowest_ms.unwrap_or(0)
    }

    pub fn on_pong(&mut self, round_trip_ms: u64) {
        self.round_trip.record(round_trip_ms);
    }

    /// Records that `bytes` of frames, which end at `last_seq`, have arrived.
    pub fn on_received(&mut self, shard: ShardId, last_seq: Seq, bytes: u64, now: Timestamp) {
        self.current_sample_bytes += bytes;
        // Time this frame, unless one from the current sample is being timed. A frame from an earlier sample may have
        // been discarded, so stop waiting for it.
        if self.durability_delay_sample.is_none_or(|(.., received_at)| received_at < self.sample_started_at) {
            self.durability_delay_sample = Some((shard, last_seq, now));
        }
    }

    pub fn on_durable(&mut self, shard: ShardId, durable_seq: Seq, now: Timestamp) {
        if let Some((.., received_at)) = self
            .durability_delay_sample
            .take_if(|(timed_shard, seq, _)| *timed_shard == shard && *seq <= durable_seq)
        {
            self.receive_to_durable_delay.record(now.0.saturating_sub(received_at.0));
        }
    }

    /// Adjusts the window at the end of each sample. `has_backlog` tells whether the source has unsent frames.
    pub fn tick(&mut self, has_backlog: bool, now: Timestamp) {
        self.had_backlog_throughout_sample &= has_backlog;
        self.sample_started_at = self.sample_started_at.min(now);
        let latency_ms = self.lowest_round_trip_ms() + self.receive_to_durable_delay.lowest_ms.unwrap_or(0);
        let elapsed_ms = now.0 - self.sample_started_at.0;
        if elapsed_ms < MIN_THROUGHPUT_SAMPLE_MS.max(2 * latency_ms) {
            return;
        }
        let needed_bytes = self.current_sample_bytes
            * (latency_ms + latency_ms / 4 + ALLOWED_QUEUEING_DELAY_MS)
            / elapsed_ms;
        if needed_bytes > self.window_bytes {
            self.window_bytes = needed_bytes;
        } else if self.had_backlog_throughout_sample {
            // Shrink only if the source had a backlog throughout. Otherwise the measured throughput may be below the
            // connection's capacity.
            self.window_bytes = self.window_bytes.midpoint(needed_bytes).max(MIN_WINDOW_BYTES);
        }
        if self.window_bytes == MIN_WINDOW_BYTES {
            // The queues are as short as they can get, so any remaining delay comes from a slower route or disk. Use
            // the latest delays as the new baseline.
            self.round_trip.lowest_ms = self.round_trip.latest_ms;
            self.receive_to_durable_delay.lowest_ms = self.receive_to_durable_delay.latest_ms;
        }
        self.previous_sample_bytes = std::mem::take(&mut self.current_sample_bytes);
        (self.sample_started_at, self.had_backlog_throughout_sample) = (now, has_backlog);
    }
}
