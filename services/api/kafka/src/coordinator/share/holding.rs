//! State of a share session: the partitions that its client fetches, and the lease of each delivered offset. It does no
//! I/O; the caller passes in the time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_protocol::ResponseError;
use meridian_coordination::kafka::assignors::TopicPartition;

use super::room::{Room, Taken};

/// Per-session limits on partitions and outstanding leases.
const PARTITIONS: usize = 5_000;
const LEASES: usize = 10_000;
/// Memory charged per session, per partition and per lease.
const SESSION_BYTES: usize = 2 << 10;
const PARTITION_BYTES: usize = 48;
const LEASE_BYTES: usize = 200;

/// The partition and offset by which Kafka clients identify an event.
pub(crate) type Place = (TopicPartition, i64);

/// The lease on an event that was delivered to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    pub stream: Arc<str>,
    /// Identifies the lease to the backend.
    pub token: Bytes,
    pub until: Instant,
    /// Length of the lease, and of each renewal.
    pub lasts: Duration,
}

/// Kafka's acknowledge type for an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The client found no event at the offset.
    Gap,
    Accept,
    Release,
    Reject,
    /// The client needs more time.
    Renew,
}

/// Acknowledgements for a range of offsets: one type code for the whole range, or one per offset.
#[derive(Clone, Debug)]
pub(crate) struct Said {
    pub first: i64,
    pub last: i64,
    pub verdicts: Vec<i8>,
}

impl Said {
    fn verdicts(&self) -> Option<Vec<Verdict>> {
        const BY_NUMBER: [Verdict; 5] =
            [Verdict::Gap, Verdict::Accept, Verdict::Release, Verdict::Reject, Verdict::Renew];
        let is_whole = self.verdicts.len() == 1 || self.verdicts.len() as u64 == self.count();
        let read = |number: &i8| BY_NUMBER.get(usize::try_from(*number).ok()?).copied();
        self.verdicts.iter().map(read).collect::<Option<_>>().filter(|_| is_whole)
    }

    fn count(&self) -> u64 {
        self.last.abs_diff(self.first).saturating_add(1)
    }
}

/// A partition's acknowledgements, matched to their leases.
#[derive(Debug, Default)]
pub(crate) struct Judged {
    pub leases: Vec<(Place, Lease, Verdict)>,
    /// Whether an acknowledged offset has no lease in this session.
    pub has_strangers: bool,
}

/// The epoch, partitions and leases of a share session.
#[derive(Debug)]
pub(crate) struct Holding {
    /// Epoch expected in the next request.
    epoch: i32,
    partitions: BTreeSet<TopicPartition>,
    leases: BTreeMap<Place, Lease>,
    taken: Taken,
}

impl Holding {
    /// Returns `None` if the memory budget is exhausted.
    pub fn new(room: &Room) -> Option<Self> {
        let taken = room.take(SESSION_BYTES)?;
        Some(Self { epoch: 1, partitions: BTreeSet::new(), leases: BTreeMap::new(), taken })
    }

    /// Increments the session epoch and returns `true` if `epoch` is the expected one.
    pub fn step(&mut self, epoch: i32) -> bool {
        let is_next = epoch == self.epoch;
        if is_next {
            self.epoch = epoch.checked_add(1).unwrap_or(1);
        }
        is_next
    }

    /// Adds and removes partitions, and returns the new set. Leases on removed partitions can still be settled.
    ///
    /// # Errors
    /// There are too many partitions. The session is then unusable.
    pub fn follow(
        &mut self,
        more: impl Iterator<Item = TopicPartition>,
        forgotten: impl Iterator<Item = TopicPartition>,
    ) -> Result<Vec<TopicPartition>, ResponseError> {
        self.partitions.extend(more);
        for partition in forgotten {
            self.partitions.remove(&partition);
        }
        if self.partitions.len() > PARTITIONS || !self.make_room(0) {
            self.partitions.clear();
            return Err(ResponseError::ShareSessionLimitReached);
        }
        Ok(self.partitions.iter().copied().collect())
    }

    /// Returns how many more events the session may lease. Expired leases are kept while there is capacity, because the
    /// backend accepts a late acknowledgement until the event is redelivered.
    pub fn may_take(&mut self, wanted: usize, now: Instant) -> usize {
        let fits = |own: &mut Self| own.leases.len() + wanted <= LEASES && own.make_room(wanted);
        if !fits(self) {
            self.leases.retain(|_, lease| now < lease.until);
        }
        let most = wanted.min(LEASES.saturating_sub(self.leases.len()));
        let has_room = self.make_room(most);
        // Release the reservation, so that a waiting fetch does not block other sessions.
        self.make_room(0);
        if has_room { most } else { 0 }
    }

    /// Stores leases. Returns `false` if the memory budget is exhausted.
    pub fn keep(&mut self, leases: &[(Place, Lease)]) -> bool {
        let has_room = self.make_room(leases.len());
        if has_room {
            self.leases.extend(leases.iter().cloned());
        }
        has_room
    }

