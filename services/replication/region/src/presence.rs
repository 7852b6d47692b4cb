//! Classifies the region's other nodes as live, dead or joining. A node that has never sent a heartbeat is not
//! necessarily dead.

use std::time::Duration;

use meridian_types::NodeId;

use crate::region::Region;

/// Nodes connect to each other within this time after one of them starts.
const FOUND_WITHIN: Duration = Duration::from_secs(4);

/// The liveness of a node of the region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// The node sent a heartbeat recently.
    Live,
    /// The node is a member and its heartbeats are overdue.
    Dead,
    /// The node runs but is not a member yet, or is a new member that has not sent a heartbeat.
    Joining,
    /// The node was admitted but has not connected.
    Absent,
    /// This node has not listened for long enough.
    Unknown,
}

/// The local observations from which a peer's [`Presence`] is derived.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Known {
    /// Whether the peer is a member in placement.
    pub is_placed: bool,
    /// Whether the peer became a member after this node started listening.
    pub came: bool,
    /// Time since the peer's last heartbeat, or `None` if there has been none.
    pub silent: Option<Duration>,
    /// How long this node has been listening for heartbeats.
    pub listened: Duration,
}

impl Known {
    pub fn presence(self, dead_after: Duration) -> Presence {
        let is_heard = self.silent.is_some_and(|silent| silent < dead_after);
        match (self.is_placed, self.silent) {
            (true, _) if is_heard => Presence::Live,
            (true, Some(_)) => Presence::Dead,
            (true, None) if self.came => Presence::Joining,
            (true, None) if self.listened < FOUND_WITHIN.max(dead_after) => Presence::Unknown,
            (true, None) => Presence::Dead,
            (false, _) if is_heard => Presence::Joining,
            (false, _) => Presence::Absent,
        }
    }
}

impl Region {
    /// Returns the liveness of a node of this region.
    pub fn presence(&self, node: NodeId) -> Presence {
        if node == self.0.me.node {
            return Presence::Live;
        }
        let arrivals = self.0.arrivals.lock();
        let known = Known {
            is_placed: self.placement().node(node).is_some(),
            came: arrivals.began.is_some() && !arrivals.first.contains(&node),
            silent: self.silent_for(node),
            listened: arrivals.began.map_or(Duration::ZERO, |began| began.elapsed()),
        };
        known.presence(self.0.config.dead_after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEAD_AFTER: Duration = Duration::from_secs(1);

    fn presence(is_placed: bool, came: bool, silent_ms: Option<u64>, listened: u64) -> Presence {
        let silent = silent_ms.map(Duration::from_millis);
        Known { is_placed, came, silent, listened: Duration::from_secs(listened) }.presence(DEAD_AFTER)
    }

    #[test]
    fn one_that_joins_is_not_dead() {
        let steps = [(false, None), (false, Some(50)), (true, Some(50))];
        let told = steps.map(|(is_placed, silent)| presence(is_placed, is_placed, silent, 900));
        assert_eq!(told, [Presence::Absent, Presence::Joining, Presence::Live]);
        assert_eq!(presence(true, true, None, 900), Presence::Joining, "counted in before it speaks");
        assert_eq!(presence(true, true, Some(1_000), 900), Presence::Dead, "it was there once");
    }

    #[test]
    fn who_has_just_begun_to_listen_calls_nobody_dead() {
        assert_eq!(presence(true, false, None, 3), Presence::Unknown);
        assert_eq!(presence(true, false, None, 4), Presence::Dead);
        assert_eq!(presence(true, false, Some(10), 0), Presence::Live);
    }
}
