//! Records the order of a home stream or an ordered stream: its segments in the manifest, and its cuts in packs.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use meridian_sdk::{Admin, v1};
use meridian_types::{Cursor, Offset};
use meridian_wire::Message as _;

use crate::BackupError;
use crate::archive::Archive;
use crate::manifest::{Base64Protobuf, LaneEntry, PackEntry, StreamEntry};
use crate::pack::PackBuilder;

/// Adds the order to `entry`, whose events have been copied. Returns a message if the order is left out.
pub(crate) async fn save_order(
    backup: (&Archive, u64),
    admin: &Admin,
    entry: &mut StreamEntry,
    previous: Option<&StreamEntry>,
    home: &v1::HomeStatus,
) -> Result<Option<String>, BackupError> {
    if let Some(previous) = previous {
        // Filling a gap replaces the later packs.
        let kept = previous
            .order_packs
            .iter()
            .copied()
            .take_while(|&index| entry.packs.get(index) == previous.packs.get(index));
        entry.order_packs = kept.collect();
    }
    let min_term = if home.voters.is_empty() { home.term } else { 0 };
    let reason = match copy_order(backup, admin, entry, min_term).await {
        Ok(Some(order)) => {
            entry.order = Some(Base64Protobuf(order));
            return Ok(None);
        }
        Ok(None) => {
            "the order of its older events has expired; run `meridian backup create --full`".to_owned()
        }
        Err(BackupError::Client(error)) => error.to_string(),
        Err(error) => return Err(error),
    };
    entry.lacks_order = true;
    Ok(Some(format!("the stream offsets of {}: {reason}", entry.qualified_name())))
}

/// Returns `None` if the cluster has deleted cuts that the backup needs.
async fn copy_order(
    (archive, backup_number): (&Archive, u64),
    admin: &Admin,
    entry: &mut StreamEntry,
    min_term: u32,
) -> Result<Option<v1::SavedOrder>, BackupError> {
    let mut request =
        v1::GetStreamOrderRequest { ends: cut_ends(entry).to_bytes().into(), min_term, ..Default::default() };
    let order = Box::pin(admin.stream_order(&entry.name, request.clone())).await?.order.unwrap_or_default();
    if order.segments.first().is_none_or(|segment| segment.term > 0) {
        return Ok(Some(order));
    }
    request.cuts_after = match entry.order_packs.last() {
        Some(&index) => read_cuts(archive, entry, index).await?.end,
        None => Cursor::start(entry.id).to_bytes().into(),
    };
    loop {
        let response = Box::pin(admin.stream_order(&entry.name, request.clone())).await?;
        let Some(page) = response.cuts else { return Ok(Some(order)) };
        if response.follows_deleted_cuts
            && let Some(first) = page.cuts.first()
            && may_have_events_between(
                entry,
                &parse_cut(entry, &request.cuts_after)?,
                &parse_cut(entry, first)?,
            )
        {
            return Ok(None);
        }
        let previous_hash = entry.packs.last().map(|pack| pack.blake3.clone());
        let finished =
            PackBuilder::with_cuts(STANDARD.encode(page.encode_to_vec())).finish(entry.id, previous_hash);
        let size_bytes = finished.header_and_batches[0].len() as u64;
        let pack = PackEntry { backup_number, blake3: finished.blake3_hash.to_hex().to_string(), size_bytes };
        archive.write_pack(entry.id, &pack, finished.header_and_batches).await?;
        entry.order_packs.push(entry.packs.len());
        entry.packs.push(pack);
        request.cuts_after = page.end;
    }
}

fn may_have_events_between(entry: &StreamEntry, from: &Cursor, to: &Cursor) -> bool {
    entry.lanes.iter().any(|&LaneEntry { lane, end_position, first_offset }| {
        let mut first = from.next(lane.origin(), lane.partition).max(first_offset.unwrap_or(Offset::ZERO));
        for gap in &entry.gaps {
            if gap.lane == lane && gap.first_offset <= first {
                first = first.max(gap.next_offset);
            }
        }
        end_position.event_count > 0
            && first < to.next(lane.origin(), lane.partition).min(end_position.next_offset)
    })
}

/// Returns the offsets at which the restored lanes end, with the backup's origins. Empty lanes are left out.
pub(crate) fn cut_ends(entry: &StreamEntry) -> Cursor {
    let mut ends = Cursor::start(entry.id);
    for LaneEntry { lane, .. } in entry.restored_lanes() {
        let end = entry.cut_end(lane);
        if end > Offset::ZERO {
            ends.set(lane.origin(), lane.partition, end);
        }
    }
    ends
}

/// Reads and verifies the pack with this index, which must be one of [`StreamEntry::order_packs`].
pub(crate) async fn read_cuts(
    archive: &Archive,
    entry: &StreamEntry,
    index: usize,
) -> Result<v1::SavedCuts, BackupError> {
    let pack = entry.packs.get(index).ok_or_else(|| damaged_order_error(entry))?;
    if archive.find_pack_damage(entry.id, pack).await?.is_some() {
        return Err(damaged_order_error(entry));
    }
    let bytes = archive.read_index(entry.id, pack).await?.and_then(|index| STANDARD.decode(index.cuts).ok());
    bytes
        .and_then(|bytes| v1::SavedCuts::decode(bytes.as_slice()).ok())
        .ok_or_else(|| damaged_order_error(entry))
}

pub(crate) fn parse_cut(entry: &StreamEntry, bytes: &[u8]) -> Result<Cursor, BackupError> {
    Cursor::from_bytes(bytes).map_err(|_| damaged_order_error(entry))
}

fn damaged_order_error(entry: &StreamEntry) -> BackupError {
    BackupError::Damaged(format!(
        "the backup is damaged: the order of stream {} cannot be read. Restore an earlier backup, or run `meridian \
         backup create --full`",
        entry.qualified_name()
    ))
}
