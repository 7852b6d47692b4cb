//! Stores the home region of each home stream and ordered stream, and each tenant's default settings for Kafka clients.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use meridian_types::home::{Move, Segment, SegmentKind, StreamHome};
use meridian_types::{Lane, Offset, Origin, Partition, RegionId, StreamId, TenantId, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::home_segment::Kind as WireKind;
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

use super::cut_lanes::CutLanes;
use super::domains::{FailoverDomain, origin_from_wire};
use super::error::{CatalogError, malformed_error};
use super::fields::field_to_u16;

/// Limits what a stream's publishers can add to the catalog.
const MAX_ABANDONED_BATCHES_PER_STREAM: usize = 10_000;

/// The state of all home streams and ordered streams, and the tenants' default settings for Kafka clients.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StreamHomes {
    pub(super) home_streams: RedBlackTreeMapSync<StreamId, Arc<StreamHome>>,
    ordered_streams: RedBlackTreeMapSync<StreamId, Arc<StreamHome>>,
    /// Indexes the streams with a pending move.
    moving_streams: RedBlackTreeSetSync<StreamId>,
    /// The ordered streams that a failover domain has turned into home streams.
    pub(super) converted_streams: RedBlackTreeSetSync<StreamId>,
    pub(super) frozen_orders: RedBlackTreeMapSync<StreamId, Arc<StreamHome>>,
    pub(super) former_homes: RedBlackTreeMapSync<StreamId, Arc<StreamHome>>,
    /// Keeps the regional segments that frozen segments have replaced.
    pub(super) regional_histories: RedBlackTreeMapSync<StreamId, Arc<StreamHome>>,
    /// Each stream's last conversion. A cancelled one stays too, because its move fences do.
    pub(super) conversions: RedBlackTreeMapSync<StreamId, v1::CatalogConversion>,
    /// Indexes the streams with a pending conversion.
    pub(super) converting_streams: RedBlackTreeSetSync<StreamId>,
    pub(super) transaction_cuts: RedBlackTreeMapSync<StreamId, v1::CatalogTransactionCuts>,
    pub(super) kafka_defaults: RedBlackTreeMapSync<TenantId, v1::KafkaDefaults>,
    pub(super) quarantined_terms: RedBlackTreeMapSync<StreamId, Vec<u32>>,
    pub(super) domains: RedBlackTreeMapSync<TenantId, Arc<FailoverDomain>>,
    pub(super) domain_revision: u64,
    pub(super) cut_lanes: CutLanes,
    /// The partition and fingerprint of each batch whose late copy is hidden.
    abandoned_batches: RedBlackTreeMapSync<StreamId, RedBlackTreeSetSync<(Partition, u64)>>,
}

// The messages contain no floating-point numbers.
impl Eq for StreamHomes {}

impl StreamHomes {
    /// Returns a stream's home, or `None` if it is not a home stream.
    pub fn get(&self, stream: StreamId) -> Option<&Arc<StreamHome>> {
        self.home_streams.get(&stream)
    }

    /// Returns a stream's home, or `None` if it is not an ordered stream.
    pub fn home_of_ordered_stream(&self, stream: StreamId) -> Option<&Arc<StreamHome>> {
        self.ordered_streams.get(&stream)
    }

    /// Returns the home of a home stream or an ordered stream.
    pub fn home_of_any_stream(&self, stream: StreamId) -> Option<&Arc<StreamHome>> {
        self.get(stream).or_else(|| self.home_of_ordered_stream(stream))
    }

    /// Returns the home whose segments locate a stream's cuts: that of an ordered stream, or the last one that a converted
    /// stream had as an ordered stream.
    pub fn home_of_cuts(&self, stream: StreamId) -> Option<&Arc<StreamHome>> {
        self.home_of_ordered_stream(stream).or_else(|| self.frozen_orders.get(&stream))
    }

    /// Returns the home that has a stream's regional segments, if the stream was converted from an ordinary stream.
    pub fn regional_history(&self, stream: StreamId) -> Option<&Arc<StreamHome>> {
        let home = self
            .regional_histories
            .get(&stream)
            .or_else(|| self.former_home(stream))
            .or_else(|| self.get(stream));
        home.filter(|home| home.regional_segments().next().is_some())
    }

    /// Returns the last home that an ordered stream had as a home stream. Its term is the stream's Kafka leader epoch.
    pub fn former_home(&self, stream: StreamId) -> Option<&Arc<StreamHome>> {
        self.former_homes.get(&stream)
    }

    /// Returns the end of the events that a lane received while its stream was ordinary, or 0 if it was not converted.
    pub fn regional_end(&self, lane: Lane) -> Offset {
        self.regional_history(lane.stream)
            .map_or(Offset::ZERO, |home| home.regional_end(lane.partition, lane.origin))
    }

