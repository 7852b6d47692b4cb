//! Keeps the balancer from reversing or repeating a recent move.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_types::{NodeId, ShardId, Timestamp};

use super::status::{BalanceMove, MoveKind};
use crate::config::has_elapsed;

const RETRY_DELAY: Duration = Duration::from_secs(15);
const LEADER_RETURN_DELAY: Duration = Duration::from_secs(60);
const REPLICA_RETURN_DELAY: Duration = Duration::from_secs(30 * 60);
/// A delay doubles with each further move of the shard to or from the node, which damps a periodic load.
const MAX_DOUBLINGS: u32 = 6;
/// Moves are forgotten this long after their delay has ended.
const HISTORY_RETENTION: Duration = Duration::from_secs(60 * 60);

#[derive(Debug)]
struct Cooldown {
    started_at: Timestamp,
    delay: Duration,
    doublings: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Cooldowns(BTreeMap<(MoveKind, ShardId, NodeId), Cooldown>);

impl Cooldowns {
    pub fn record(&mut self, BalanceMove { kind, shard, from, to }: BalanceMove, now: Timestamp) {
        self.0
            .retain(|_, cooldown| !has_elapsed(cooldown.started_at, now, cooldown.delay + HISTORY_RETENTION));
        let return_delay = match kind {
            MoveKind::Leader => LEADER_RETURN_DELAY,
            MoveKind::Replica => REPLICA_RETURN_DELAY,
        };
        for (node, delay) in [(from, return_delay), (to, RETRY_DELAY)] {
            let key = (kind, shard, node);
            let doublings = self.0.get(&key).map_or(0, |previous| MAX_DOUBLINGS.min(previous.doublings + 1));
            self.0.insert(key, Cooldown { started_at: now, delay: delay * 2u32.pow(doublings), doublings });
        }
    }

    /// Returns the destinations that no move may have now.
    pub fn active(&self, now: Timestamp) -> BTreeSet<(MoveKind, ShardId, NodeId)> {
        let active =
            self.0.iter().filter(|(_, cooldown)| !has_elapsed(cooldown.started_at, now, cooldown.delay));
        active.map(|(key, _)| *key).collect()
    }
}