    /// Matches acknowledgements to leases. The leases remain until [`Self::on_settled`], so the client can retry.
    ///
    /// # Errors
    /// Offsets are not ascending, or an acknowledge type is unknown or missing.
    pub fn judge(&self, partition: TopicPartition, all: &[Said]) -> Result<Judged, ResponseError> {
        let (mut judged, mut before) = (Judged::default(), -1);
        for said in all {
            let rises = before < said.first && said.first <= said.last;
            let verdicts = said.verdicts().filter(|_| rises).ok_or(ResponseError::InvalidRequest)?;
            before = said.last;
            let each = if verdicts.len() == 1 { said.count() } else { 1 };
            let mut events =
                each * verdicts.iter().filter(|verdict| **verdict != Verdict::Gap).count() as u64;
            for (place, lease) in self.leases.range((partition, said.first)..=(partition, said.last)) {
                let verdict = verdicts[(place.1.abs_diff(said.first) / each) as usize];
                events -= u64::from(verdict != Verdict::Gap);
                judged.leases.push((*place, lease.clone(), verdict));
            }
            judged.has_strangers |= events > 0;
        }
        Ok(judged)
    }

    /// Removes a lease that the backend has settled.
    pub fn settled(&mut self, place: &Place, lease: &Lease) {
        if self.leases.get(place).is_some_and(|own| own.token == lease.token) {
            self.leases.remove(place);
            self.make_room(0);
        }
    }

    /// Extends a lease that the backend has renewed.
    pub fn renewed(&mut self, place: &Place, lease: &Lease, now: Instant) {
        if let Some(own) = self.leases.get_mut(place).filter(|own| own.token == lease.token) {
            own.until = now + own.lasts;
        }
    }

    /// Removes and returns all leases.
    pub fn give_up(&mut self) -> Vec<Lease> {
        std::mem::take(&mut self.leases).into_values().collect()
    }

    /// Resizes the memory reservation to the current usage plus `extra_leases`. Returns whether that fits.
    fn make_room(&mut self, more: usize) -> bool {
        let leases = (self.leases.len() + more) * LEASE_BYTES;
        self.taken.resize(SESSION_BYTES + self.partitions.len() * PARTITION_BYTES + leases)
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    const PARTITION: TopicPartition = TopicPartition { topic: Uuid::max(), partition: 0 };

    const LASTS: Duration = Duration::from_secs(30);

    fn holding(room: usize, offsets: &[i64], until: Instant) -> Holding {
        let mut holding = Holding::new(&Room::new(Arc::default(), room)).unwrap();
        let lease = Lease { stream: "orders".into(), token: Bytes::new(), until, lasts: LASTS };
        let leases: Vec<_> = offsets.iter().map(|offset| ((PARTITION, *offset), lease.clone())).collect();
        assert!(holding.keep(&leases));
        holding
    }

    #[test]
    fn a_verdict_is_of_one_offset_or_of_all_in_a_range() {
        let holding = holding(1 << 20, &[3, 4, 6], Instant::now());
        let judge = |all: &[(i64, i64, &[i8])]| {
            let said = |&(first, last, verdicts): &(i64, i64, &[i8])| Said {
                first,
                last,
                verdicts: verdicts.into(),
            };
            let judged = holding.judge(PARTITION, &all.iter().map(said).collect::<Vec<_>>()).ok()?;
            let verdicts = judged.leases.iter().map(|(place, _, verdict)| format!("{} {verdict:?}", place.1));
            Some((verdicts.collect::<Vec<_>>().join(", "), judged.has_strangers))
        };
        assert_eq!(judge(&[(3, 6, &[1, 2, 0, 3])]), Some(("3 Accept, 4 Release, 6 Reject".into(), false)));
        assert_eq!(judge(&[(3, 4, &[1]), (6, 6, &[0])]), Some(("3 Accept, 4 Accept, 6 Gap".into(), false)));
        assert_eq!(judge(&[(4, i64::MAX, &[1])]), Some(("4 Accept, 6 Accept".into(), true)));
        let bad: [(i64, i64, &[i8]); 5] =
            [(4, 3, &[1]), (-1, 3, &[1]), (3, 3, &[5]), (3, 3, &[]), (3, 6, &[1, 1])];
        for bad in bad {
            assert_eq!(judge(&[bad]), None, "{bad:?}");
        }
        assert_eq!(judge(&[(3, 4, &[1]), (4, 4, &[2])]), None);
    }

    #[test]
    fn leases_that_are_over_go_when_their_room_is_needed() {
        let now = Instant::now();
        let until = now + LASTS;
        let mut holding = holding(SESSION_BYTES + 3 * LEASE_BYTES, &[0, 1], until);
        assert_eq!([holding.may_take(1, now), holding.may_take(2, now)], [1, 0]);
        assert_eq!((holding.may_take(1, until), holding.leases.len()), (1, 2));
        assert_eq!((holding.may_take(3, until), holding.leases.len()), (3, 0));
    }

    #[test]
    fn a_lease_that_was_renewed_is_not_over() {
        let now = Instant::now();
        let mut holding = holding(SESSION_BYTES + 3 * LEASE_BYTES, &[0, 1], now);
        let lease = holding.leases[&(PARTITION, 1)].clone();
        holding.renewed(&(PARTITION, 1), &lease, now);
        assert_eq!((holding.may_take(2, now), holding.leases.len()), (2, 1));
        holding.settled(&(PARTITION, 1), &lease);
        assert!(holding.leases.is_empty());
    }
}
