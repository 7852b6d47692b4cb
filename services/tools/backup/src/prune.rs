//! Removes old backups, and the packs (files of backed-up events) that no remaining backup needs.
//!
//! Pruning is safe while a backup is being created, as the crate documentation explains. Manifests are removed before
//! packs, so an interrupted run leaves no incomplete backup, and the next run removes the remaining packs.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::time::Duration;

use futures::TryStreamExt as _;
use meridian_types::StreamId;

use crate::archive::Archive;
use crate::extents::LaneRanges;
use crate::manifest::{Manifest, PackEntry, StreamEntry};
use crate::{BackupError, BackupLocation, StreamEventCount};

/// Selects the backups to keep: those that match any rule, and always the latest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupRetentionPolicy {
    /// Keep this many of the latest complete backups.
    pub min_backups_to_keep: Option<NonZeroUsize>,
    /// Keep backups at most this much older than the latest one. The current time is not used, so nothing expires while
    /// no new backups are made.
    pub max_age: Option<Duration>,
}

/// A summary of one backup in a location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupInfo {
    pub number: u64,
    /// The backup's start time, in milliseconds since the Unix epoch.
    pub begun_at_ms: u64,
    /// The region from which the events were read.
    pub region: String,
    /// The number of streams in the backup.
    pub stream_count: usize,
    /// The number of events in the backup.
    pub event_count: u64,
    /// Whether all the backup's files exist with the right sizes. Their content is not checked.
    pub is_complete: bool,
    /// Whether the policy keeps the backup.
    pub is_kept_by_policy: bool,
}

/// The backups and packs that [`execute_prune`] would remove.
pub struct PrunePlan {
    /// All existing backups, oldest first.
    pub all_backups: Vec<BackupInfo>,
    /// The bytes that would be freed, including packs left behind by interrupted runs.
    pub freed_bytes: u64,
    /// The events that would be lost permanently, because no kept backup has them intact.
    pub lost_events: Vec<StreamEventCount>,
    archive: Archive,
    pub(crate) packs_to_remove: Vec<(StreamId, PackEntry)>,
}

impl PrunePlan {
    /// Returns the numbers of the backups to remove.
    pub(crate) fn removed_backups(&self) -> Vec<u64> {
        self.all_backups
            .iter()
            .filter(|backup| !backup.is_kept_by_policy)
            .map(|backup| backup.number)
            .collect()
    }

    /// Returns whether there is nothing to remove.
    pub fn is_empty(&self) -> bool {
        self.packs_to_remove.is_empty() && self.removed_backups().is_empty()
    }
}

/// Counts the events that pruning would lose, because they are in none of the remaining backups.
#[derive(Default)]
struct LostEventCounter {
    /// The offset ranges of each stream in the kept backups. Ranges that a newer backup already covers are left out.
    retained_ranges: BTreeMap<StreamId, Vec<LaneRanges>>,
    lost_events: BTreeMap<StreamId, StreamEventCount>,
}

impl LostEventCounter {
    fn record_retained_ranges(&mut self, entry: &StreamEntry) {
        let (extents, retained) =
            (LaneRanges::from_entry(entry), self.retained_ranges.entry(entry.id).or_default());
        if retained.iter().all(|retained| extents.count_offsets_not_in(retained) > 0) {
            retained.push(extents);
        }
    }

    fn add_removed_entry(&mut self, entry: &StreamEntry) {
        let removed_ranges = LaneRanges::from_entry(entry);
        let retained_lane_ranges = self.retained_ranges.get(&entry.id).into_iter().flatten();
        let event_count = match retained_lane_ranges
            .map(|retained_lane_ranges| removed_ranges.count_offsets_not_in(retained_lane_ranges))
            .min()
        {
            Some(0) => return,
            Some(offsets) => offsets.min(entry.total_events()),
            // Report the stream even if it has no events, because its settings are lost.
            None => entry.total_events(),
        };
        let stream_loss = self
            .lost_events
            .entry(entry.id)
            .or_insert_with(|| StreamEventCount { stream: entry.qualified_name(), event_count });
        stream_loss.event_count = stream_loss.event_count.max(event_count);
    }
}

