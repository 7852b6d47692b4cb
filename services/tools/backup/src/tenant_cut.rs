//! Fixes the contents of a tenant's backup before any event is copied.
//!
//! Progress is read before the ends of the streams, so that a backup has the results of all work that it records as
//! finished. If the cluster cannot take a cut, this holds only within the backup's region.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use meridian_sdk::{Admin, Reason, SdkError, v1};
use meridian_types::{Cursor, Lane, Offset, StreamId};

use crate::BackupError;
use crate::consistency::{CutReport, consistent_groups, transactional_regions};
use crate::groups::export_groups;
use crate::manifest::{Base64Protobuf, GroupEntry, StreamEntry, encode_settings};
use crate::stream_cut::StreamCut;

#[derive(Default)]
pub(crate) struct TenantCut {
    /// The groups and queues from before the cut, by stream name. `None` if the nodes cannot export them.
    earlier_groups: Option<HashMap<String, Vec<GroupEntry>>>,
    groups: BTreeMap<StreamId, Vec<GroupEntry>>,
    /// The cut and home term of each stream. Empty if the cluster took no cut.
    streams: BTreeMap<StreamId, (StreamCut, u32)>,
    /// The consistent groups of the backup that this one builds on.
    fallback_groups: BTreeMap<StreamId, Vec<GroupEntry>>,
    report: CutReport,
    overlaps_commits: bool,
}

fn protocol_error(error: impl ToString) -> SdkError {
    SdkError::Protocol(error.to_string())
}

impl TenantCut {
    pub async fn take(
        admin: &Admin,
        topology: &v1::GetTopologyResponse,
        mirror_timeout: Duration,
    ) -> Result<Self, BackupError> {
        let mirror_timeout_ms = u32::try_from(mirror_timeout.as_millis()).unwrap_or(u32::MAX);
        let earlier_groups = Box::pin(export_groups(admin, topology)).await?;
        let response = match Box::pin(admin.take_backup_cut(mirror_timeout_ms)).await {
            Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => {
                v1::TakeBackupCutResponse::default()
            }
            // An earlier release that requires authentication denies unknown calls, without naming a permission.
            Err(SdkError::Refused(error))
                if error.reason == Reason::PermissionDenied && !error.metadata.contains_key("permission") =>
            {
                v1::TakeBackupCutResponse::default()
            }
            response => response?,
        };
        let mut cut = Self {
            earlier_groups,
            report: CutReport {
                was_taken: !response.streams.is_empty(),
                has_transactions: response.has_transactions,
                inconsistency: Some(response.inconsistency).filter(|reason| !reason.is_empty()),
                unchecked_regions: response.unchecked_regions,
                absent_regions: response.absent_regions,
                undecided_regions: BTreeMap::new(),
            },
            overlaps_commits: response.overlaps_commits,
            ..Self::default()
        };
        for stream in response.streams {
            let ends = Cursor::from_bytes(&stream.ends).map_err(protocol_error)?;
            let mut stream_cut = StreamCut::new(&ends);
            for open in stream.open_transactions {
                let lane = Lane::try_from(&open.lane.unwrap_or_default()).map_err(protocol_error)?;
                stream_cut.exclude_transaction(lane.into(), open.producer_id, Offset(open.first));
                let id = lane.origin.region;
                if let Some(region) = topology.regions.iter().find(|region| region.id == u32::from(id.0))
                    && cut.report.absent_regions.contains(&region.name)
                {
                    cut.report.undecided_regions.insert(id, region.name.clone());
                }
            }
            cut.streams.insert(ends.stream, (stream_cut, stream.home_term));
        }
        for v1::GroupAtCut { stream_id, group, region, state } in response.groups {
            let entry = GroupEntry { name: group, region, state: state.unwrap_or_default() };
            cut.groups.entry(StreamId(stream_id)).or_default().push(entry);
        }
        Ok(cut)
    }

    pub fn has_groups(&self) -> bool {
        self.earlier_groups.is_some()
    }

    /// Returns a stream's cut, which is empty if the stream was created later.
    pub fn of_stream(&self, id: StreamId) -> Option<StreamCut> {
        let is_newer = *self.streams.last_key_value()?.0 < id;
        self.streams.get(&id).map(|(cut, _)| cut.clone()).or_else(|| is_newer.then(StreamCut::default))
    }

    /// Records the previous backup's entry that a stream's copy continues.
    pub fn build_on(&mut self, base: &StreamEntry) {
        if !self.report.absent_regions.is_empty() {
            self.fallback_groups.insert(base.id, consistent_groups(base));
        }
    }

