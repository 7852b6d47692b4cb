//! Defines the failover domain of a tenant that survives the loss of a region (docs/internals/failover-domains.md).

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::home::Move;
use meridian_types::{Origin, RegionId, Seq, ShardId, ShardNo, StreamId, TenantId};
use meridian_wire::{parse_origin, v1};

use super::error::{CatalogError, malformed_error};
use super::fields::field_to_u16;

/// The one owner of a tenant's home streams, groups, queues and transactions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailoverDomain {
    pub tenant: TenantId,
    pub home: Origin,
    /// The catalog revision at which the last move ended, so terms increase even if the domain is recreated. It is 0
    /// during the first move, which collects the tenant's state from all regions.
    pub term: u64,
    /// The catalog revision of the last change.
    pub revision: u64,
    /// The catalog revision that created the domain. Lower terms belong to earlier domains of the tenant.
    pub created_revision: u64,
    /// The move in progress, during which nothing is confirmed.
    pub pending_move: Option<Move>,
    /// Whether the home's transaction coordinator should delete the domain.
    pub is_closing: bool,
    pub preferred_regions: Vec<RegionId>,
    pub excluded_streams: BTreeSet<StreamId>,
    /// How many regions must store a new write, including the home.
    pub required_copies: u32,
    /// How many regions store every confirmed write. A cut must ask all regions but fewer than this many.
    pub guaranteed_copies: u32,
    /// Implies that every node of the tenant's regions knows that the domain has started.
    pub has_been_in_sync: bool,
    /// The streams that had no automatic failover before the domain started.
    pub manual_failover_streams: Vec<StreamId>,
    /// Positions that cover everything that earlier terms confirmed. The home has all of them.
    pub log_ends: BTreeMap<ShardId, Seq>,
}

impl FailoverDomain {
    /// Whether `origin` may confirm writes now.
    pub fn is_active_in(&self, origin: Origin) -> bool {
        self.home == origin && self.pending_move.is_none()
    }

    /// Whether the first move has ended.
    pub fn has_started(&self) -> bool {
        self.term > 0
    }

    /// Whether another region can take over without the home.
    pub fn is_in_sync(&self) -> bool {
        self.guaranteed_copies > 1
    }

    pub(super) fn to_wire(&self) -> v1::CatalogDomain {
        v1::CatalogDomain {
            tenant_id: self.tenant.0,
            home: Some(self.home.into()),
            term: self.term,
            revision: self.revision,
            created_revision: self.created_revision,
            is_closing: self.is_closing,
            pending_move: self.pending_move.map(domain_move_to_wire),
            preferred_regions: self.preferred_regions.iter().map(|region| region.0.into()).collect(),
            excluded_streams: self.excluded_streams.iter().map(|stream| stream.0).collect(),
            copies: Some(v1::CatalogDomainCopies {
                required: self.required_copies,
                guaranteed: self.guaranteed_copies,
            }),
            has_been_in_sync: self.has_been_in_sync,
            manual_failover_streams: self.manual_failover_streams.iter().map(|stream| stream.0).collect(),
            log_ends: log_ends_to_wire(&self.log_ends),
        }
    }

    pub(super) fn from_wire(row: &v1::CatalogDomain) -> Result<Self, CatalogError> {
        let copies = row.copies.unwrap_or_default();
        Ok(Self {
            tenant: TenantId(row.tenant_id),
            home: origin_from_wire(row.home.as_ref())?,
            term: row.term,
            revision: row.revision,
            created_revision: row.created_revision,
            is_closing: row.is_closing,
            pending_move: row.pending_move.map(domain_move_from_wire).transpose()?,
            preferred_regions: regions_from_wire(&row.preferred_regions)?,
            excluded_streams: row.excluded_streams.iter().copied().map(StreamId).collect(),
            required_copies: copies.required,
            guaranteed_copies: copies.guaranteed,
            has_been_in_sync: row.has_been_in_sync,
            manual_failover_streams: row.manual_failover_streams.iter().copied().map(StreamId).collect(),
            log_ends: log_ends_from_wire(&row.log_ends)?,
        })
    }
}

pub(super) fn origin_from_wire(origin: Option<&v1::Origin>) -> Result<Origin, CatalogError> {
    parse_origin(origin).map_err(|error| malformed_error(error.to_string()))
}

pub(super) fn regions_from_wire(ids: &[u32]) -> Result<Vec<RegionId>, CatalogError> {
    ids.iter().map(|id| field_to_u16("region", *id).map(RegionId)).collect()
}

pub fn domain_move_to_wire(requested: Move) -> v1::CatalogDomainMove {
    v1::CatalogDomainMove { region: requested.to.0.into(), forced: requested.is_forced }
}

pub(super) fn domain_move_from_wire(requested: v1::CatalogDomainMove) -> Result<Move, CatalogError> {
    Ok(Move { to: RegionId(field_to_u16("region", requested.region)?), is_forced: requested.forced })
}

pub fn log_ends_to_wire(ends: &BTreeMap<ShardId, Seq>) -> Vec<v1::CatalogLogEnd> {
    let to_wire = |(shard, seq): (&ShardId, &Seq)| v1::CatalogLogEnd {
        origin: Some(shard.origin.into()),
        shard: shard.no.0.into(),
        seq: seq.0,
    };
    ends.iter().map(to_wire).collect()
}

pub(super) fn log_ends_from_wire(ends: &[v1::CatalogLogEnd]) -> Result<BTreeMap<ShardId, Seq>, CatalogError> {
    let parse = |end: &v1::CatalogLogEnd| {
        let (origin, no) =
            (origin_from_wire(end.origin.as_ref())?, ShardNo(field_to_u16("shard", end.shard)?));
        Ok((ShardId { origin, no }, Seq(end.seq)))
    };
    ends.iter().map(parse).collect()
}