    pub fn streams_with_cuts(&self) -> impl Iterator<Item = StreamId> {
        self.ordered_streams.keys().chain(self.frozen_orders.keys()).copied()
    }

    /// Whether the stream was requested as an ordered stream. The API reports that kind even after a failover domain has
    /// converted it.
    pub fn was_created_as_ordered(&self, stream: StreamId) -> bool {
        self.ordered_streams.contains_key(&stream) || self.converted_streams.contains(&stream)
    }

    /// Iterates over the home streams and then the ordered streams, each in id order.
    pub fn iter(&self) -> impl Iterator<Item = (StreamId, &Arc<StreamHome>)> {
        self.home_streams.iter().map(|(stream, home)| (*stream, home)).chain(self.iter_ordered_streams())
    }

    /// Iterates over the ordered streams in id order.
    pub fn iter_ordered_streams(&self) -> impl Iterator<Item = (StreamId, &Arc<StreamHome>)> {
        self.ordered_streams.iter().map(|(stream, home)| (*stream, home))
    }

    /// Whether any stream has a pending move. Takes constant time.
    pub fn has_moving_streams(&self) -> bool {
        !self.moving_streams.is_empty()
    }

    pub(super) fn insert(&mut self, stream: StreamId, home: StreamHome) {
        if let Some(replaced) =
            self.pending_conversion(stream).filter(|row| row.revision != home.revision).cloned()
        {
            self.close_conversion(
                replaced,
                "a move of its home interrupted the conversion; try again".to_owned(),
            );
        }
        if home.pending_move.is_some() {
            self.moving_streams.insert_mut(stream);
        } else {
            self.moving_streams.remove_mut(&stream);
        }
        let homes = if home.is_ordered() { &mut self.ordered_streams } else { &mut self.home_streams };
        homes.insert_mut(stream, Arc::new(home));
    }

    /// Removes the state of an ordered stream that becomes a home stream. Decisions about its transactions stay.
    pub(super) fn remove_order(&mut self, stream: StreamId) {
        if let Some(history) = self.regional_history(stream).cloned() {
            self.regional_histories.insert_mut(stream, history);
        }
        self.ordered_streams.remove_mut(&stream);
        self.former_homes.remove_mut(&stream);
        self.quarantined_terms.remove_mut(&stream);
    }

    pub(super) fn remove(&mut self, stream: StreamId) {
        self.home_streams.remove_mut(&stream);
        self.ordered_streams.remove_mut(&stream);
        self.moving_streams.remove_mut(&stream);
        self.converted_streams.remove_mut(&stream);
        self.frozen_orders.remove_mut(&stream);
        self.former_homes.remove_mut(&stream);
        self.regional_histories.remove_mut(&stream);
        self.conversions.remove_mut(&stream);
        self.converting_streams.remove_mut(&stream);
        self.transaction_cuts.remove_mut(&stream);
        self.quarantined_terms.remove_mut(&stream);
        self.abandoned_batches.remove_mut(&stream);
        self.cut_lanes.remove_lanes(|_, lane| lane.stream == stream);
    }

    /// Iterates over the partitions and fingerprints of the batches that a stream's producers have abandoned.
    pub fn abandoned_batches(&self, stream: StreamId) -> impl Iterator<Item = (Partition, u64)> {
        self.abandoned_batches.get(&stream).into_iter().flatten().copied()
    }

    /// Whether the stream is below its limit of abandoned batches.
    pub fn can_abandon_batches(&self, stream: StreamId) -> bool {
        self.abandoned_batches
            .get(&stream)
            .is_none_or(|batches| batches.size() < MAX_ABANDONED_BATCHES_PER_STREAM)
    }

    /// Returns whether the batch is abandoned now. After its term that is too late, because readers may have received it.
    pub(super) fn abandon_batch(&mut self, command: v1::CatalogAbandonBatch) -> bool {
        let stream = StreamId(command.stream_id);
        let batch = (Partition(command.partition), command.fingerprint);
        let batches = self.abandoned_batches.get(&stream).cloned().unwrap_or_default();
        let is_accepted = self.can_abandon_batches(stream)
            && self.get(stream).is_some_and(|home| u32::from(home.term) == command.term);
        if is_accepted {
            self.abandoned_batches.insert_mut(stream, batches.insert(batch));
        }
        is_accepted || batches.contains(&batch)
    }

    /// The transactions that were open at the cuts of failover domains.
    pub fn cut_lanes(&self) -> &CutLanes {
        &self.cut_lanes
    }

    /// Returns a tenant's failover domain, if the tenant survives the loss of a region.
    pub fn domain(&self, tenant: TenantId) -> Option<&Arc<FailoverDomain>> {
        self.domains.get(&tenant)
    }

