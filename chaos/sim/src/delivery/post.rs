//! A simulated network that delays, reorders, duplicates and drops messages.

use std::collections::BTreeMap;

use rand::RngExt as _;

use super::scene::Scene;

/// The messages in flight between a coordinator and its clients.
pub struct Post<M> {
    /// Messages keyed by arrival time and send order.
    under_way: BTreeMap<(u64, u64), M>,
    sent: u64,
}

impl<M: Clone> Post<M> {
    pub fn new() -> Self {
        Self { under_way: BTreeMap::new(), sent: 0 }
    }

    pub fn send(&mut self, scene: &mut Scene<'_>, message: M) {
        let copies = if scene.fault(30) { scene.rng.random_range(0..3) } else { 1 };
        for _ in 0..copies {
            let longest = if scene.fault(40) { 4_000 } else { 40 };
            self.sent += 1;
            self.under_way
                .insert((scene.now + scene.rng.random_range(0..longest), self.sent), message.clone());
        }
    }

    /// Removes and returns the next message that has arrived by `now`.
    pub fn arrived(&mut self, now: u64) -> Option<M> {
        self.under_way.first_entry().filter(|first| first.key().0 <= now).map(|first| first.remove())
    }
}
