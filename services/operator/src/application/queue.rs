//! The work queue, free of I/O. It merges repeated requests for a resource, never runs two jobs for one resource or one lock, and
//! retries with exponential backoff.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::time::{Duration, Instant};

use meridian_resources::Kind;

use super::item::Key;

const MIN_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Tenants are few, and all their resources wait for them while a region starts.
const MAX_TENANT_RETRY_DELAY: Duration = Duration::from_secs(2);

/// When a resource's job runs again, if nothing changes before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    Never,
    Retry,
    After(Duration),
}

#[derive(Default)]
pub struct Queue {
    ready: VecDeque<Key>,
    /// Keys that wait for a running job.
    blocked: Vec<Key>,
    /// The keys in `ready` and `blocked`.
    queued: HashSet<Key>,
    /// The lock of each running job.
    running: HashMap<Key, Option<String>>,
    timers: BTreeSet<(Instant, Key)>,
    /// The time of each key in `timers`.
    due: HashMap<Key, Instant>,
    /// Number of consecutive failures.
    failures: HashMap<Key, u32>,
}

impl Queue {
    /// Tenants go first. Until a tenant is ready, each job of its resources only costs a status write that says so.
    pub fn push(&mut self, key: Key) {
        if !self.queued.insert(key.clone()) {
            return;
        }
        if key.kind == Kind::Tenant {
            self.ready.push_front(key);
        } else {
            self.ready.push_back(key);
        }
    }

    /// Whether the resource's job is about to run or is running.
    pub fn contains(&self, key: &Key) -> bool {
        self.queued.contains(key) || self.running.contains_key(key)
    }

    /// Starts and returns the next job that can run. `job_of` returns a resource's job and lock, or `None` if it has no job.
    pub fn start<J>(
        &mut self,
        now: Instant,
        job_of: impl Fn(&Key) -> Option<(J, Option<String>)>,
    ) -> Option<J> {
        while self.next_timer().is_some_and(|time| time <= now) {
            let (_, key) = self.timers.pop_first()?;
            self.due.remove(&key);
            self.push(key);
        }
        while let Some(key) = self.ready.pop_front() {
            let job = job_of(&key);
            let lock = job.as_ref().and_then(|(_, lock)| lock.as_ref());
            let is_locked = lock.is_some() && self.running.values().any(|held| held.as_ref() == lock);
            if is_locked || self.running.contains_key(&key) {
                self.blocked.push(key);
                continue;
            }
            self.queued.remove(&key);
            if let Some(time) = self.due.remove(&key) {
                self.timers.remove(&(time, key.clone()));
            }
            let Some((job, lock)) = job else {
                self.failures.remove(&key);
                continue;
            };
            self.running.insert(key, lock);
            return Some(job);
        }
        None
    }

    pub fn finish(&mut self, key: Key, next: Next, now: Instant) {
        self.running.remove(&key);
        while let Some(blocked) = self.blocked.pop() {
            self.ready.push_front(blocked);
        }
        let failures = self.failures.remove(&key).unwrap_or(0);
        let delay = match next {
            Next::Never => return,
            Next::After(delay) => delay,
            Next::Retry => {
                self.failures.insert(key.clone(), failures.saturating_add(1));
                let limit = if key.kind == Kind::Tenant { MAX_TENANT_RETRY_DELAY } else { MAX_RETRY_DELAY };
                MIN_RETRY_DELAY.saturating_mul(2_u32.saturating_pow(failures)).min(limit)
            }
        };
        self.due.insert(key.clone(), now + delay);
        self.timers.insert((now + delay, key));
    }

    pub fn next_timer(&self) -> Option<Instant> {
        self.timers.first().map(|(time, _)| *time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        Key { namespace: "web".to_owned(), kind: Kind::Stream, name: name.to_owned() }
    }

    /// Starts all jobs that can run. Names with the same first letter share a lock.
    fn start_all(queue: &mut Queue, now: Instant) -> Vec<String> {
        let job_of = |key: &Key| Some((key.name.clone(), Some(key.name[..1].to_owned())));
        std::iter::from_fn(|| queue.start(now, job_of)).collect()
    }

    #[test]
    fn jobs_for_one_resource_or_lock_run_one_at_a_time() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        for name in ["a1", "a1", "a2", "b1"] {
            queue.push(key(name));
        }
        assert_eq!(start_all(&mut queue, now), ["a1", "b1"]);
        queue.push(key("b1"));
        assert!(start_all(&mut queue, now).is_empty());
        queue.finish(key("a1"), Next::Never, now);
        assert_eq!(start_all(&mut queue, now), ["a2"]);
        queue.finish(key("b1"), Next::Never, now);
        assert_eq!(start_all(&mut queue, now), ["b1"]);
    }

    #[test]
    fn tenants_run_before_waiting_resources() {
        let mut queue = Queue::default();
        queue.push(key("a"));
        queue.push(Key { kind: Kind::Tenant, ..key("t") });
        assert_eq!(start_all(&mut queue, Instant::now()), ["t", "a"]);
    }

    #[test]
    fn retries_back_off_until_a_success() {
        let (mut queue, mut now) = (Queue::default(), Instant::now());
        queue.push(key("a"));
        let mut delays = Vec::new();
        for next in
            [[Next::Retry; 8].as_slice(), &[Next::After(Duration::from_secs(90)), Next::Retry]].concat()
        {
            assert_eq!(start_all(&mut queue, now), ["a"]);
            queue.finish(key("a"), next, now);
            assert!(start_all(&mut queue, now).is_empty());
            let due = queue.next_timer().unwrap();
            delays.push((due - now).as_millis());
            now = due;
        }
        assert_eq!(delays, [500, 1000, 2000, 4000, 8000, 16_000, 30_000, 30_000, 90_000, 500]);
    }

    #[test]
    fn change_replaces_the_timer() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        queue.push(key("a"));
        start_all(&mut queue, now);
        queue.finish(key("a"), Next::Retry, now);
        queue.push(key("a"));
        assert_eq!(start_all(&mut queue, now), ["a"]);
        assert_eq!(queue.next_timer(), None);
    }
}