    pub fn domains(&self) -> impl Iterator<Item = &Arc<FailoverDomain>> {
        self.domains.values()
    }

    pub fn has_domains(&self) -> bool {
        !self.domains.is_empty()
    }

    /// The catalog revision of the last change to any failover domain.
    pub fn domain_revision(&self) -> u64 {
        self.domain_revision
    }

    /// Returns the terms of a stream that ended at a cut past which nothing was acknowledged.
    pub fn quarantined_terms(&self, stream: StreamId) -> &[u32] {
        self.quarantined_terms.get(&stream).map_or(&[][..], Vec::as_slice)
    }

    /// Returns the indexes of the late segments that a failover domain's home wrote past a cut. Their events were never
    /// acknowledged, and no reader may receive them.
    pub fn quarantined_segments(&self, stream: StreamId) -> Vec<usize> {
        let Some(terms) = self.quarantined_terms.get(&stream) else { return Vec::new() };
        let segments = self.get(stream).map_or(&[][..], |home| &home.segments);
        let is_quarantined = |&index: &usize| {
            let Segment { origin, kind, .. } = segments[index];
            let is_cut = |earlier: &&Segment| earlier.origin == origin && earlier.kind != SegmentKind::Late;
            kind == SegmentKind::Late
                && segments[..index].iter().rfind(is_cut).is_some_and(|cut| terms.contains(&cut.term.into()))
        };
        (0..segments.len()).filter(is_quarantined).collect()
    }

    /// Iterates over a lane's offsets in [quarantined segments](Self::quarantined_segments).
    pub fn quarantined_ranges(&self, lane: Lane) -> impl Iterator<Item = Range<Offset>> {
        let indexes = self.quarantined_segments(lane.stream);
        let home = indexes.first().and_then(|_| self.get(lane.stream));
        home.into_iter()
            .flat_map(move |home| home.spans(lane.partition))
            .filter(move |span| span.origin == lane.origin && indexes.contains(&span.segment_index))
            .map(|span| span.lane_start..span.lane_end)
            .filter(|range| !range.is_empty())
    }

    /// Returns the offset from which the rest of an earlier home's lane will be quarantined, even if the domain is deleted.
    /// Readers must not skip these offsets: if this catalog is stale, the origin may have become the home again.
    pub fn quarantined_tail_start(&self, lane: Lane) -> Option<Offset> {
        let terms = self.quarantined_terms.get(&lane.stream)?;
        let home = self.get(lane.stream).filter(|home| home.origin != lane.origin)?;
        let cut = home
            .segments
            .iter()
            .rfind(|segment| segment.origin == lane.origin && segment.kind != SegmentKind::Late)?;
        terms.contains(&u32::from(cut.term)).then(|| home.ordered_end(lane.partition, lane.origin))
    }

    /// Returns the defaults for a tenant's Kafka clients, if it has any.
    pub fn kafka_defaults(&self, tenant: TenantId) -> Option<v1::KafkaDefaults> {
        self.kafka_defaults.get(&tenant).copied()
    }

    pub(super) fn write_to_snapshot(&self, state: &mut v1::CatalogState) {
        state.homes = self.iter().map(|(stream, home)| home_to_wire(stream, home, self)).collect();
        let to_wire = |(tenant, defaults): (&TenantId, &v1::KafkaDefaults)| v1::CatalogKafkaDefaults {
            tenant_id: tenant.0,
            defaults: Some(*defaults),
        };
        state.domains = self.domains().map(|domain| domain.to_wire()).collect();
        state.conversions = self.conversions.values().cloned().collect();
        state.last_cuts = self.cut_lanes.to_wire();
        state.domain_revision = self.domain_revision;
        state.kafka_defaults = self.kafka_defaults.iter().map(to_wire).collect();
    }