    /// Adds the groups and any inconsistency to the tenant's copied streams, which `rows` describe after the copy. Returns
    /// whether there is evidence of split transactions, and not just a lack of proof.
    pub fn complete(
        &mut self,
        entries: &mut [&mut StreamEntry],
        rows: &BTreeMap<StreamId, v1::Stream>,
    ) -> bool {
        let (mut risk, mut has_evidence) = (self.report.transaction_risk(entries), self.overlaps_commits);
        for entry in entries.iter() {
            if let Some(home) = rows.get(&entry.id).and_then(|row| row.home.as_ref())
                && let Some((_, term)) = self.streams.get(&entry.id)
                && self.report.has_transactions
                && may_have_excluded_commits(home, *term)
            {
                risk =
                    Some(format!("the home of stream {} was moved by force during the backup", entry.name));
                has_evidence |= !transactional_regions(entry).is_empty();
            }
        }
        for entry in entries {
            self.add_groups(entry);
            has_evidence |= self.report.indicates_split(entry);
            entry.inconsistency.clone_from(&risk);
            let earlier = self.fallback_groups.remove(&entry.id).unwrap_or_default();
            self.report.secure_groups(entry, &earlier);
        }
        has_evidence
    }

    fn add_groups(&mut self, entry: &mut StreamEntry) {
        if let Some(earlier_groups) = &mut self.earlier_groups {
            let mut groups = earlier_groups.remove(&entry.name).unwrap_or_default();
            // The name may have belonged to another stream.
            groups.retain(|group| {
                group
                    .state
                    .handled
                    .iter()
                    .filter_map(|range| range.lane)
                    .all(|lane| lane.stream_id == entry.id.0)
            });
            if self.streams.contains_key(&entry.id) {
                groups.retain(|group| group.settings().queue.is_some());
                groups.extend(self.groups.remove(&entry.id).unwrap_or_default());
                groups.sort_by(|a, b| (&a.name, &a.region).cmp(&(&b.name, &b.region)));
            }
            entry.groups = groups;
        }
    }
}

/// Whether a forced move after `term` may have aborted commits that the backup had already copied in part.
fn may_have_excluded_commits(home: &v1::HomeStatus, term: u32) -> bool {
    home.last_forced_term >= term.max(1) && home.voters.is_empty() && !home.fails_over_with_tenant
}

/// Returns the offsets up to which a stream is copied. `latest` is the stream's end, from after the cut.
pub(crate) fn copy_target(cut: &StreamCut, row: &v1::Stream, latest: &Cursor) -> Cursor {
    let mut ends = cut.ends(latest.stream);
    // A failover discards the events that were not confirmed at the cut.
    if row.home.as_ref().is_some_and(|home| home.fails_over_with_tenant) {
        for (lane, end) in ends.clone().lanes() {
            ends.set(lane.origin, lane.partition, end.min(latest.next(lane.origin, lane.partition)));
        }
    }
    ends
}

/// Records what a restore needs to know about the stream's lanes.
pub(crate) fn record_layout(entry: &mut StreamEntry, row: &v1::Stream) {
    if let Ok(mut settings) = entry.settings()
        && let Some(current) = row.settings.as_ref().filter(|current| current.partitions >= entry.partitions)
    {
        // The labels stay as they were before the copy, so that the next backup notices a restore in place.
        settings.partitions = current.partitions;
        (entry.partitions, entry.encoded_settings) = (current.partitions, encode_settings(&settings));
        entry.past_partition_counts.clone_from(&row.past_partition_counts);
    }
    entry.era = entry.era.max(row.era);
    entry.restored_from = row.restored_from.clone().map(Base64Protobuf);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::LaneEntry;
    use crate::pack::LanePosition;

    #[test]
    fn only_evidence_of_split_transactions_fails_a_backup() {
        for (case, inconsistency, last_forced_term, expected) in [
            ("a planned move after an old forced move", None, 2, (false, false)),
            ("a region with idle transactional ids is down", Some("down".to_owned()), 0, (true, false)),
            ("a forced move during the copy", None, 3, (true, true)),
        ] {
            // One event and its commit marker.
            let end_position = LanePosition { next_offset: Offset(2), event_count: 1 };
            let lanes = vec![LaneEntry { lane: Lane::default().into(), end_position, first_offset: None }];
            let mut entry = StreamEntry { lanes, ..StreamEntry::default() };
            let mut cut = TenantCut {
                streams: [(entry.id, (StreamCut::default(), 3))].into(),
                report: CutReport {
                    was_taken: true,
                    has_transactions: true,
                    inconsistency,
                    ..CutReport::default()
                },
                ..TenantCut::default()
            };
            let home = Some(v1::HomeStatus { term: 4, last_forced_term, ..Default::default() });
            let rows = BTreeMap::from([(entry.id, v1::Stream { home, ..Default::default() })]);
            let has_evidence = cut.complete(&mut [&mut entry], &rows);
            assert_eq!((entry.inconsistency.is_some(), has_evidence), expected, "{case}");
        }
    }

    #[test]
    fn layout_follows_partitions_that_were_added_during_the_copy() {
        let row = |partitions, past_partition_counts| v1::Stream {
            settings: Some(v1::StreamSettings { partitions, ..Default::default() }),
            past_partition_counts,
            ..Default::default()
        };
        let mut entry = StreamEntry::default();
        for row in [row(2, vec![]), row(4, vec![2]), row(2, vec![])] {
            record_layout(&mut entry, &row);
        }
        assert_eq!((entry.partitions, entry.settings().unwrap().partitions), (4, 4));
        assert_eq!(entry.past_partition_counts, [2]);
    }
}
