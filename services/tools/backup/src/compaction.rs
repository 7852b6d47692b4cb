//! Keeps the backups of compacted streams complete.
//!
//! A copy lacks a key if log compaction passes the copy's end, because a later event then supersedes the key's value.
//! It revives a key if a tombstone is purged after the value was copied, but before the tombstone was.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use meridian_sdk::residency::is_stored_in;
use meridian_sdk::{Client, v1};
use meridian_types::settings::{LogCompaction, Setting as _};
use meridian_types::{Cursor, Offset, StreamId};
use tokio::task::{AbortHandle, JoinSet};

use crate::BackupError;
use crate::manifest::StreamEntry;
use crate::pack::LaneKey;

const HOLD_DURATION: Duration = Duration::from_secs(10);
const HOLD_RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
const MAX_CONCURRENT_FIRST_HOLDS: usize = 16;

pub(crate) fn is_compacting(row: &v1::Stream) -> bool {
    row.compaction.as_ref().is_some_and(|status| status.state() == v1::log_compaction_status::State::Active)
}

pub(crate) fn was_compacted(row: &v1::Stream) -> bool {
    row.compaction.as_ref().is_some_and(|status| status.generation > 0)
}

/// Opts a stream out if it was not compacting in the backup, because a new stream compacts by default.
pub(crate) fn keep_compaction_off(entry: &StreamEntry, settings: &mut v1::StreamSettings) {
    if !entry.is_compacting
        && LogCompaction::applies(&settings.labels, true)
        && LogCompaction::get(&settings.labels).is_none()
    {
        LogCompaction(false).set(&mut settings.labels);
    }
}

/// Rejects an existing stream that would compact, without having opted in, the events of one that kept them all.
pub(crate) fn compaction_conflict(entry: &StreamEntry, existing: &v1::Stream) -> Option<String> {
    let has_opted_in = LogCompaction::get(&existing.settings.as_ref()?.labels).is_some();
    (is_compacting(existing) && !entry.is_compacting && !has_opted_in).then(|| {
"the stream is compacted, but the backed-up stream was not; choose `--log-compaction on` or `off` with \
         `meridian stream update`".to_owned()
})
}

/// Keeps the horizons of streams in place until it is dropped. [`Horizon::check_copy`] detects a hold that has failed.
#[derive(Default)]
pub(crate) struct HorizonHolds {
    renewals: JoinSet<()>,
    renewal_by_stream: BTreeMap<StreamId, AbortHandle>,
}

impl HorizonHolds {
    /// Holds the compacting streams of the client's tenant that `region` stores.
    pub async fn hold_tenant(&mut self, client: &Client, region: &str) -> Result<(), BackupError> {
        let mut first_holds = Vec::new();
        for row in client.admin().list_streams().await? {
            if is_compacting(&row) && is_stored_in(&row.regions, region) {
                let (client, name) = (client.clone(), row.name.unwrap_or_default().stream);
                first_holds.push(hold(client.clone(), name.clone()));
                let renewal = self.renewals.spawn(async move {
                    loop {
                        tokio::time::sleep(HOLD_RENEWAL_INTERVAL).await;
                        hold(client.clone(), name.clone()).await;
                    }
                });
                self.renewal_by_stream.insert(StreamId(row.id), renewal);
            }
        }
        stream::iter(first_holds).buffer_unordered(MAX_CONCURRENT_FIRST_HOLDS).collect::<()>().await;
        Ok(())
    }

    pub fn release(&mut self, stream: StreamId) {
        if let Some(renewal) = self.renewal_by_stream.remove(&stream) {
            renewal.abort();
        }
    }
}

async fn hold(client: Client, name: String) {
    Box::pin(client.admin().hold_compaction(&name, HOLD_DURATION)).await.ok();
}

/// The offsets before which events may have been removed. Lanes without such events are absent.
#[derive(Debug, Default)]
pub(crate) struct Horizon {
    compact_before: BTreeMap<LaneKey, Offset>,
    purge_before: BTreeMap<LaneKey, Offset>,
}

