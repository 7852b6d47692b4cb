//! Stores the lanes of a backed-up stream with their original offsets, HLCs and producers.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use meridian_sdk::{Admin, v1};
use meridian_types::{Cursor, Lane, Offset, StreamId};

use crate::cut_reader::{CutReader, LaneOffsets};
use crate::lane_placer::{LanePlacer, PlaceCall};
use crate::manifest::StreamEntry;
use crate::origin_map::OriginMap;
use crate::pack::{LaneKey, PackedBatch};
use crate::restored_order::restore_cuts;
use crate::{BackupError, BackupProgress, ProgressCallback};

const MAX_CONCURRENT_LANES: usize = 16;

/// The plan for a stream that keeps its offsets.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ExactRestore {
    pub source: v1::StreamSource,
    pub origins: OriginMap,
    pub order: Bytes,
    /// The ends that an earlier run has reached.
    pub stored_ends: LaneOffsets,
}

/// The bounds of the restored lanes.
pub(crate) struct PlacedLanes {
    /// Contains only the lanes whose earlier events were deleted.
    pub starts: Cursor,
    pub ends: Cursor,
}

impl ExactRestore {
    /// Returns the lane of the restored stream that takes a backed-up lane. Only lanes without events can lack one.
    pub fn target_lane(&self, stream: StreamId, lane: LaneKey) -> Option<Lane> {
        Some(Lane { stream, partition: lane.partition, origin: *self.origins.get(&lane.origin())? })
    }

    /// Whether a stream with this id would take old cursors for its own, although their origins mean other regions.
    pub fn would_misread_cursors(&self, stream: StreamId) -> bool {
        std::iter::once(&self.source)
            .chain(&self.source.earlier)
            .skip_while(|step| step.origins.iter().all(|pair| pair.source == pair.target))
            .any(|step| step.stream_id == stream.0)
    }

    /// Returns the cursor at the end of the completely restored stream.
    pub fn end_cursor(&self, stream: StreamId, entry: &StreamEntry) -> Cursor {
        let mut cursor = Cursor::start(stream);
        for key in entry.restored_lanes().iter().map(|lane| lane.lane) {
            if let Some(lane) = self.target_lane(stream, key) {
                cursor.set(lane.origin, lane.partition, entry.cut_end(key));
            }
        }
        cursor
    }

    /// Returns the regions in which the restore stores batches.
    pub fn written_regions(&self, entry: &StreamEntry, topology: &v1::GetTopologyResponse) -> Vec<String> {
        let ends = self.end_cursor(entry.id, entry);
        let is_written = |id: u32| {
            ends.lanes().any(|(lane, end)| end > Offset::ZERO && u32::from(lane.origin.region.0) == id)
        };
        topology
            .regions
            .iter()
            .filter(|region| is_written(region.id))
            .map(|region| region.name.clone())
            .collect()
    }

    /// Begins the restore, and stores the batches of `pack` and the rest of `reader`, up to any damage.
    pub async fn place_lanes(
        &self,
        (admin, phase_admin, name): (&Admin, &Admin, &str),
        entry: &StreamEntry,
        reader: &mut CutReader<'_>,
        mut pack: Option<Vec<PackedBatch>>,
        progress: &mut BackupProgress,
        on_progress: ProgressCallback<'_>,
    ) -> Result<PlacedLanes, BackupError> {
        let row = Box::pin(admin.get_stream(name)).await?;
        let id = StreamId(row.id);
        Box::pin(phase_admin.begin_stream_restore(name, self.source.clone())).await?;
        Box::pin(restore_cuts((admin, name), &row, reader.archive, entry, &self.origins)).await?;
        let mut placers = BTreeMap::new();
        for saved in entry.restored_lanes() {
            let Some(lane) = self.target_lane(id, saved.lane) else { continue };
            let stored_end = self.stored_ends.get(&saved.lane).copied().unwrap_or(Offset::ZERO);
            let mut placer = LanePlacer::new(saved.first_offset, stored_end);
            let gaps = entry.gaps.iter().filter(|gap| gap.lane == saved.lane);
            placer.gaps.extend(gaps.map(|gap| gap.first_offset..gap.next_offset));
            placers.insert(saved.lane, (lane, placer));
        }
        while let Some(batches) = pack {
            for batch in batches {
                let Some((_, placer)) = placers.get_mut(&batch.lane) else {
                    return Err(BackupError::Damaged(format!(
                        "the backup is damaged: a file of stream {} has a lane that the manifest does not list",
                        entry.qualified_name()
                    )));
                };
                placer.push(batch);
            }
            send_pending_calls(admin, name, &mut placers, progress).await?;
            on_progress(*progress);
            pack = reader.next_pack().await?;
        }
        if reader.damage.is_none() {
            for (key, (_, placer)) in &mut placers {
                placer.finish(entry.cut_end(*key));
            }
            send_pending_calls(admin, name, &mut placers, progress).await?;
        }
        let mut placed = PlacedLanes { starts: Cursor::start(id), ends: Cursor::start(id) };
        for (lane, placer) in placers.values() {
            placed.ends.set(lane.origin, lane.partition, placer.end);
            if let Some(start) = placer.start.filter(|start| *start > Offset::ZERO) {
                placed.starts.set(lane.origin, lane.partition, start);
            }
        }
        Ok(placed)
    }
}

async fn send_pending_calls(
    admin: &Admin,
    name: &str,
    placers: &mut BTreeMap<LaneKey, (Lane, LanePlacer)>,
    progress: &mut BackupProgress,
) -> Result<(), BackupError> {
    let mut lanes = Vec::new();
    for (lane, placer) in placers.values_mut() {
        let calls = std::mem::take(&mut placer.pending_calls);
        for call in &calls {
            progress.processed_events += call.event_count;
            progress.processed_bytes += call.bytes as u64;
        }
        lanes.push(send_lane_calls(admin, name, *lane, calls));
    }
    stream::iter(lanes).buffer_unordered(MAX_CONCURRENT_LANES).try_collect().await
}

async fn send_lane_calls(
    admin: &Admin,
    name: &str,
    lane: Lane,
    calls: Vec<PlaceCall>,
) -> Result<(), BackupError> {
    for PlaceCall { previous_end, batches, end, .. } in calls {
        let stored_end = Box::pin(admin.place_batches(name, lane, previous_end, batches)).await?;
        if stored_end < end {
            return Err(BackupError::Stalled(format!(
                "lane {lane} of stream {name} ends at offset {stored_end} instead of {end}; run the command again to resume"
            )));
        }
    }
    Ok(())
}
