//! Which lanes a subscription reads in another region for now: those that have lost events here which are held there. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::{Lane, Offset};
use tokio::time::Instant;

use meridian_reads::elsewhere::{Holding, Holdings};

/// What other regions said is believed for so long.
const KNOWN_FOR: Duration = Duration::from_secs(60);

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct FarLanes {
    known: Option<(Holdings, Instant)>,
    /// Offsets that are read elsewhere: up to where this region has the lane again, whose end it also said.
    missing: BTreeMap<Lane, Missing>,
    /// Where nobody has the next events.
    nowhere: BTreeMap<Lane, Offset>,
}

/// Offsets that this region has not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Missing {
    /// The first one that it has again.
    pub before: Offset,
    /// The lane's end here.
    pub end: Offset,
}

impl FarLanes {
    /// This region begins a lane only behind `from`. Whether that is worth asking others for.
    pub fn miss(&mut self, lane: Lane, from: Offset, missing: Missing) -> bool {
        if self.nowhere.get(&lane) == Some(&from) {
            return false;
        }
        self.missing.insert(lane, missing);
        true
    }

    /// What is missing here from an offset on; none: it is read here.
    pub fn missing(&mut self, lane: Lane, from: Offset) -> Option<Missing> {
        let missing = self.missing.get(&lane).copied()?;
        if from >= missing.before {
            self.missing.remove(&lane);
            return None;
        }
        Some(missing)
    }

    /// Whether others have to be asked what they hold.
    pub fn must_ask(&self, now: Instant) -> bool {
        self.known.as_ref().is_none_or(|(_, asked)| now.saturating_duration_since(*asked) >= KNOWN_FOR)
    }

    /// What they said.
    pub fn know(&mut self, holdings: Holdings, now: Instant) {
        self.known = Some((holdings, now));
    }

    /// Who has the first event from an offset on that anybody has.
    pub fn holder(&self, lane: Lane, from: Offset, missing: Missing) -> Option<&Holding> {
        let holdings = self.known.as_ref()?.0.get(&lane)?;
        let has_some = |holding: &&Holding| holding.end > from && holding.start < missing.before;
        holdings.iter().filter(has_some).min_by_key(|holding| holding.start.max(from))
    }

    /// One of them does not give it after all.
    pub fn forget(&mut self, lane: Lane, holder: &Holding) {
        if let Some(holdings) = self.known.as_mut().and_then(|(known, _)| known.get_mut(&lane)) {
            holdings.retain(|holding| holding != holder);
        }
    }

    /// Nobody has the events from an offset on: the reader is told so.
    pub fn give_up(&mut self, lane: Lane, from: Offset) {
        self.missing.remove(&lane);
        self.nowhere.insert(lane, from);
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{NodeId, Origin, Partition, RegionId, RegionName, StreamId};

    use super::*;

    const MISSING: Missing = Missing { before: Offset(100), end: Offset(150) };

    fn lane() -> Lane {
        Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(1)) }
    }

    fn holding(node: u32, start: u64, end: u64) -> Holding {
        let region = RegionName::new(format!("r{node}")).unwrap();
        Holding { region, node: NodeId(node), start: Offset(start), end: Offset(end) }
    }

    fn asked(far: &FarLanes, from: u64) -> Option<u32> {
        far.holder(lane(), Offset(from), MISSING).map(|holder| holder.node.0)
    }

    #[test]
    fn who_has_the_next_event_is_asked_first() {
        let (mut far, now) = (FarLanes::default(), Instant::now());
        assert!(far.must_ask(now) && far.miss(lane(), Offset(10), MISSING));
        far.know([(lane(), vec![holding(1, 50, 150), holding(2, 20, 30), holding(3, 100, 150)])].into(), now);
        assert!(!far.must_ask(now) && far.must_ask(now + KNOWN_FOR));
        assert_eq!((asked(&far, 10), asked(&far, 29), asked(&far, 30)), (Some(2), Some(2), Some(1)));
        far.forget(lane(), &holding(2, 20, 30));
        assert_eq!(asked(&far, 10), Some(1));
        far.forget(lane(), &holding(1, 50, 150));
        assert_eq!(asked(&far, 10), None, "the third has no more than this region");
    }

    #[test]
    fn a_lane_is_read_here_again_where_this_region_has_it() {
        let mut far = FarLanes::default();
        assert_eq!(far.missing(lane(), Offset(10)), None);
        assert!(far.miss(lane(), Offset(10), MISSING));
        assert_eq!(far.missing(lane(), Offset(99)), Some(MISSING));
        assert_eq!(far.missing(lane(), Offset(100)), None);
        assert_eq!(far.missing(lane(), Offset(10)), None, "it was left for good");
    }

    #[test]
    fn what_nobody_has_is_asked_for_once() {
        let mut far = FarLanes::default();
        assert!(far.miss(lane(), Offset(10), MISSING));
        far.give_up(lane(), Offset(10));
        assert_eq!(far.missing(lane(), Offset(10)), None);
        assert!(!far.miss(lane(), Offset(10), MISSING), "the reader is told");
        assert!(far.miss(lane(), Offset(11), MISSING));
    }
}
