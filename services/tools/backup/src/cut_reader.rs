//! Reads the batches of a backed-up stream that belong to the backup's cut, one pack at a time.

use std::collections::BTreeMap;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use meridian_batch::Event;
use meridian_types::Offset;

use crate::BackupError;
use crate::archive::Archive;
use crate::manifest::StreamEntry;
use crate::merge::decode_records;
use crate::pack::{LaneKey, Pack, PackedBatch};
use crate::schema_id_shift::SchemaIdShift;

pub(crate) type LaneOffsets = BTreeMap<LaneKey, Offset>;

pub(crate) struct CutReader<'a> {
    pub archive: &'a Archive,
    entry: &'a StreamEntry,
    packs: BoxStream<'a, Result<Result<Pack, String>, BackupError>>,
    packed_event_count: u64,
    pub id_shift: Option<&'a SchemaIdShift>,
    /// Why the reader ended early.
    pub damage: Option<String>,
}

impl<'a> CutReader<'a> {
    pub fn new(archive: &'a Archive, entry: &'a StreamEntry) -> Self {
        Self {
            archive,
            entry,
            packs: archive.read_packs(entry).boxed(),
            packed_event_count: 0,
            id_shift: None,
            damage: None,
        }
    }

    /// Returns the batches of the next pack, which share its memory. `None` at the end and at a damaged pack.
    pub async fn next_pack(&mut self) -> Result<Option<Vec<PackedBatch>>, BackupError> {
        let batches: Result<Vec<PackedBatch>, String> = match self.packs.next().await {
            Some(pack) => pack?.and_then(|pack| pack.batches().collect()),
            None if self.packed_event_count >= self.entry.total_events() => return Ok(None),
            None => {
                Err("the backup is damaged: the stream's backup files contain fewer events than expected"
                    .to_owned())
            }
        };
        match batches {
            Ok(mut batches) => {
                self.packed_event_count +=
                    batches.iter().map(|batch| u64::from(batch.event_count)).sum::<u64>();
                batches.retain(|batch| self.entry.is_in_cut(batch.lane, &batch.bytes));
                if let Some(shift) = self.id_shift {
                    for batch in &mut batches {
                        batch.bytes = shift.apply_to_batch(std::mem::take(&mut batch.bytes))?;
                    }
                }
                Ok(Some(batches))
            }
            Err(reason) => {
                self.damage = Some(reason);
                Ok(None)
            }
        }
    }
}

/// Whether an event of the cut matches. Damage is ignored, because the restore reports it.
pub(crate) async fn any_event(
    archive: &Archive,
    entry: &StreamEntry,
    matches: impl Fn(&Event) -> bool,
) -> Result<bool, BackupError> {
    let mut reader = CutReader::new(archive, entry);
    while let Some(batches) = reader.next_pack().await? {
        if batches.into_iter().flat_map(decode_records).flatten().any(|record| matches(&record.event)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Identifies a set of batches of one lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LaneSummary {
    pub first_offset: Offset,
    pub event_count: u64,
    base_offset_sum: u128,
}

/// The batches that a restore would store.
#[derive(Debug, Default)]
pub(crate) struct CutSummary {
    pub event_count: u64,
    pub newest_batch_ms: u64,
    /// The batches below the requested ends.
    pub lanes: BTreeMap<LaneKey, LaneSummary>,
    pub damage: Option<String>,
}

/// Reads and checks all packs of a stream. Without `ends`, the summary describes the whole lanes.
pub(crate) async fn summarise_cut(
    archive: &Archive,
    entry: &StreamEntry,
    ends: Option<&LaneOffsets>,
) -> Result<CutSummary, BackupError> {
    let (mut reader, mut summary) = (CutReader::new(archive, entry), CutSummary::default());
    while let Some(batches) = reader.next_pack().await? {
        for PackedBatch { lane, base_offset, event_count, hlc, .. } in batches {
            summary.newest_batch_ms = summary.newest_batch_ms.max(hlc.time().0);
            summary.event_count += u64::from(event_count);
            if ends.is_none_or(|ends| ends.get(&lane).is_some_and(|end| base_offset < *end)) {
                let lane = summary.lanes.entry(lane).or_insert(LaneSummary {
                    first_offset: base_offset,
                    event_count: 0,
                    base_offset_sum: 0,
                });
                lane.event_count += u64::from(event_count);
                lane.base_offset_sum += u128::from(base_offset.0);
            }
        }
    }
    summary.damage = reader.damage;
    Ok(summary)
}
