//! The rules of leader election with a Kubernetes Lease, free of I/O.
//!
//! Clocks of different machines are never compared. A candidate takes over once it has seen the Lease unchanged for the
//! lease duration, on its own clock. The holder stops `LEASE_RENEW_DEADLINE` after it *sent* its last successful write,
//! and no candidate can have seen that write before it was sent. The lease duration minus that deadline is the margin
//! for requests that are still in flight.

use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1::LeaseSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;

const LEASE_DURATION_SECONDS: u8 = 15;
const LEASE_RENEW_DEADLINE: Duration = Duration::from_secs(10);

pub struct LeaseElector {
    identity: String,
    /// The Lease record that was last read, and when that record was first seen.
    last_observed_lease: Option<(Option<LeaseSpec>, Instant)>,
}

impl LeaseElector {
    /// No two running processes may have the same `identity`. A restarted process reuses its identity, and so need not
    /// wait for its old lease to expire.
    pub fn new(identity: &str) -> Self {
        Self { identity: identity.to_owned(), last_observed_lease: None }
    }

    /// Given the Lease's current record, or `None` if there is no Lease, returns the record to write to acquire or
    /// renew the Lease. Returns `None` while another process may be acting as leader. The write must be conditional on
    /// the current record being unchanged.
    pub fn step(
        &mut self,
        current: Option<&LeaseSpec>,
        now: Instant,
        wall_clock: Timestamp,
    ) -> Option<LeaseSpec> {
        // If the Lease was deleted, use its last known record, because deletion does not stop the holder from acting as
        // leader.
        let known = current.cloned().or_else(|| self.last_observed_lease.as_ref()?.0.clone());
        let first_seen = match &self.last_observed_lease {
            Some((record, first_seen)) if *record == known => *first_seen,
            _ => now,
        };
        self.last_observed_lease = Some((known.clone(), first_seen));
        let record = known.unwrap_or_default();

        let is_own = self.is_holder(&record);
        let is_free = record.holder_identity.as_deref().is_none_or(str::is_empty);
        let seconds = record.lease_duration_seconds.and_then(|seconds| u64::try_from(seconds).ok());
        let has_expired = now.duration_since(first_seen)
            >= Duration::from_secs(seconds.unwrap_or(LEASE_DURATION_SECONDS.into()));
        if !(is_own || is_free || has_expired) {
            return None;
        }
        let mut next = LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: Some(LEASE_DURATION_SECONDS.into()),
            renew_time: Some(MicroTime(wall_clock)),
            ..record
        };
        if !is_own {
            next.acquire_time = Some(MicroTime(wall_clock));
            next.lease_transitions = Some(next.lease_transitions.map_or(0, |count| count.saturating_add(1)));
        }
        Some(next)
    }

    /// Returns the record that lets another process take over at once, or `None` if this process is not the holder.
    pub fn release(&self, current: &LeaseSpec) -> Option<LeaseSpec> {
        self.is_holder(current).then(|| LeaseSpec { holder_identity: None, ..current.clone() })
    }

    fn is_holder(&self, record: &LeaseSpec) -> bool {
        record.holder_identity.as_deref() == Some(self.identity.as_str())
    }
}

/// Returns the time until which a process may act as leader after a successful write that it sent at `sent_at`.
pub fn leadership_deadline(sent_at: Instant) -> Instant {
    sent_at + LEASE_RENEW_DEADLINE
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Clock(Instant);

    impl Clock {
        fn at(&self, second: u32) -> Instant {
            self.0 + Duration::from_secs(second.into())
        }

        fn step(
            &self,
            elector: &mut LeaseElector,
            current: Option<&LeaseSpec>,
            second: u32,
        ) -> Option<LeaseSpec> {
            elector.step(current, self.at(second), Timestamp::from_second(second.into()).unwrap())
        }
    }

    fn held_by_a() -> (Clock, LeaseElector, LeaseSpec) {
        let (clock, mut a) = (Clock(Instant::now()), LeaseElector::new("a"));
        let record = clock.step(&mut a, None, 0).unwrap();
        (clock, a, record)
    }

    #[test]
    fn renewed_lease_is_never_taken_over() {
        let (clock, mut a, mut record) = held_by_a();
        let mut b = LeaseElector::new("b");
        for second in (2..120).step_by(2) {
            assert_eq!(clock.step(&mut b, Some(&record), second), None);
            record = clock.step(&mut a, Some(&record), second).unwrap();
        }
        assert_eq!(record.lease_transitions, Some(0));
    }

    #[test]
    fn holder_stops_before_a_candidate_takes_over() {
        let (clock, mut a, record) = held_by_a();
        let mut b = LeaseElector::new("b");
        let (second, taken) =
            (0..60).find_map(|second| Some((second, clock.step(&mut b, Some(&record), second)?))).unwrap();
        assert!(leadership_deadline(clock.at(0)) + Duration::from_secs(5) <= clock.at(second));
        assert_eq!((taken.holder_identity.as_deref(), taken.lease_transitions), (Some("b"), Some(1)));
        assert_eq!(clock.step(&mut a, Some(&taken), second), None);
        assert_eq!(a.release(&taken), None);
    }

    #[test]
    fn old_renew_time_does_not_shorten_the_wait() {
        let (clock, _, record) = held_by_a();
        assert_eq!(clock.step(&mut LeaseElector::new("b"), Some(&record), 600), None);
    }

    #[test]
    fn released_lease_and_own_lease_are_acquired_at_once() {
        let (clock, a, record) = held_by_a();
        assert!(clock.step(&mut LeaseElector::new("a"), Some(&record), 1).is_some());
        let released = a.release(&record).unwrap();
        assert!(clock.step(&mut LeaseElector::new("b"), Some(&released), 1).is_some());
    }

    #[test]
    fn deleted_lease_stays_in_force() {
        let (clock, mut a, record) = held_by_a();
        let mut b = LeaseElector::new("b");
        assert_eq!(clock.step(&mut b, Some(&record), 1), None);
        assert!(clock.step(&mut a, Some(&record), 2).is_some());
        assert_eq!(clock.step(&mut b, None, 3), None);
        assert!(clock.step(&mut a, None, 4).is_some());
        assert!(clock.step(&mut b, None, 16).is_some());
    }
}
