//! The delay, loss and bandwidth settings of a WAN link.

use std::time::Duration;

/// The settings of one direction of a link between two regions.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LinkProfile {
    /// One-way delay.
    pub one_way_delay: Duration,
    /// Maximum extra delay, uniformly distributed. Packets still keep their order.
    pub jitter: Duration,
    /// Fraction of packets that are dropped, from 0 to 1.
    pub loss_fraction: f64,
    /// Bandwidth limit, or `None` for unlimited.
    pub max_bits_per_sec: Option<u64>,
    /// A packet is dropped if it would have to queue for longer than this.
    pub max_queue_delay: Duration,
    /// If set, larger packets are dropped, so that a connection stays up without making progress.
    pub max_packet_bytes: Option<usize>,
    /// If false, all packets are dropped.
    pub is_up: bool,
}

impl LinkProfile {
    /// Returns a lossless profile with the given one-way delay.
    pub fn with_delay(one_way_delay: Duration) -> Self {
        Self {
            one_way_delay,
            jitter: Duration::ZERO,
            loss_fraction: 0.0,
            max_bits_per_sec: None,
            max_queue_delay: Duration::from_millis(200),
            max_packet_bytes: None,
            is_up: true,
        }
    }

    /// Returns this profile with the link down.
    #[must_use]
    pub fn with_link_down(self) -> Self {
        Self { is_up: false, ..self }
    }
}
