//! Stores the transactions that were open when a failover domain moved, and their outcomes. An outcome stands in for the
//! marker that only the lane's origin can write (docs/internals/transactions.md).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_types::{Lane, Offset, Origin, ProducerId, TenantId};
use meridian_wire::v1::{self, CatalogCutLane};
use rpds::RedBlackTreeMapSync;

use super::domains::{FailoverDomain, origin_from_wire};
use super::error::{CatalogError, malformed_error};

/// The state of a transaction that was open at a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CutTransaction {
    Undecided,
    Committed,
    Aborted,
}

/// A tenant's last finished move. It outlives the domain, because the earlier homes still store outdated transactions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastCut {
    /// The domain at the start of its last term.
    pub domain: Arc<FailoverDomain>,
    /// The origins whose open transactions this cut or an earlier one of the domain has listed.
    pub listed_origins: BTreeSet<Origin>,
    /// The homes that were lost while out of sync, by their last term.
    pub lost_homes: BTreeMap<u64, Origin>,
}

/// The lanes that had open transactions at the last cut of their origin.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CutLanes {
    last_cuts: RedBlackTreeMapSync<TenantId, LastCut>,
    lanes: RedBlackTreeMapSync<Lane, (TenantId, CatalogCutLane)>,
    /// Indexes the lanes with an undecided transaction. Empty except shortly after a move.
    undecided: RedBlackTreeMapSync<Lane, TenantId>,
}

pub(super) fn parse_lane(row: &CatalogCutLane) -> Result<Lane, CatalogError> {
    Lane::try_from(&row.lane.unwrap_or_default()).map_err(|error| malformed_error(error.to_string()))
}

impl CutLanes {
    pub fn last_cut(&self, tenant: TenantId) -> Option<&LastCut> {
        self.last_cuts.get(&tenant)
    }

    /// Returns the current or last term of the tenant's failover domain, or 0 if it never had one.
    pub fn last_term(&self, tenant: TenantId) -> u64 {
        self.last_cut(tenant).map_or(0, |cut| cut.domain.term)
    }

    /// Iterates over the tenants that have, or once had, a started failover domain.
    pub fn tenants(&self) -> impl Iterator<Item = TenantId> {
        self.last_cuts.keys().copied()
    }

    pub fn get(&self, lane: Lane) -> Option<&CatalogCutLane> {
        self.lanes.get(&lane).map(|(_, row)| row)
    }

    pub fn of_tenant(&self, tenant: TenantId) -> impl Iterator<Item = (Lane, &CatalogCutLane)> {
        self.lanes.iter().filter(move |(_, (owner, _))| *owner == tenant).map(|(lane, (_, row))| (*lane, row))
    }

    /// Iterates over a tenant's lanes that have an undecided transaction.
    pub fn undecided(&self, tenant: TenantId) -> impl Iterator<Item = (Lane, &CatalogCutLane)> {
        let lanes = self.undecided.iter().filter(move |(_, owner)| **owner == tenant);
        lanes.filter_map(|(lane, _)| Some((*lane, self.get(*lane)?)))
    }

    /// Returns the state of the producer's batch at `offset`, which must have no marker, and the lane's end at the cut.
    pub fn transaction(
        &self,
        lane: Lane,
        producer: ProducerId,
        offset: Offset,
    ) -> Option<(CutTransaction, Offset)> {
        let row = self.get(lane).filter(|row| offset.0 < row.end)?;
        let lists = [
            (&row.undecided, CutTransaction::Undecided),
            (&row.committed, CutTransaction::Committed),
            (&row.aborted, CutTransaction::Aborted),
        ];
        let (_, state) = lists.into_iter().find(|(producers, _)| producers.contains(&producer.0))?;
        Some((state, Offset(row.end)))
    }

    pub(super) fn insert(&mut self, tenant: TenantId, lane: Lane, row: CatalogCutLane) {
        if row.undecided.is_empty() {
            self.undecided.remove_mut(&lane);
        } else {
            self.undecided.insert_mut(lane, tenant);
        }
        self.lanes.insert_mut(lane, (tenant, row));
    }

