//! The delay, loss and bandwidth settings of a WAN link.

use std::time::Duration;

/// The settings of one direction of a link between two regions.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Profile {
    /// One-way delay.
    pub delay: Duration,
    /// Maximum extra delay, uniformly distributed. Packets still keep their order.
    pub jitter: Duration,
    /// Fraction of packets that are dropped, from 0 to 1.
    pub loss: f64,
    /// Bits per second, or `None` for unlimited.
    pub bandwidth: Option<u64>,
    /// A packet is dropped if it would have to queue for longer than this.
    pub queue: Duration,
    /// Larger packets are dropped, so that a connection stays up without making progress.
    pub largest: Option<usize>,
    /// If false, all packets are dropped.
    pub up: bool,
}

impl Profile {
    /// Returns a lossless profile with the given one-way delay.
    pub fn with_delay(delay: Duration) -> Self {
        Self {
            delay,
            jitter: Duration::ZERO,
            loss: 0.0,
            bandwidth: None,
            queue: Duration::from_millis(200),
            largest: None,
            up: true,
        }
    }

    /// Returns this profile with the link down.
    #[must_use]
    pub fn down(self) -> Self {
        Self { up: false, ..self }
    }
}
