//! A simulated network that delays, reorders, duplicates and drops messages.

use std::collections::BTreeMap;

use rand::RngExt as _;

use super::environment::DeliverySimEnvironment;

/// The messages in flight between a coordinator and its clients.
pub struct LossyNetwork<M> {
    /// Messages keyed by arrival time and send order.
    in_flight_messages: BTreeMap<(u64, u64), M>,
    sent_count: u64,
}

impl<M: Clone> LossyNetwork<M> {
    pub fn new() -> Self {
        Self { in_flight_messages: BTreeMap::new(), sent_count: 0 }
    }

    pub fn send(&mut self, env: &mut DeliverySimEnvironment<'_>, message: M) {
        let delivery_count = if env.should_inject_fault(30) { env.rng.random_range(0..3) } else { 1 };
        for _ in 0..delivery_count {
            let max_delay_ms = if env.should_inject_fault(40) { 4_000 } else { 40 };
            self.sent_count += 1;
            self.in_flight_messages.insert(
                (env.now_ms + env.rng.random_range(0..max_delay_ms), self.sent_count),
                message.clone(),
            );
        }
    }

    /// Removes and returns the next message that has arrived by `now`.
    pub fn receive(&mut self, now: u64) -> Option<M> {
        self.in_flight_messages
            .first_entry()
            .filter(|earliest| earliest.key().0 <= now)
            .map(|earliest| earliest.remove())
    }
}