    /// Lists the transactions of a lost home that were undecided `before` its cut again, even if they have a marker now.
    /// The rest of such a commit may be lost, which only the next coordinator can tell.
    pub(super) fn keep_undecided(&mut self, before: &Self, tenant: TenantId, lost_home: Origin) {
        for (lane, earlier) in before.undecided(tenant).filter(|(lane, _)| lane.origin == lost_home) {
            let mut row = self.get(lane).unwrap_or(earlier).clone();
            row.undecided.retain(|id| !earlier.undecided.contains(id));
            row.undecided.extend(&earlier.undecided);
            row.first_offsets
                .extend(earlier.first_offsets.iter().filter(|(id, _)| earlier.undecided.contains(id)));
            row.undecided_at_loss.clone_from(&earlier.undecided);
            self.insert(tenant, lane, row);
        }
    }

    /// Whether the batch belongs to a transaction of [`Self::keep_undecided`] that was aborted.
    pub(super) fn is_aborted_after_loss(&self, lane: Lane, producer: ProducerId, offset: Offset) -> bool {
        self.get(lane).is_some_and(|row| {
            row.undecided_at_loss.contains(&producer.0)
                && row.aborted.contains(&producer.0)
                && row
                    .first_offsets
                    .get(&producer.0)
                    .is_some_and(|first| (*first..row.end).contains(&offset.0))
        })
    }

    pub(super) fn remove_lanes(&mut self, is_removed: impl Fn(TenantId, Lane) -> bool) {
        let lanes = self.lanes.clone();
        for (lane, _) in lanes.iter().filter(|(lane, (tenant, _))| is_removed(*tenant, **lane)) {
            self.lanes.remove_mut(lane);
            self.undecided.remove_mut(lane);
        }
    }

    pub(super) fn remove_tenant(&mut self, tenant: TenantId) {
        self.last_cuts.remove_mut(&tenant);
        self.remove_lanes(|owner, _| owner == tenant);
    }

    pub(super) fn set_last_cut(&mut self, cut: LastCut) {
        self.last_cuts.insert_mut(cut.domain.tenant, cut);
    }

    /// Applies the outcomes of one lane. Only the loss of an out-of-sync home revokes a recorded outcome.
    pub(super) fn record_outcomes(
        &mut self,
        tenant: TenantId,
        outcomes: &CatalogCutLane,
    ) -> Result<(), CatalogError> {
        let lane = parse_lane(outcomes)?;
        if let Some((_, mut row)) = self.lanes.get(&lane).filter(|(owner, _)| *owner == tenant).cloned() {
            let numbers = outcomes.commit_numbers.iter().filter(|(id, _)| row.undecided.contains(id));
            row.commit_numbers.extend(numbers);
            row.committed.extend(row.undecided.extract_if(.., |id| outcomes.committed.contains(id)));
            row.aborted.extend(row.undecided.extract_if(.., |id| outcomes.aborted.contains(id)));
            self.insert(tenant, lane, row);
        }
        Ok(())
    }

    pub(super) fn to_wire(&self) -> Vec<v1::CatalogLastCut> {
        let to_wire = |cut: &LastCut| v1::CatalogLastCut {
            domain: Some(cut.domain.to_wire()),
            listed_origins: cut.listed_origins.iter().map(|origin| (*origin).into()).collect(),
            lost_homes: cut.lost_homes.iter().map(|(term, home)| (*term, (*home).into())).collect(),
            lanes: self.of_tenant(cut.domain.tenant).map(|(_, row)| row.clone()).collect(),
        };
        self.last_cuts.values().map(to_wire).collect()
    }

    pub(super) fn from_wire(cuts: &[v1::CatalogLastCut]) -> Result<Self, CatalogError> {
        let mut state = Self::default();
        for cut in cuts {
            let domain = Arc::new(FailoverDomain::from_wire(&cut.domain.clone().unwrap_or_default())?);
            for row in &cut.lanes {
                state.insert(domain.tenant, parse_lane(row)?, row.clone());
            }
            let listed_origins =
                cut.listed_origins.iter().map(Some).map(origin_from_wire).collect::<Result<_, _>>()?;
            let mut lost_homes = BTreeMap::new();
            for (term, home) in &cut.lost_homes {
                lost_homes.insert(*term, origin_from_wire(Some(home))?);
            }
            state.set_last_cut(LastCut { domain, listed_origins, lost_homes });
        }
        Ok(state)
    }
}
