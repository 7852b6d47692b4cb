//! Describes the surviving data of an ended incarnation: how much of each shard remains, and on which nodes.

use std::collections::BTreeMap;

use meridian_types::{Incarnation, NodeId, Origin, RegionId, Seq};
use meridian_wire::v1;

use super::fields::narrow;
use super::refusal::{Refusal, malformed};

/// A node's applied seq for each shard, keyed by origin and shard number.
pub type Holdings = BTreeMap<(Origin, u32), Seq>;

/// The surviving data of a past incarnation of any region, as nodes reported it before a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Past {
    pub origin: Origin,
    /// Highest seq held in another region, indexed by shard number.
    pub elsewhere: Vec<Seq>,
    /// Seqs held by each node of the restored region, indexed by shard number. Nodes removed since then are left out.
    pub held: BTreeMap<NodeId, Vec<Seq>>,
}

impl Past {
    /// Builds the record from the nodes' applied seqs; an applied entry is always committed. Each report gives the
    /// node, whether it stays in the restored region, and its shard positions.
    pub fn of(origin: Origin, shards: u16, said: &[(NodeId, bool, Holdings)]) -> Self {
        let mut past =
            Self { origin, elsewhere: vec![Seq::ZERO; usize::from(shards)], held: BTreeMap::new() };
        for (node, stays, held) in said {
            let held: Vec<Seq> = (0..u32::from(shards))
                .map(|no| held.get(&(origin, no)).copied().unwrap_or_default())
                .collect();
            if !stays {
                past.elsewhere =
                    past.elsewhere.iter().zip(&held).map(|(longest, seq)| *longest.max(seq)).collect();
            } else if held.iter().any(|seq| *seq > Seq::ZERO) {
                past.held.insert(*node, held);
            }
        }
        past
    }

    /// Merges in earlier records of the nodes. A node that did not report this time still holds its data.
    pub(super) fn keep(&mut self, before: &Self) {
        for (node, held) in &before.held {
            let now = self.held.entry(*node).or_insert_with(|| held.clone());
            for (now, before) in now.iter_mut().zip(held) {
                *now = (*now).max(*before);
            }
        }
    }

    /// Merges another record of the same incarnation, keeping the higher seqs.
    pub fn add(&mut self, said: &Self) {
        self.keep(said);
        let longer = self.elsewhere.len().max(said.elsewhere.len());
        self.elsewhere.resize(longer, Seq::ZERO);
        for (here, there) in self.elsewhere.iter_mut().zip(&said.elsewhere) {
            *here = (*here).max(*there);
        }
    }

    /// Returns the highest seq of a shard in any region. `None` if there is no such shard.
    pub fn through(&self, shard: u16) -> Option<Seq> {
        let of = |held: &Vec<Seq>| held.get(usize::from(shard)).copied();
        of(&self.elsewhere).map(|seq| self.held.values().filter_map(of).fold(seq, Seq::max))
    }
}

/// Encodes each seq as its distance from the highest, which is small, because a log entry holds only about 48 KiB.
impl From<&Past> for v1::PastShards {
    fn from(past: &Past) -> Self {
        let through: Vec<u64> = (0..).map_while(|no| past.through(no)).map(|seq| seq.0).collect();
        let lacks = |held: &[Seq]| -> Vec<u64> {
            through.iter().zip(held).map(|(through, seq)| through.saturating_sub(seq.0)).collect()
        };
        let holders =
            past.held.iter().map(|(node, held)| v1::PastHolder { node: node.0, lacks: lacks(held) });
        let elsewhere = lacks(&past.elsewhere);
        Self {
            origin: Some(past.origin.into()),
            holders: holders.collect(),
            elsewhere_lacks: if elsewhere.iter().all(|lacks| *lacks == 0) { vec![] } else { elsewhere },
            through,
        }
    }
}

impl TryFrom<v1::PastShards> for Past {
    type Error = Refusal;

    fn try_from(wire: v1::PastShards) -> Result<Self, Refusal> {
        let origin = wire.origin.ok_or_else(|| malformed("a past incarnation has no origin"))?;
        let origin = Origin {
            region: RegionId(narrow("region", origin.region)?),
            incarnation: Incarnation(narrow("incarnation", origin.incarnation)?),
        };
        let held = |lacks: Vec<u64>, rest: u64| -> Vec<Seq> {
            let lacks = lacks.into_iter().chain(std::iter::repeat(rest));
            wire.through
                .iter()
                .zip(lacks)
                .map(|(through, lacks)| Seq(through.saturating_sub(lacks)))
                .collect()
        };
        let elsewhere = held(wire.elsewhere_lacks, 0);
        let holders = wire.holders.into_iter();
        let held = holders.map(|holder| (NodeId(holder.node), held(holder.lacks, u64::MAX))).collect();
        Ok(Self { origin, elsewhere, held })
    }
}

/// Converts the legacy `recovered` field, which holds the seqs to recover for the previous incarnation.
pub(super) fn of_recovered(region: RegionId, over: u16, recovered: Vec<u64>) -> Option<Past> {
    let origin = Origin { region, incarnation: Incarnation(over) };
    let elsewhere: Vec<Seq> = recovered.into_iter().map(Seq).collect();
    (!elsewhere.is_empty() && over > 0).then(|| Past { origin, elsewhere, held: BTreeMap::new() })
}