impl Horizon {
    /// Reads a compacted stream's current horizon. Makes no call for other streams, because nodes before release 0.4.0 lack it.
    pub async fn read(client: &Client, row: &v1::Stream) -> Result<Self, BackupError> {
        let may_have_horizon = is_compacting(row) || was_compacted(row);
        let Some(name) = row.name.as_ref().filter(|_| may_have_horizon) else {
            return Ok(Self::default());
        };
        let response = Box::pin(client.admin().hold_compaction(&name.stream, Duration::ZERO)).await;
        let response = match response.map_err(BackupError::from) {
            Err(error) if error.is_not_found() => return Ok(Self::default()),
            response => response?,
        };
        let parse = |bytes: &[u8]| -> Result<BTreeMap<LaneKey, Offset>, BackupError> {
            let cursor = Cursor::from_bytes(bytes).map_err(|error| {
                BackupError::InvalidInput(format!(
                    "cannot read the log compaction horizon of stream {}: {error}",
                    name.stream
                ))
            })?;
            let lanes =
                cursor.lanes().filter(|(lane, offset)| lane.stream.0 == row.id && *offset > Offset::ZERO);
            Ok(lanes.map(|(lane, offset)| (lane.into(), offset)).collect())
        };
        Ok(Self {
            compact_before: parse(&response.compact_before)?,
            purge_before: parse(&response.purge_before)?,
        })
    }

    pub fn compact_before(&self, lane: LaneKey) -> Offset {
        self.compact_before.get(&lane).copied().unwrap_or_default()
    }

    pub fn has_purged(&self) -> bool {
        !self.purge_before.is_empty()
    }

    /// Whether the stream still has every tombstone and cut that `base` lacks. An unchecked copy may have passed purged ones.
    pub fn can_continue(&self, base: &StreamEntry) -> bool {
        let copied = base.lane_positions().cursor(base.id);
        self.purge_before.iter().all(|(lane, purged)| {
            base.is_horizon_checked
                && !base.lacks_order
                && copied.next(lane.origin(), lane.partition) >= *purged
        })
    }

    /// Checks a copy up to `ends` that began at the horizon `initial`, and ended at this one.
    pub fn check_copy(&self, initial: &Self, ends: &Cursor, name: &str) -> Result<(), BackupError> {
        let has_passed_end = self
            .compact_before
            .iter()
            .any(|(lane, before)| *before > ends.next(lane.origin(), lane.partition));
        if has_passed_end || self.purge_before != initial.purge_before {
            return Err(BackupError::Stalled(format!(
                "cannot back up {name}: log compaction has overtaken the backup, which could lack keys or tombstones; run \
                 the command again, in a region whose mirrors are up to date"
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, Partition, RegionId};

    use super::*;
    use crate::manifest::LaneEntry;
    use crate::pack::LanePosition;

    const LANE: LaneKey =
        LaneKey { partition: Partition(0), region: RegionId(1), incarnation: Incarnation(1) };

    fn horizon(compact: u64, purge: u64) -> Horizon {
        Horizon {
            compact_before: [(LANE, Offset(compact))].into(),
            purge_before: [(LANE, Offset(purge))].into(),
        }
    }

    fn entry_up_to(end: u64) -> StreamEntry {
        let end_position = LanePosition { next_offset: Offset(end), event_count: 1 };
        StreamEntry {
            lanes: vec![LaneEntry { lane: LANE, end_position, first_offset: None }],
            is_horizon_checked: true,
            ..Default::default()
        }
    }

    #[test]
    fn backup_continues_only_if_no_later_tombstone_is_purged() {
        assert!(horizon(50, 10).can_continue(&entry_up_to(10)));
        assert!(!horizon(50, 11).can_continue(&entry_up_to(10)));
        let unchecked = StreamEntry { is_horizon_checked: false, ..entry_up_to(10) };
        assert!(!horizon(50, 10).can_continue(&unchecked) && Horizon::default().can_continue(&unchecked));
        assert!(!horizon(50, 10).can_continue(&StreamEntry { lacks_order: true, ..entry_up_to(10) }));
        assert!(!horizon(50, 1).can_continue(&StreamEntry::default()));
    }

    #[test]
    fn copy_fails_if_compaction_passes_its_end_or_purges_meanwhile() {
        let ends = entry_up_to(50).lane_positions().cursor(StreamId(1));
        let is_valid = |last: Horizon| last.check_copy(&horizon(20, 10), &ends, "s").is_ok();
        assert_eq!([horizon(50, 10), horizon(51, 10), horizon(20, 20)].map(is_valid), [true, false, false]);
    }

    #[test]
    fn restored_stream_compacts_only_if_its_source_did() {
        for (policy, is_compacting, label) in
            [("compact", false, Some(LogCompaction(false))), ("compact", true, None), ("delete", false, None)]
        {
            let mut settings = v1::StreamSettings::default();
            settings.labels.insert("kafka.cleanup.policy".to_owned(), policy.to_owned());
            keep_compaction_off(&StreamEntry { is_compacting, ..Default::default() }, &mut settings);
            assert_eq!(LogCompaction::get(&settings.labels), label);
        }
    }
}
