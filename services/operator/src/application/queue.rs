//! The operator's work queue for reconciling application resources, such as streams. It merges repeated requests for a
//! resource, never runs two jobs for the same resource or lock key at once, and retries with exponential backoff. Does
//! no I/O.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::time::{Duration, Instant};

use meridian_resources::Kind;

use super::item::ResourceKey;

const MIN_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Longest retry delay for a tenant. It is short because tenants are few, and all their resources wait for them while a
/// region starts.
const MAX_TENANT_RETRY_DELAY: Duration = Duration::from_secs(2);

/// When to run a resource's job again, unless the resource changes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextReconcile {
    Never,
    RetryWithBackoff,
    After(Duration),
}

#[derive(Default)]
pub struct ReconcileQueue {
    ready_keys: VecDeque<ResourceKey>,
    /// Resources whose job cannot start until a running job finishes.
    blocked_keys: Vec<ResourceKey>,
    /// The keys in `ready_keys` and `blocked_keys`.
    queued_keys: HashSet<ResourceKey>,
    /// The lock key of each running job. Jobs with the same lock key must not run at the same time.
    lock_key_by_running_job: HashMap<ResourceKey, Option<String>>,
    keys_by_due_time: BTreeSet<(Instant, ResourceKey)>,
    /// The time of each key in `keys_by_due_time`.
    due_at_by_key: HashMap<ResourceKey, Instant>,
    /// Number of consecutive failures.
    consecutive_failures: HashMap<ResourceKey, u32>,
}

impl ReconcileQueue {
    /// Queues a resource's job. Tenants go first, because until a tenant is ready, the jobs of its resources can only
    /// write a "not ready" status.
    pub fn push(&mut self, key: ResourceKey) {
        if !self.queued_keys.insert(key.clone()) {
            return;
        }
        if key.kind == Kind::Tenant {
            self.ready_keys.push_front(key);
        } else {
            self.ready_keys.push_back(key);
        }
    }

    /// Whether the resource's job is about to run or is running.
    pub fn contains(&self, key: &ResourceKey) -> bool {
        self.queued_keys.contains(key) || self.lock_key_by_running_job.contains_key(key)
    }

    /// Starts and returns the next job that can run. `job_of` returns a resource's job and lock key, or `None` if the
    /// resource has no job.
    pub fn start_next_job<J>(
        &mut self,
        now: Instant,
        job_of: impl Fn(&ResourceKey) -> Option<(J, Option<String>)>,
    ) -> Option<J> {
        while self.next_due_at().is_some_and(|time| time <= now) {
            let (_, key) = self.keys_by_due_time.pop_first()?;
            self.due_at_by_key.remove(&key);
            self.push(key);
        }
        while let Some(key) = self.ready_keys.pop_front() {
            let job = job_of(&key);
            let lock = job.as_ref().and_then(|(_, lock)| lock.as_ref());
            let is_locked =
                lock.is_some() && self.lock_key_by_running_job.values().any(|held| held.as_ref() == lock);
            if is_locked || self.lock_key_by_running_job.contains_key(&key) {
                self.blocked_keys.push(key);
                continue;
            }
            self.queued_keys.remove(&key);
            if let Some(time) = self.due_at_by_key.remove(&key) {
                self.keys_by_due_time.remove(&(time, key.clone()));
            }
            let Some((job, lock)) = job else {
                self.consecutive_failures.remove(&key);
                continue;
            };
            self.lock_key_by_running_job.insert(key, lock);
            return Some(job);
        }
        None
    }

    pub fn finish_job(&mut self, key: ResourceKey, next: NextReconcile, now: Instant) {
        self.lock_key_by_running_job.remove(&key);
        while let Some(blocked) = self.blocked_keys.pop() {
            self.ready_keys.push_front(blocked);
        }
        let failures = self.consecutive_failures.remove(&key).unwrap_or(0);
        let delay = match next {
            NextReconcile::Never => return,
            NextReconcile::After(delay) => delay,
            NextReconcile::RetryWithBackoff => {
                self.consecutive_failures.insert(key.clone(), failures.saturating_add(1));
                let limit = if key.kind == Kind::Tenant { MAX_TENANT_RETRY_DELAY } else { MAX_RETRY_DELAY };
                MIN_RETRY_DELAY.saturating_mul(2_u32.saturating_pow(failures)).min(limit)
            }
        };
        self.due_at_by_key.insert(key.clone(), now + delay);
        self.keys_by_due_time.insert((now + delay, key));
    }

    pub fn next_due_at(&self) -> Option<Instant> {
        self.keys_by_due_time.first().map(|(time, _)| *time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> ResourceKey {
        ResourceKey { namespace: "web".to_owned(), kind: Kind::Stream, name: name.to_owned() }
    }

    /// Starts all jobs that can run. Names with the same first letter share a lock.
    fn start_all(queue: &mut ReconcileQueue, now: Instant) -> Vec<String> {
        let job_of = |key: &ResourceKey| Some((key.name.clone(), Some(key.name[..1].to_owned())));
        std::iter::from_fn(|| queue.start_next_job(now, job_of)).collect()
    }

    #[test]
    fn jobs_for_one_resource_or_lock_run_one_at_a_time() {
        let (mut queue, now) = (ReconcileQueue::default(), Instant::now());
        for name in ["a1", "a1", "a2", "b1"] {
            queue.push(key(name));
        }
        assert_eq!(start_all(&mut queue, now), ["a1", "b1"]);
        queue.push(key("b1"));
        assert!(start_all(&mut queue, now).is_empty());
        queue.finish_job(key("a1"), NextReconcile::Never, now);
        assert_eq!(start_all(&mut queue, now), ["a2"]);
        queue.finish_job(key("b1"), NextReconcile::Never, now);
        assert_eq!(start_all(&mut queue, now), ["b1"]);
    }

    #[test]
    fn tenants_run_before_waiting_resources() {
        let mut queue = ReconcileQueue::default();
        queue.push(key("a"));
        queue.push(ResourceKey { kind: Kind::Tenant, ..key("t") });
        assert_eq!(start_all(&mut queue, Instant::now()), ["t", "a"]);
    }

    #[test]
    fn retries_back_off_until_a_success() {
        let (mut queue, mut now) = (ReconcileQueue::default(), Instant::now());
        queue.push(key("a"));
        let mut delays = Vec::new();
        for next in [
            [NextReconcile::RetryWithBackoff; 8].as_slice(),
            &[NextReconcile::After(Duration::from_secs(90)), NextReconcile::RetryWithBackoff],
        ]
        .concat()
        {
            assert_eq!(start_all(&mut queue, now), ["a"]);
            queue.finish_job(key("a"), next, now);
            assert!(start_all(&mut queue, now).is_empty());
            let due = queue.next_due_at().unwrap();
            delays.push((due - now).as_millis());
            now = due;
        }
        assert_eq!(delays, [500, 1000, 2000, 4000, 8000, 16_000, 30_000, 30_000, 90_000, 500]);
    }

    #[test]
    fn change_replaces_the_timer() {
        let (mut queue, now) = (ReconcileQueue::default(), Instant::now());
        queue.push(key("a"));
        start_all(&mut queue, now);
        queue.finish_job(key("a"), NextReconcile::RetryWithBackoff, now);
        queue.push(key("a"));
        assert_eq!(start_all(&mut queue, now), ["a"]);
        assert_eq!(queue.next_due_at(), None);
    }
}