    pub(super) fn from_snapshot(state: &v1::CatalogState) -> Result<Self, CatalogError> {
        let cut_lanes = CutLanes::from_wire(&state.last_cuts)?;
        let mut homes = Self { domain_revision: state.domain_revision, cut_lanes, ..Self::default() };
        for row in &state.domains {
            homes.domains.insert_mut(TenantId(row.tenant_id), Arc::new(FailoverDomain::from_wire(row)?));
        }
        for home in &state.homes {
            if !home.quarantined_terms.is_empty() {
                homes.quarantined_terms.insert_mut(StreamId(home.stream_id), home.quarantined_terms.clone());
            }
            homes.insert(StreamId(home.stream_id), home_from_wire(home)?);
            for (earlier, map) in [
                (&home.frozen_order, &mut homes.frozen_orders),
                (&home.former_home, &mut homes.former_homes),
                (&home.regional_history, &mut homes.regional_histories),
            ] {
                if let Some(earlier) = earlier {
                    map.insert_mut(StreamId(home.stream_id), Arc::new(home_from_wire(earlier)?));
                }
            }
            if !home.abandoned_batches.is_empty() {
                let batches =
                    home.abandoned_batches.iter().map(|row| (Partition(row.partition), row.fingerprint));
                homes.abandoned_batches.insert_mut(StreamId(home.stream_id), batches.collect());
            }
            if home.converted {
                homes.converted_streams.insert_mut(StreamId(home.stream_id));
            }
            if let Some(cuts) = &home.transaction_cuts {
                homes.transaction_cuts.insert_mut(StreamId(home.stream_id), cuts.clone());
            }
        }
        for row in &state.conversions {
            homes.store_conversion(row.clone());
        }
        for row in &state.kafka_defaults {
            homes.kafka_defaults.insert_mut(TenantId(row.tenant_id), row.defaults.unwrap_or_default());
        }
        Ok(homes)
    }
}

/// Converts the kind of a home stream's segment to its protobuf form, as used in the API and in snapshots.
pub const fn segment_kind_to_wire(kind: SegmentKind) -> WireKind {
    match kind {
        SegmentKind::Planned => WireKind::Planned,
        SegmentKind::Forced => WireKind::Forced,
        SegmentKind::Late => WireKind::Late,
    }
}

fn home_to_wire(stream: StreamId, home: &StreamHome, homes: &StreamHomes) -> v1::CatalogHome {
    let segments = home.segments.iter().map(|segment| v1::CatalogSegment {
        origin: Some(segment.origin.into()),
        term: segment.term.into(),
        kind: segment_kind_to_wire(segment.kind).into(),
        ends: segment.ends.iter().map(|end| end.0).collect(),
        ended_at_ms: segment.ended_at.0,
    });
    let earlier_to_wire =
        |earlier: &Arc<StreamHome>| Box::new(home_to_wire(stream, earlier, &StreamHomes::default()));
    v1::CatalogHome {
        stream_id: stream.0,
        origin: Some(home.origin.into()),
        term: home.term.into(),
        revision: home.revision,
        automatic_failover: home.automatic_failover,
        moving_to: home.pending_move.map(|pending_move| pending_move.to.0.into()),
        move_is_forced: home.pending_move.is_some_and(|pending_move| pending_move.is_forced),
        segments: segments.collect(),
        transaction_cuts: homes.transaction_cuts.get(&stream).cloned(),
        quarantined_terms: homes.quarantined_terms.get(&stream).cloned().unwrap_or_default(),
        frozen_order: homes.frozen_orders.get(&stream).map(earlier_to_wire),
        former_home: homes.former_homes.get(&stream).map(earlier_to_wire),
        regional_history: homes.regional_histories.get(&stream).map(earlier_to_wire),
        abandoned_batches: homes
            .abandoned_batches(stream)
            .map(|(Partition(partition), fingerprint)| v1::CatalogAbandonedBatch { partition, fingerprint })
            .collect(),
        converted: homes.converted_streams.contains(&stream),
        voters: home.voters.iter().map(|voter| (*voter).into()).collect(),
    }
}

pub(super) fn voters_from_wire(voters: &[v1::Origin]) -> Result<BTreeSet<Origin>, CatalogError> {
    voters.iter().map(Some).map(origin_from_wire).collect()
}

fn home_from_wire(home: &v1::CatalogHome) -> Result<StreamHome, CatalogError> {
    let segment = |segment: &v1::CatalogSegment| {
        Ok(Segment {
            origin: origin_from_wire(segment.origin.as_ref())?,
            term: field_to_u16("term", segment.term)?,
            kind: match segment.kind() {
                WireKind::Planned => SegmentKind::Planned,
                WireKind::Forced => SegmentKind::Forced,
                WireKind::Late => SegmentKind::Late,
                WireKind::Unspecified => {
                    return Err(malformed_error("a home stream's segment has an unknown kind"));
                }
            },
            ends: segment.ends.iter().copied().map(Offset).collect(),
            ended_at: Timestamp(segment.ended_at_ms),
        })
    };
    let moving_to = home.moving_to.map(|region| field_to_u16("region", region)).transpose()?;
    Ok(StreamHome {
        origin: origin_from_wire(home.origin.as_ref())?,
        term: field_to_u16("term", home.term)?,
        revision: home.revision,
        automatic_failover: home.automatic_failover,
        pending_move: moving_to.map(|to| Move { to: RegionId(to), is_forced: home.move_is_forced }),
        segments: home.segments.iter().map(segment).collect::<Result<_, CatalogError>>()?,
        voters: voters_from_wire(&home.voters)?,
    })
}