/// Determines what pruning can remove, without changing anything.
///
/// # Errors
/// [`BackupError`] if any manifest is unreadable, because the packs that the manifest uses are then unknown. Also fails
/// if the latest backup is incomplete, because pruning could then remove the last complete backup.
pub async fn plan_prune(
    location: &BackupLocation,
    policy: BackupRetentionPolicy,
) -> Result<PrunePlan, BackupError> {
    let archive = Archive::open(location).await?;
    let backup_numbers = archive.backup_numbers().await?;
    // List packs after manifests, so that every pack of a listed backup is seen.
    let stored_packs = archive.list_packs().await?;
    let mut all_backups = Vec::new();
    let mut complete_backup_count = 0;
    let mut loss_tracker = LostEventCounter::default();
    let mut manifests = std::pin::pin!(archive.manifests(backup_numbers.into_iter().rev()));
    // Identify the needed packs by hash rather than by size. A needed pack that is still being copied into the backup
    // location is shorter than its recorded size, and must not be removed.
    let mut needed_packs: BTreeSet<(StreamId, u64, String)> = BTreeSet::new();
    let mut latest_backup: Option<(u64, u64)> = None;
    while let Some(Manifest {
        backup_number: number,
        region,
        begun_at_ms,
        streams,
        audit,
        restored_audit,
        ..
    }) = manifests.try_next().await?
    {
        let (_, last_begun_at_ms) = *latest_backup.get_or_insert((number, begun_at_ms));
        let is_kept_by_policy =
            policy.should_keep(complete_backup_count, last_begun_at_ms.saturating_sub(begun_at_ms));
        let mut is_complete = true;
        for entry in streams.iter().chain(&audit).chain(&restored_audit) {
            let missing_pack = archive.find_missing_pack(entry, &stored_packs);
            match (is_kept_by_policy, &missing_pack) {
                (true, Some(missing_pack)) if all_backups.is_empty() => {
                    return Err(BackupError::Damaged(format!(
                        "cannot prune: the latest backup ({number}) is damaged, because {missing_pack}. Run \
                         `meridian backup create --full`, then prune again; nothing was deleted"
                    )));
                }
                (true, Some(_)) => {}
                (true, None) => loss_tracker.record_retained_ranges(entry),
                (false, _) => loss_tracker.add_removed_entry(entry),
            }
            is_complete &= missing_pack.is_none();
        }
        complete_backup_count += usize::from(is_complete);
        let event_count = streams.iter().map(StreamEntry::events_in_cut).sum();
        all_backups.push(BackupInfo {
            number,
            begun_at_ms,
            region,
            stream_count: streams.len(),
            event_count,
            is_complete,
            is_kept_by_policy,
        });
        if is_kept_by_policy {
            let kept_packs = streams.into_iter().chain(audit).chain(restored_audit).flat_map(
                |StreamEntry { id, packs, .. }| {
                    packs.into_iter().map(move |pack| (id, pack.backup_number, pack.blake3))
                },
            );
            needed_packs.extend(kept_packs);
        }
    }
    all_backups.reverse();
    // Keep the packs of any backup that is newer than the latest complete backup, because the newer backup may still
    // be running.
    let is_from_finished_backup = |pack: &PackEntry| {
        latest_backup.is_some_and(|(latest_backup, _)| pack.backup_number <= latest_backup)
    };
    let packs_to_remove: Vec<_> = stored_packs
        .into_iter()
        .flat_map(|(stream, packs)| packs.into_iter().map(move |pack| (stream, pack)))
        .filter(|(stream, pack)| {
            is_from_finished_backup(pack)
                && !needed_packs.contains(&(*stream, pack.backup_number, pack.blake3.clone()))
        })
        .collect();
    let freed_bytes = packs_to_remove.iter().map(|(_, pack)| pack.size_bytes).sum();
    let lost_events = loss_tracker.lost_events.into_values().collect();
    Ok(PrunePlan { all_backups, freed_bytes, lost_events, archive, packs_to_remove })
}

impl BackupRetentionPolicy {
    /// Returns whether to keep a backup. `older_by_ms` is how long before the latest backup this backup began.
    fn should_keep(self, newer_complete_backups: usize, older_by_ms: u64) -> bool {
        newer_complete_backups == 0
            || self.min_backups_to_keep.is_some_and(|last| newer_complete_backups < last.get())
            || self.max_age.is_some_and(|within| u128::from(older_by_ms) <= within.as_millis())
    }
}

/// Removes the backups and packs in `plan`.
///
/// # Errors
/// [`BackupError`]. The next plan includes whatever was not removed.
pub async fn execute_prune(plan: &PrunePlan) -> Result<(), BackupError> {
    plan.archive.remove(&plan.removed_backups(), &plan.packs_to_remove).await
}
