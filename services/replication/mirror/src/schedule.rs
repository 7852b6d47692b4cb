//! Shares a link connection's bandwidth among the stream priorities by weight, using start-time fair queueing. Does no
//! I/O.

use meridian_types::Priority;

/// The bytes that each priority has sent, scaled by the inverse of its weight.
#[derive(Debug, Default)]
pub(crate) struct FairPrioritySchedule {
    /// The virtual time at which each priority's next turn starts, indexed by priority.
    next_turn_virtual_times: [u64; 3],
    /// The virtual time at which the current turn started. A priority that was idle resumes from this time, so that it
    /// cannot accumulate turns.
    virtual_time: u64,
}

impl FairPrioritySchedule {
    /// Returns the priorities in the order in which they may send.
    pub fn priorities_in_send_order(&self) -> [Priority; 3] {
        let mut priorities = [Priority::High, Priority::Normal, Priority::Low];
        priorities.sort_by_key(|priority| self.next_turn_virtual_time(*priority));
        priorities
    }

    pub fn start_turn(&mut self, priority: Priority) {
        self.virtual_time = self.next_turn_virtual_time(priority);
    }

    pub fn record_sent(&mut self, priority: Priority, bytes: u64) {
        let cost = bytes * u64::from(Priority::High.weight() / priority.weight());
        self.next_turn_virtual_times[priority as usize] =
            self.next_turn_virtual_time(priority).saturating_add(cost);
    }

    fn next_turn_virtual_time(&self, priority: Priority) -> u64 {
        self.next_turn_virtual_times[priority as usize].max(self.virtual_time)
    }
}
