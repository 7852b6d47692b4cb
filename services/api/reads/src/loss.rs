//! Computes how much of a shard would be lost with this region, from the other regions' durable marks. Performs no I/O.
//!
//! Regions send their marks when they connect, so a node that has just started may not know how much of its existing
//! log they have. Frames written since the start are in another region only if a mark says so.

use meridian_mirror::DurableMark;
use meridian_shard::Totals;
use meridian_types::Seq;

/// The part of a shard that another region lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Missing {
    /// The last frame that the other region has.
    pub after: Seq,
    /// The missing events and bytes.
    pub totals: Totals,
}

impl Missing {
    /// Returns the part that a region with this mark lacks.
    pub fn beyond(mark: DurableMark, held: Totals) -> Self {
        let events = held.events.saturating_sub(mark.totals.events);
        let bytes = held.bytes.saturating_sub(mark.totals.bytes);
        Self { after: mark.seq, totals: Totals { events, bytes } }
    }
}

/// Returns the part of a shard that no other region has, or `None` if it is unknown.
///
/// `marks` has each other region's mark, if it sent one. `initial_end` is the log's end when this node started to
/// receive marks, or `None` if its replica is still incomplete.
pub(crate) fn loss(held: Totals, found: Option<Seq>, marks: &[Option<DurableMark>]) -> Option<Missing> {
    let most = marks.iter().flatten().max_by_key(|mark| mark.seq).copied().unwrap_or_default();
    let missing = Missing::beyond(most, held);
    let all_have_said = marks.iter().all(Option::is_some);
    let found = found?;
    (missing.totals.events == 0 || all_have_said || most.seq >= found).then_some(missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the totals of a log with ten events per frame.
    fn totals(frames: u64) -> Totals {
        Totals { events: 10 * frames, bytes: 100 * frames }
    }

    fn has(frames: u64) -> Option<DurableMark> {
        Some(DurableMark { seq: Seq(frames), totals: totals(frames), ..DurableMark::default() })
    }

    fn lost(held: u64, found: u64, marks: &[Option<DurableMark>]) -> Option<u64> {
        loss(totals(held), Some(Seq(found)), marks).map(|missing| missing.totals.events)
    }

    #[test]
    fn after_a_restart_it_is_not_known_before_others_have_said_what_they_have() {
        assert_eq!(lost(20, 20, &[None, None]), None);
        assert_eq!(lost(20, 20, &[has(15), None]), None, "the other may have more");
        assert_eq!(lost(20, 20, &[has(20), None]), Some(0), "one that has all is enough");
        assert_eq!(lost(20, 20, &[has(15), has(12)]), Some(50), "nobody else can have more");
    }

    #[test]
    fn one_region_that_stays_away_hides_nothing_that_is_new() {
        assert_eq!(lost(30, 20, &[has(21), None]), Some(90));
        assert_eq!(lost(30, 20, &[has(19), None]), None);
    }

    #[test]
    fn where_there_is_no_other_region_all_would_be_lost_and_of_nothing_nothing() {
        assert_eq!(lost(20, 20, &[]), Some(200));
        assert_eq!(lost(0, 4, &[None]), Some(0), "its frames hold no events");
    }

    #[test]
    fn a_replica_that_is_not_whole_yet_tells_nothing() {
        assert_eq!(loss(totals(3), None, &[has(9)]), None);
    }
}
