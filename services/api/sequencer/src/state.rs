//! Defines the in-memory state that a node keeps for an ordered stream while the stream is in use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_order::log::cut_count_in_finished_terms;
use meridian_order::{Cut, LastOrderRecord, LastOrderRecords};
use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::reads::ReadRouter;
use meridian_types::home::StreamHome;
use meridian_types::{Lane, Offset, Origin, Partition, StreamId};
use meridian_wire::{ApiError, Reason};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::cut_log::{CutLog, CutLogEntry};

/// The part of a stream's order that readers may receive. It only grows, unless an order lane's shard is restored.
#[derive(Clone, Debug)]
pub struct DecidedOrder {
    /// The last decided cut: for each lane, the offset up to which events are ordered.
    pub end_cut: Arc<Cut>,
    /// The last decided cut, or `None` if nothing is ordered yet.
    pub(crate) last_cut_entry: Option<CutLogEntry>,
    pub(crate) home: Arc<StreamHome>,
}

impl DecidedOrder {
    /// Returns the final order of a converted stream. The catalog has its last cut, so later events need no order record.
    fn frozen(home_of_cuts: Arc<StreamHome>, home: &StreamHome) -> Self {
        let ends = home.frozen_segments().flat_map(|segment| {
            segment.ends.iter().zip(0..).map(move |(end, no)| (segment.origin, Partition(no), *end))
        });
        let end_cut = Arc::new(ends.collect::<Cut>());
        let last_cut_entry = cut_count_in_finished_terms(&home_of_cuts)
            .checked_sub(1)
            .zip(home.segments.first())
            .map(|(index, segment)| CutLogEntry {
                index,
                hole_start: index,
                cut: end_cut.clone(),
                stored_at: segment.ended_at,
            });
        Self { end_cut, last_cut_entry, home: home_of_cuts }
    }
}

pub(crate) fn stable_ends_of(extents: &[StoredLaneExtent]) -> Cut {
    extents
        .iter()
        .map(|extent| (extent.lane.origin, extent.lane.partition, extent.last_stable_offset))
        .collect()
}

pub(crate) struct OrderedStreamState {
    pub read_router: ReadRouter,
    pub stream: StreamId,
    pub cut_log: CutLog,
    pub last_order_records: Mutex<LastOrderRecords>,
    /// Whether `last_order_records` has been filled.
    pub has_read_order_lanes: AtomicBool,
    /// `None` until the order lanes have been read.
    pub decided_order: watch::Sender<Option<DecidedOrder>>,
    /// The last result of [`OrderedStreamState::frozen_order`].
    cached_frozen_order: Mutex<Option<DecidedOrder>>,
    /// Notified when an order lane has grown, or the home has changed.
    pub follower_wakeup: Notify,
    /// Notified when this region may have to write an order record (a cut or a vote).
    pub writer_wakeup: Arc<Notify>,
    pub last_used_at: Mutex<Instant>,
    /// The lanes in which this region lacks events that are already ordered. Each entry has the lane's local end
    /// offset, and the time since which that offset has not changed.
    pub lanes_missing_ordered_events: Mutex<BTreeMap<Lane, (Offset, Instant)>>,
    /// The mean stored size of the events in the most recent read.
    pub mean_bytes_per_event: AtomicU64,
}

impl OrderedStreamState {
    pub fn new(read_router: ReadRouter, stream: StreamId) -> Self {
        Self {
            cut_log: CutLog::new(read_router.clone(), stream),
            read_router,
            stream,
            last_order_records: Mutex::default(),
            has_read_order_lanes: AtomicBool::new(false),
            decided_order: watch::Sender::new(None),
            cached_frozen_order: Mutex::default(),
            follower_wakeup: Notify::new(),
            writer_wakeup: Arc::default(),
            last_used_at: Mutex::new(Instant::now()),
            lanes_missing_ordered_events: Mutex::default(),
            mean_bytes_per_event: AtomicU64::new(1024),
        }
    }

    /// Returns the order that replaces `decided_order` for readers, if `catalog` has the stream as a home stream.
    pub fn frozen_order(&self, catalog: &Catalog) -> Option<DecidedOrder> {
        let (home, home_of_cuts) =
            (catalog.homes().get(self.stream)?, catalog.homes().home_of_cuts(self.stream)?);
        let mut cached = self.cached_frozen_order.lock();
        if !cached.as_ref().is_some_and(|frozen| Arc::ptr_eq(&frozen.home, home_of_cuts)) {
            *cached = Some(DecidedOrder::frozen(home_of_cuts.clone(), home));
        }
        cached.clone()
    }

    pub fn mark_used(&self) {
        *self.last_used_at.lock() = Instant::now();
    }

    /// Returns the stream and its home as this node's catalog has them now.
    pub fn stream_row_and_home(&self) -> Result<(Arc<StreamRow>, Arc<StreamHome>), ApiError> {
        let catalog = self.read_router.catalog().state();
        let rows =
            catalog.stream(self.stream).cloned().zip(catalog.homes().home_of_cuts(self.stream).cloned());
        rows.ok_or_else(|| {
            ApiError::new(Reason::StreamNotFound, format!("stream {} was deleted", self.stream))
        })
    }

    /// Returns the last stable offset of each lane that this node can reach in its region.
    pub async fn stable_end_offsets(&self) -> Result<Cut, ApiError> {
        Ok(stable_ends_of(&self.reachable_extents().await?))
    }

    pub async fn reachable_extents(&self) -> Result<Vec<StoredLaneExtent>, ApiError> {
        let shards = self.read_router.shards_of_stream(&self.stream_row_and_home()?.0);
        let extents =
            self.read_router.reachable_lane_extents(self.stream, shards, None, Duration::ZERO).await?;
        Ok(extents.responses.concat())
    }

    /// Stores an origin's last order record, unless a later one is already known. An older record can arrive from a
    /// replica that lags.
    pub fn set_last_order_record(&self, origin: Origin, last: LastOrderRecord) {
        let mut records = self.last_order_records.lock();
        if records.get(&origin).is_none_or(|known| known.lane_end < last.lane_end) {
            records.insert(origin, last);
        }
    }
}
