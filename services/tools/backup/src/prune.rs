//! `prune`: removes old backups, and the packs that only they need.
//!
//! Safe beside a `create`: see the crate's first page. Manifests go before packs, so an interrupted run leaves no backup that lacks some, and
//! the next run removes the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::time::Duration;

use futures::TryStreamExt as _;
use meridian_types::StreamId;

use crate::archive::Archive;
use crate::extents::Extents;
use crate::manifest::{Manifest, PackEntry, StreamEntry};
use crate::{BackupError, EventsOf, Place};

/// Which backups stay: those that any of these names, and the last one always.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Keep {
    /// So many, the last ones that are whole.
    pub last: Option<NonZeroUsize>,
    /// Those that are older than the last one by no more than this. Not by the clock of now: where no new ones are made, none go.
    pub within: Option<Duration>,
}

/// A backup in its place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupRow {
    /// Its number.
    pub number: u64,
    /// When it was begun, in milliseconds since 1970.
    pub begun_at_ms: u64,
    /// From whose copies it was read.
    pub region: String,
    /// Streams in it.
    pub streams: usize,
    /// Events in it.
    pub events: u64,
    /// Whether the files that it needs are there, with their sizes. What is in them is not looked at.
    pub is_whole: bool,
    /// Whether it stays.
    pub is_kept: bool,
}

/// What [`prune`] would remove.
pub struct Pruning {
    /// All backups that are there, the first one first.
    pub backups: Vec<BackupRow>,
    /// Bytes that go with those that are not kept, or were left behind by interrupted ones before them.
    pub bytes: u64,
    /// Events that go for good: none of the backups that stay has them whole.
    pub lost: Vec<EventsOf>,
    archive: Archive,
    pub(crate) packs: Vec<(StreamId, PackEntry)>,
}

impl Pruning {
    /// The numbers of the backups that go.
    pub(crate) fn going(&self) -> Vec<u64> {
        self.backups.iter().filter(|backup| !backup.is_kept).map(|backup| backup.number).collect()
    }

    /// Whether all is to stay as it is.
    pub fn is_empty(&self) -> bool {
        self.packs.is_empty() && self.going().is_empty()
    }
}

/// What no backup has that stays.
#[derive(Default)]
struct Losses {
    /// Of each stream. What is older mostly is a part of what is newer, and counts once.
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
            // Without events, too: its settings go.
            None => entry.events(),
        };
        let lost = self.lost.entry(entry.id).or_insert_with(|| EventsOf { stream: entry.title(), events });
        lost.events = lost.events.max(events);
    }
}

/// Looks at what may go. Changes nothing.
///
/// # Errors
/// [`BackupError`]; also if any backup cannot be read, as what it needs is not known, and if the last one is not whole: what goes may be the last
/// that is.
pub async fn prunable(place: &Place, keep: Keep) -> Result<Pruning, BackupError> {
    let archive = Archive::open(place).await?;
    let numbers = archive.numbers().await?;
    // After the numbers: what those backups need was there before them.
    let there = archive.packs().await?;
    let mut backups = Vec::new();
    let mut whole = 0;
    let mut losses = Losses::default();
    let mut manifests = std::pin::pin!(archive.manifests(numbers.into_iter().rev()));
    // By what is in them: one that is still being copied to its place is shorter.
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
    // What was written for a later backup may be taken up by it.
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
    /// Whether a backup stays that has so many later whole ones, and was begun so long before the last.
    fn keeps(self, later: usize, older_by_ms: u64) -> bool {
        later == 0
            || self.last.is_some_and(|last| later < last.get())
            || self.within.is_some_and(|within| u128::from(older_by_ms) <= within.as_millis())
    }
}

/// Removes what was found.
///
/// # Errors
/// [`BackupError`]. What is still there then is found again.
pub async fn prune(pruning: &Pruning) -> Result<(), BackupError> {
    pruning.archive.remove(&pruning.going(), &pruning.packs).await
}
