//! Tracks which threads can run, and what the others wait for.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt as _;

use super::Random;
use super::descriptors::EpollId;
use crate::control::ProcessId;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ThreadId(pub u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WaitQueue {
    Futex(ProcessId, u64),
    Epoll(EpollId),
}

/// Why a thread can run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wakeup {
    /// The thread is new or was preempted, so it has no system call to finish.
    Continue,
    Notified,
    TimedOut,
    Interrupted,
}

#[derive(Debug, Default)]
pub struct Scheduler {
    runnable: Vec<(ThreadId, Wakeup)>,
    blocked: BTreeMap<ThreadId, (Option<WaitQueue>, Option<Duration>)>,
    waiters: BTreeSet<(WaitQueue, ThreadId)>,
    timers: BTreeMap<(Duration, ThreadId), Wakeup>,
}

impl Scheduler {
    pub fn add(&mut self, thread: ThreadId) {
        self.runnable.push((thread, Wakeup::Continue));
    }

    pub fn remove(&mut self, thread: ThreadId) {
        self.wake(thread, Wakeup::Continue);
        self.runnable.retain(|&(other, _)| other != thread);
    }

    pub fn block(&mut self, thread: ThreadId, queue: Option<WaitQueue>, deadline: Option<Duration>) {
        assert!(self.blocked.insert(thread, (queue, deadline)).is_none(), "{thread:?} is already blocked");
        self.waiters.extend(queue.map(|queue| (queue, thread)));
        self.timers.extend(deadline.map(|deadline| ((deadline, thread), Wakeup::TimedOut)));
    }

    /// Puts back a thread that [`Self::next`] returned.
    pub fn postpone(&mut self, thread: ThreadId, wakeup: Wakeup, until: Duration) {
        self.block(thread, None, Some(until));
        self.timers.insert((until, thread), wakeup);
    }

    /// Wakes up to `limit` threads, and returns their number.
    pub fn notify(&mut self, queue: WaitQueue, limit: usize) -> usize {
        let waiters = self.waiters.range((queue, ThreadId(0))..=(queue, ThreadId(u64::MAX)));
        let threads: Vec<_> = waiters.take(limit).map(|&(_, thread)| thread).collect();
        threads.iter().for_each(|&thread| self.wake(thread, Wakeup::Notified));
        threads.len()
    }

    /// Wakes a thread for a signal, unless it only sleeps, syncs a file or is paused.
    pub fn interrupt(&mut self, thread: ThreadId) {
        if matches!(self.blocked.get(&thread), Some((Some(_), _))) {
            self.wake(thread, Wakeup::Interrupted);
        }
    }

    fn wake(&mut self, thread: ThreadId, wakeup: Wakeup) {
        let Some((queue, deadline)) = self.blocked.remove(&thread) else { return };
        if let Some(queue) = queue {
            self.waiters.remove(&(queue, thread));
        }
        if let Some(deadline) = deadline {
            self.timers.remove(&(deadline, thread));
        }
        self.runnable.push((thread, wakeup));
    }

    pub fn next_deadline(&self) -> Option<Duration> {
        self.timers.first_key_value().map(|(&(deadline, _), _)| deadline)
    }

    /// Takes a random thread of those that can run.
    pub fn next(&mut self, now: Duration, random: &mut Random) -> Option<(ThreadId, Wakeup)> {
        while let Some((&(deadline, thread), &wakeup)) = self.timers.first_key_value()
            && deadline <= now
        {
            self.wake(thread, wakeup);
        }
        let count = self.runnable.len();
        (count > 0).then(|| self.runnable.swap_remove(random.random_range(0..count)))
    }
}
