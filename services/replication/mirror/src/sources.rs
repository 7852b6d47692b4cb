//! Selects the node that a link connects to: a node of the origin or, while none is reachable, a relay in another
//! region that mirrors the same frames.

use std::sync::Arc;

use meridian_types::{NodeId, RegionName};

/// A node from which a region's frames can be fetched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// The node's own region.
    pub region: RegionName,
    pub node: NodeId,
}

/// Returns all currently known nodes of the other regions.
pub type KnownNodes = Arc<dyn Fn() -> Vec<Source> + Send + Sync>;

/// Round-robin selection of a link's source node.
#[derive(Clone)]
pub(crate) struct Sources {
    region: RegionName,
    nodes: KnownNodes,
    turn: usize,
    relay_turn: usize,
    /// Number of consecutive failed attempts.
    failures: usize,
}

impl Sources {
    /// Creates a selector for `region`'s frames. Callers vary `start_index` to spread their nodes over the sources.
    pub fn new(region: RegionName, nodes: KnownNodes, first: usize) -> Self {
        Self { region, nodes, turn: first, relay_turn: 0, failures: 0 }
    }

    /// Returns the next node to dial, or `None` if none is known. Cycles through the origin's nodes; after a lost
    /// connection and a failure on each of them, every second pick is a relay.
    pub fn next(&mut self) -> Option<Source> {
        let (direct, relays): (Vec<_>, Vec<_>) =
            (self.nodes)().into_iter().partition(|source| self.is_direct(source));
        let past = self.failures.checked_sub(direct.len() + 1);
        if !relays.is_empty() && (direct.is_empty() || past.is_some_and(|past| past.is_multiple_of(2))) {
            return turn(relays, &mut self.relay_turn);
        }
        turn(direct, &mut self.turn)
    }

    /// Returns the next node of the origin.
    pub fn next_direct(&mut self) -> Option<Source> {
        let direct = (self.nodes)().into_iter().filter(|source| self.is_direct(source)).collect();
        turn(direct, &mut self.turn)
    }

    /// Records a failed attempt or a lost connection.
    pub fn failed(&mut self) {
        self.failures = self.failures.saturating_add(1);
    }

    /// Makes the next pick a relay, after a trial connection to the origin delivered nothing.
    pub fn relapse(&mut self) {
        let direct = (self.nodes)().iter().filter(|source| self.is_direct(source)).count();
        self.failures = direct + 1;
    }

    /// Looks up `node` among the known nodes of `source`'s region.
    pub fn node_beside(&self, source: &Source, node: NodeId) -> Option<Source> {
        (self.nodes)().into_iter().find(|known| known.region == source.region && known.node == node)
    }

    /// Returns the number of consecutive failed attempts.
    pub fn failures(&self) -> u32 {
        u32::try_from(self.failures).unwrap_or(u32::MAX)
    }

    /// Resets the failure count after frames have arrived.
    pub fn progressed(&mut self) {
        self.failures = 0;
    }

    /// Whether this is a node of the origin.
    pub fn is_direct(&self, source: &Source) -> bool {
        source.region == self.region
    }
}

fn turn(sources: Vec<Source>, turn: &mut usize) -> Option<Source> {
    // Returns `None` without advancing the cursor if there are no sources.
    let place = turn.checked_rem(sources.len())?;
    *turn = turn.wrapping_add(1);
    sources.into_iter().nth(place)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(region: &str, node: u32) -> Source {
        Source { region: RegionName::new(region).unwrap(), node: NodeId(node) }
    }

    fn of(all: Vec<Source>) -> Sources {
        Sources::new(RegionName::new("us").unwrap(), Arc::new(move || all.clone()), 0)
    }

    fn asked(sources: &mut Sources, tries: usize) -> Vec<u32> {
        let mut asked = Vec::new();
        for _ in 0..tries {
            asked.push(sources.next().unwrap().node.0);
            sources.failed();
        }
        asked
    }

    #[test]
    fn relays_are_asked_once_every_node_of_the_origin_has_failed() {
        let mut sources = of(vec![source("us", 1), source("us", 2), source("eu", 4), source("ap", 7)]);
        assert_eq!(asked(&mut sources, 8), [1, 2, 1, 4, 2, 7, 1, 4]);
        sources.progressed();
        assert_eq!(asked(&mut sources, 2), [2, 1], "from the start again");
        assert!(sources.is_direct(&source("us", 2)) && !sources.is_direct(&source("eu", 4)));
    }

    #[test]
    fn without_relays_the_origin_is_asked_again_and_again() {
        assert_eq!(asked(&mut of(vec![source("us", 1)]), 4), [1, 1, 1, 1]);
    }

    #[test]
    fn after_a_relapse_a_relay_is_next() {
        let mut sources = of(vec![source("us", 1), source("us", 2), source("eu", 4)]);
        let _ = sources.next();
        sources.failed();
        sources.relapse();
        assert_eq!(asked(&mut sources, 2), [4, 2]);
    }

    #[test]
    fn a_node_beside_is_one_of_the_same_region() {
        let sources = of(vec![source("us", 1), source("us", 2), source("eu", 4)]);
        assert_eq!(sources.node_beside(&source("us", 1), NodeId(2)), Some(source("us", 2)));
        assert_eq!(sources.node_beside(&source("us", 1), NodeId(4)), None, "another region's");
        assert_eq!(sources.node_beside(&source("us", 1), NodeId(9)), None, "nobody's");
    }

    #[test]
    fn nodes_that_come_are_asked_and_those_that_are_gone_are_not() {
        let known = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let shared = known.clone();
        let nodes: KnownNodes = Arc::new(move || shared.lock().clone());
        let mut sources = Sources::new(RegionName::new("us").unwrap(), nodes, 0);
        assert_eq!((sources.next(), sources.next_direct()), (None, None));
        *known.lock() = vec![source("eu", 4)];
        assert_eq!((sources.next(), sources.next_direct()), (Some(source("eu", 4)), None));
        *known.lock() = vec![source("us", 1), source("us", 3)];
        assert_eq!(asked(&mut sources, 2), [1, 3]);
        *known.lock() = vec![source("us", 3)];
        assert_eq!(asked(&mut sources, 2), [3, 3]);
    }
}
