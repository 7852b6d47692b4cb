//! Removes old backups, and the packs that only they need.
//!
//! Pruning is safe during a `create`; see the crate documentation. Manifests are removed before packs, so an
//! interrupted run leaves no incomplete backup, and the next run removes the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::time::Duration;

use futures::TryStreamExt as _;
use meridian_types::StreamId;

use crate::archive::Archive;
use crate::extents::Extents;
use crate::manifest::{Manifest, PackEntry, StreamEntry};
use crate::{BackupError, EventsOf, Place};

/// Selects the backups to keep: those that match any rule, and always the latest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Keep {
    /// Keep this many of the latest complete backups.
    pub last: Option<NonZeroUsize>,
    /// Keep backups at most this much older than the latest one. The current time is not used, so nothing expires while
    /// no new backups are made.
    pub within: Option<Duration>,
}

/// A summary of one backup in a location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupRow {
    pub number: u64,
    /// The backup's start time, in milliseconds since the Unix epoch.
    pub begun_at_ms: u64,
    /// The region from which the events were read.
    pub region: String,
    /// The number of streams in the backup.
    pub streams: usize,
    /// The number of events in the backup.
    pub events: u64,
    /// Whether all the backup's files exist with the right sizes. Their content is not checked.
    pub is_whole: bool,
    /// Whether the policy keeps the backup.
    pub is_kept: bool,
}

/// The backups and packs that [`prune`] would remove.
pub struct Pruning {
    /// All existing backups, oldest first.
    pub backups: Vec<BackupRow>,
    /// The bytes that would be freed, including packs left behind by interrupted runs.
    pub bytes: u64,
    /// The events that would be lost permanently, because no kept backup has them intact.
    pub lost: Vec<EventsOf>,
    archive: Archive,
    pub(crate) packs: Vec<(StreamId, PackEntry)>,
}

impl Pruning {
    /// Returns the numbers of the backups to remove.
    pub(crate) fn going(&self) -> Vec<u64> {
        self.backups.iter().filter(|backup| !backup.is_kept).map(|backup| backup.number).collect()
    }

    /// Returns whether there is nothing to remove.
    pub fn is_empty(&self) -> bool {
        self.packs.is_empty() && self.going().is_empty()
    }
}

/// Counts the events that no kept backup has.
#[derive(Default)]
struct Losses {
    /// The extents of each stream in kept backups. Extents contained in a newer backup's are not stored again.
    kept: BTreeMap<StreamId, Vec<Extents>>,
    lost: BTreeMap<StreamId, EventsOf>,
}

impl Losses {
    fn stays(&mut self, entry: &StreamEntry) {
        let (extents, kept) = (Extents::of(entry), self.kept.entry(entry.id).or_default());
        if kept.iter().all(|kept| extents.beyond(kept) > 0) {
            kept.push(extents);
        }
    }

    fn goes(&mut self, entry: &StreamEntry) {
        let extents = Extents::of(entry);
        let kept = self.kept.get(&entry.id).into_iter().flatten();
        let events = match kept.map(|kept| extents.beyond(kept)).min() {
            Some(0) => return,
            Some(offsets) => offsets.min(entry.events()),
            // Report the stream even if it has no events, because its settings are lost.
            None => entry.events(),
        };
        let lost = self.lost.entry(entry.id).or_insert_with(|| EventsOf { stream: entry.title(), events });
        lost.events = lost.events.max(events);
    }
}

/// Determines what can be removed, without changing anything.
///
/// # Errors
/// [`BackupError`]. It is an error if any manifest is unreadable, because its packs are then unknown. It is also an
/// error if the latest backup is incomplete, because pruning could remove the last complete one.
pub async fn prunable(place: &Place, keep: Keep) -> Result<Pruning, BackupError> {
    let archive = Archive::open(place).await?;
    let numbers = archive.numbers().await?;
    // List packs after manifests, so that every pack of a listed backup is seen.
    let there = archive.packs().await?;
    let mut backups = Vec::new();
    let mut whole = 0;
    let mut losses = Losses::default();
    let mut manifests = std::pin::pin!(archive.manifests(numbers.into_iter().rev()));
    // Match packs by hash and not by size, because one that is still being copied into the location is shorter.
    let mut needed: BTreeSet<(StreamId, u64, String)> = BTreeSet::new();
    let mut last: Option<(u64, u64)> = None;
    while let Some(Manifest { number, region, begun_at_ms, streams, .. }) = manifests.try_next().await? {
        let (_, last_begun_at_ms) = *last.get_or_insert((number, begun_at_ms));
        let is_kept = keep.keeps(whole, last_begun_at_ms.saturating_sub(begun_at_ms));
        let mut is_whole = true;
        for entry in &streams {
            let missing = archive.missing(entry, &there);
            match (is_kept, &missing) {
                (true, Some(missing)) if backups.is_empty() => {
                    return Err(BackupError::Damaged(format!(
                        "cannot prune: the latest backup ({number}) is damaged, because {missing}. Run \
                         `meridian backup create --full`, then prune again; nothing was deleted"
                    )));
                }
                (true, Some(_)) => {}
                (true, None) => losses.stays(entry),
                (false, _) => losses.goes(entry),
            }
            is_whole &= missing.is_none();
        }
        whole += usize::from(is_whole);
        let events = streams.iter().map(StreamEntry::events).sum();
        backups.push(BackupRow {
            number,
            begun_at_ms,
            region,
            streams: streams.len(),
            events,
            is_whole,
            is_kept,
        });
        if is_kept {
            let packs = streams.into_iter().flat_map(|StreamEntry { id, packs, .. }| {
                packs.into_iter().map(move |pack| (id, pack.backup, pack.blake3))
            });
            needed.extend(packs);
        }
    }
    backups.reverse();
    // Spare packs written for a later backup, which may still use them.
    let is_over = |pack: &PackEntry| last.is_some_and(|(last, _)| pack.backup <= last);
    let packs: Vec<_> = there
        .into_iter()
        .flat_map(|(stream, packs)| packs.into_iter().map(move |pack| (stream, pack)))
        .filter(|(stream, pack)| {
            is_over(pack) && !needed.contains(&(*stream, pack.backup, pack.blake3.clone()))
        })
        .collect();
    let bytes = packs.iter().map(|(_, pack)| pack.bytes).sum();
    let lost = losses.lost.into_values().collect();
    Ok(Pruning { backups, bytes, lost, archive, packs })
}

impl Keep {
    /// Returns whether to keep a backup, given the number of newer complete backups and its age relative to the latest.
    fn keeps(self, later: usize, older_by_ms: u64) -> bool {
        later == 0
            || self.last.is_some_and(|last| later < last.get())
            || self.within.is_some_and(|within| u128::from(older_by_ms) <= within.as_millis())
    }
}

/// Removes the backups and packs in `plan`.
///
/// # Errors
/// [`BackupError`]. The next plan includes whatever was not removed.
pub async fn prune(pruning: &Pruning) -> Result<(), BackupError> {
    pruning.archive.remove(&pruning.going(), &pruning.packs).await
}
