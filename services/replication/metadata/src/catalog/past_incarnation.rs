//! Records which data survived when a region was restored: how much of each past shard remains, and on which nodes.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{Incarnation, NodeId, Origin, RegionId, Seq, ShardNo};
use meridian_wire::v1;

use super::error::{CatalogError, malformed_error};
use super::fields::field_to_u16;

/// A node's applied seq for each shard, keyed by origin and shard number.
pub type AppliedSeqByShard = BTreeMap<(Origin, u32), Seq>;

/// The data that survives from a region's past incarnation, as nodes reported it before a restore. Each list of seqs has
/// one entry for each of [`PastIncarnation::shard_numbers`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PastIncarnation {
    pub origin: Origin,
    /// For each shard, the highest seq that any other region stores.
    pub highest_seqs_in_other_regions: Vec<Seq>,
    /// Highest seq stored by each node of the restored region. Nodes removed since the restore are left out.
    pub shard_seqs_by_node: BTreeMap<NodeId, Vec<Seq>>,
    /// The shards that belong to shard sets and have surviving frames, in ascending order.
    pub shards_from_shard_sets: Vec<ShardNo>,
}

impl PastIncarnation {
    /// Builds the record from the nodes' applied seqs, which are always committed. Each report is (node, whether the
    /// node remains in the restored region, its applied seq per shard).
    pub fn from_reports(origin: Origin, shards: u16, reports: &[(NodeId, bool, AppliedSeqByShard)]) -> Self {
        let positions = reports.iter().flat_map(|(_, _, seqs)| seqs);
        let set_shards: BTreeSet<ShardNo> = positions
            .filter(|((shard_origin, _), seq)| *shard_origin == origin && **seq > Seq::ZERO)
            .filter_map(|((_, no), _)| u16::try_from(*no).ok().map(ShardNo))
            .filter(|no| no.is_in_set())
            .collect();
        let mut past_incarnation = Self {
            origin,
            highest_seqs_in_other_regions: vec![Seq::ZERO; usize::from(shards) + set_shards.len()],
            shard_seqs_by_node: BTreeMap::new(),
            shards_from_shard_sets: set_shards.into_iter().collect(),
        };
        for (node, is_local, seqs) in reports {
            let seqs: Vec<Seq> = past_incarnation
                .shard_numbers()
                .map(|no| seqs.get(&(origin, u32::from(no.0))).copied().unwrap_or_default())
                .collect();
            if !is_local {
                past_incarnation.highest_seqs_in_other_regions = past_incarnation
                    .highest_seqs_in_other_regions
                    .iter()
                    .zip(&seqs)
                    .map(|(highest_seq, seq)| *highest_seq.max(seq))
                    .collect();
            } else if seqs.iter().any(|seq| *seq > Seq::ZERO) {
                past_incarnation.shard_seqs_by_node.insert(*node, seqs);
            }
        }
        past_incarnation
    }

    /// Number of the region's own shards, which are listed before the shards of shard sets.
    pub(super) fn shard_count_excluding_sets(&self) -> usize {
        self.highest_seqs_in_other_regions.len().saturating_sub(self.shards_from_shard_sets.len())
    }

    /// Iterates over the shards that the record covers, in ascending order.
    pub fn shard_numbers(&self) -> impl Iterator<Item = ShardNo> {
        (0..=u16::MAX)
            .take(self.shard_count_excluding_sets())
            .map(ShardNo)
            .chain(self.shards_from_shard_sets.iter().copied())
    }

    fn index_of_shard(&self, no: ShardNo) -> Option<usize> {
        match self.shards_from_shard_sets.binary_search(&no) {
            Ok(index) => Some(self.shard_count_excluding_sets() + index),
            Err(_) => Some(usize::from(no.0)).filter(|index| *index < self.shard_count_excluding_sets()),
        }
    }

    /// Returns a copy that covers exactly `shards`. Shards that this record does not cover get seq 0.
    pub(super) fn for_shards(&self, shards: &BTreeSet<ShardNo>) -> Self {
        let select = |seqs: &Vec<Seq>| -> Vec<Seq> {
            let seq_of = |no: &ShardNo| self.index_of_shard(*no).and_then(|index| seqs.get(index).copied());
            shards.iter().map(|no| seq_of(no).unwrap_or_default()).collect()
        };
        Self {
            origin: self.origin,
            highest_seqs_in_other_regions: select(&self.highest_seqs_in_other_regions),
            shard_seqs_by_node: self
                .shard_seqs_by_node
                .iter()
                .map(|(node, seqs)| (*node, select(seqs)))
                .collect(),
            shards_from_shard_sets: shards.iter().copied().filter(|no| no.is_in_set()).collect(),
        }
    }

    /// Extends this record to cover the shards of `other` too, and returns a copy of `other` that covers the same
    /// shards.
    fn align_shards_with(&mut self, other: &Self) -> Self {
        let shards: BTreeSet<ShardNo> = self.shard_numbers().chain(other.shard_numbers()).collect();
        *self = self.for_shards(&shards);
        other.for_shards(&shards)
    }

    /// Records that no other region has the shard's frames after `seq` any more.
    pub(super) fn limit_remote_seq(&mut self, no: ShardNo, seq: Seq) {
        if let Some(remote_seq) =
            self.index_of_shard(no).and_then(|at| self.highest_seqs_in_other_regions.get_mut(at))
        {
            *remote_seq = seq.min(*remote_seq);
        }
    }

