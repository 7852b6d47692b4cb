//! The leases that workers received, and the rules for ownership, attempts and key order.

use tokio::time::Instant;

use super::MAX_ATTEMPTS;
use crate::violation::{Invariant, Violation};
use crate::workloads::writer::{Position, SentEvent};

pub struct Lease {
    pub number: usize,
    pub position: Position,
    pub attempt: u32,
    pub requested_at: Instant,
    pub received_at: Instant,
    /// The earliest time at which the lease may have expired or been settled.
    pub held_until: Instant,
}

/// Returns the first violation. `leases` are in the order of their arrival.
pub fn check_ownership(
    leases: &[Lease],
    sent: &[SentEvent],
    is_ordered: bool,
    has_clock_jumps: bool,
) -> Option<Violation> {
    let detail = pairs(leases).find_map(|(old, new)| {
        let &Lease { number, position, attempt, .. } = new;
        let is_same_job = (old.number, old.position) == (number, position);
        let is_repeated =
            old.attempt == attempt || (old.attempt > attempt && old.received_at < new.requested_at);
        // A last attempt is refunded if it expires on a shared worker.
        if is_same_job && is_repeated && attempt < MAX_ATTEMPTS {
            return Some(format!(
                "event {number} at {position} had attempt {attempt} after attempt {}",
                old.attempt
            ));
        }
        let is_exclusive = is_same_job || (is_ordered && sent[old.number].key == sent[number].key);
        // A new coordinator whose clock is ahead ends leases early.
        (is_exclusive && !has_clock_jumps && new.received_at < old.held_until.min(new.held_until)).then(
            || format!("event {number} at {position} was leased while a worker held event {}", old.number),
        )
    })?;
    Some(Invariant::OneOwnerAtATime.violated(detail))
}

/// Checks that a key-ordered queue never returns to an earlier event of the same key and lane.
pub fn check_key_order(leases: &[Lease], sent: &[SentEvent]) -> Option<Violation> {
    let (old, new) = pairs(leases).find(|(old, new)| {
        old.received_at < new.requested_at
            && old.position.lane == new.position.lane
            && old.position > new.position
            && sent[old.number].key == sent[new.number].key
    })?;
    let detail = format!("event {} was leased after event {} of the same key", new.number, old.number);
    Some(Invariant::KeysStayInOrder.violated(detail))
}

fn pairs(leases: &[Lease]) -> impl Iterator<Item = (&Lease, &Lease)> {
    leases.iter().enumerate().flat_map(move |(index, new)| leases[..index].iter().map(move |old| (old, new)))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Takes an event number, an attempt and the second of the request. The lease arrives 2 s later, and lasts 4 s.
    fn leases(rows: [(usize, u32, u64); 2]) -> [Lease; 2] {
        let start = Instant::now();
        rows.map(|(number, attempt, second)| {
            let [requested_at, received_at, held_until] =
                [second, second + 2, second + 6].map(|at| start + Duration::from_secs(at));
            let position = Position::at(number as u64);
            Lease { number, position, attempt, requested_at, received_at, held_until }
        })
    }

    #[test]
    fn reports_repeated_attempts_and_overlapping_leases() {
        let sent = [0, 1].map(SentEvent::acknowledged);
        for (rows, is_ordered, has_clock_jumps, is_legal) in [
            ([(0, 1, 0), (0, 2, 9)], true, false, true),
            ([(0, 1, 0), (0, 1, 9)], false, true, false),
            ([(0, 2, 0), (0, 1, 9)], false, false, false),
            ([(0, MAX_ATTEMPTS - 1, 0), (0, MAX_ATTEMPTS - 1, 9)], false, false, false),
            ([(0, MAX_ATTEMPTS, 0), (0, MAX_ATTEMPTS, 9)], false, false, true),
            ([(0, 1, 0), (0, 2, 3)], false, false, false),
            ([(0, 1, 0), (0, 2, 3)], false, true, true),
            ([(0, 1, 0), (1, 1, 3)], false, false, true),
            ([(0, 1, 0), (1, 1, 3)], true, false, false),
        ] {
            let violation = check_ownership(&leases(rows), &sent, is_ordered, has_clock_jumps);
            assert_eq!(violation.is_none(), is_legal, "{rows:?}: {violation:?}");
        }
    }

    #[test]
    fn reports_reordered_keys_unless_the_requests_were_concurrent() {
        let sent = [0, 1].map(SentEvent::acknowledged);
        for (rows, is_legal) in
            [([(0, 1, 0), (1, 1, 9)], true), ([(1, 1, 0), (0, 2, 1)], true), ([(1, 1, 0), (0, 2, 9)], false)]
        {
            assert_eq!(check_key_order(&leases(rows), &sent).is_none(), is_legal, "{rows:?}");
        }
    }
}