    /// Merges in the per-node seqs from `previous`, because a node that did not report this time still has its data.
    pub(super) fn merge_node_seqs(&mut self, previous: &Self) {
        let previous = self.align_shards_with(previous);
        for (node, seqs) in &previous.shard_seqs_by_node {
            let current_seqs = self.shard_seqs_by_node.entry(*node).or_insert_with(|| seqs.clone());
            for (current, previous) in current_seqs.iter_mut().zip(seqs) {
                *current = (*current).max(*previous);
            }
        }
    }

    /// Merges another record of the same incarnation. Where both records have a seq for a shard, keeps the higher seq.
    pub fn merge(&mut self, other: &Self) {
        let other = self.align_shards_with(other);
        self.merge_node_seqs(&other);
        for (seq, other_seq) in
            self.highest_seqs_in_other_regions.iter_mut().zip(&other.highest_seqs_in_other_regions)
        {
            *seq = (*seq).max(*other_seq);
        }
    }

    /// Returns the highest seq of the shard that survives on any node of this region or in any other region. Returns
    /// `None` if there is no such shard.
    pub fn highest_seq(&self, shard: u16) -> Option<Seq> {
        let index = self.index_of_shard(ShardNo(shard))?;
        let shard_seq_in = |seqs: &Vec<Seq>| seqs.get(index).copied();
        shard_seq_in(&self.highest_seqs_in_other_regions)
            .map(|seq| self.shard_seqs_by_node.values().filter_map(shard_seq_in).fold(seq, Seq::max))
    }
}

/// Encodes each seq as its distance from the shard's highest seq. This keeps the message small, because a Raft log
/// entry is limited to about 48 KiB.
impl From<&PastIncarnation> for v1::PastShards {
    fn from(past: &PastIncarnation) -> Self {
        let highest_seqs: Vec<u64> =
            past.shard_numbers().filter_map(|no| past.highest_seq(no.0)).map(|seq| seq.0).collect();
        let to_seq_deficits = |seqs: &[Seq]| -> Vec<u64> {
            highest_seqs.iter().zip(seqs).map(|(highest, seq)| highest.saturating_sub(seq.0)).collect()
        };
        let wire_holders = past
            .shard_seqs_by_node
            .iter()
            .map(|(node, seqs)| v1::PastHolder { node: node.0, lacks: to_seq_deficits(seqs) });
        let remote_seqs = to_seq_deficits(&past.highest_seqs_in_other_regions);
        Self {
            origin: Some(past.origin.into()),
            holders: wire_holders.collect(),
            elsewhere_lacks: if remote_seqs.iter().all(|deficit| *deficit == 0) {
                vec![]
            } else {
                remote_seqs
            },
            through: highest_seqs,
            set_shards: past.shards_from_shard_sets.iter().map(|no| no.0.into()).collect(),
        }
    }
}

impl TryFrom<v1::PastShards> for PastIncarnation {
    type Error = CatalogError;

    fn try_from(wire: v1::PastShards) -> Result<Self, CatalogError> {
        let origin = wire.origin.ok_or_else(|| {
            malformed_error(
                "the catalog's record of a region restore is invalid: it does not specify the region and its \
         previous incarnation",
            )
        })?;
        let origin = Origin {
            region: RegionId(field_to_u16("region", origin.region)?),
            incarnation: Incarnation(field_to_u16("incarnation", origin.incarnation)?),
        };
        let set_shards = wire.set_shards.iter().map(|no| field_to_u16("shard", *no).map(ShardNo));
        let set_shards: Vec<ShardNo> = set_shards.collect::<Result<_, _>>()?;
        if !set_shards.is_sorted_by(|a, b| a < b)
            || set_shards.len() > wire.through.len()
            || !set_shards.iter().all(|no| no.is_in_set())
        {
            return Err(malformed_error(
                "invalid set_shards in a region restore: expected the ascending numbers of shards in shard sets, each \
                 with an entry in `through`",
            ));
        }
        let to_seqs = |deficits: Vec<u64>, default_deficit: u64| -> Vec<Seq> {
            let deficits = deficits.into_iter().chain(std::iter::repeat(default_deficit));
            wire.through
                .iter()
                .zip(deficits)
                .map(|(highest, deficit)| Seq(highest.saturating_sub(deficit)))
                .collect()
        };
        let highest_seqs_in_other_regions = to_seqs(wire.elsewhere_lacks, 0);
        let wire_holders = wire.holders.into_iter();
        let seqs =
            wire_holders.map(|holder| (NodeId(holder.node), to_seqs(holder.lacks, u64::MAX))).collect();
        Ok(Self {
            origin,
            highest_seqs_in_other_regions,
            shard_seqs_by_node: seqs,
            shards_from_shard_sets: set_shards,
        })
    }
}

/// Converts the legacy `recovered_seqs` protobuf field, which lists for each shard the last seq to recover from the
/// previous incarnation.
pub(super) fn past_incarnation_from_legacy_seqs(
    region: RegionId,
    ended_incarnation: u16,
    recovered_seqs: Vec<u64>,
) -> Option<PastIncarnation> {
    let origin = Origin { region, incarnation: Incarnation(ended_incarnation) };
    let highest_seqs_in_other_regions: Vec<Seq> = recovered_seqs.into_iter().map(Seq).collect();
    (!highest_seqs_in_other_regions.is_empty() && ended_incarnation > 0).then(|| PastIncarnation {
        origin,
        highest_seqs_in_other_regions,
        ..PastIncarnation::default()
    })
}
