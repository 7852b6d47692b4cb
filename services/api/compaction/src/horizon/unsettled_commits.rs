//! Finds the commits that a forced move could still exclude. Their markers can be mirrored before their journal records.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_coordination::commit_journal::{CommitJournal, journal_key_prefix};
use meridian_coordination::transactions::TRANSACTION_COORDINATOR_GROUP_NAME;
use meridian_metadata::catalog::Catalog;
use meridian_reads::log_ends::{SURVEY_TIMEOUT, log_ends_in, scan_rows_on, wait_for_replicas};
use meridian_reads::reads::ReadRouter;
use meridian_types::{Lane, Offset, ShardId, TenantId};
use tokio::time::timeout;

use super::decision::StreamSurvey;

const JOURNAL_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// A tenant's commit journal in one origin.
type JournalId = (TenantId, ShardId);

/// Fills in [`StreamSurvey::unsettled_starts`]. Call this after collecting the reports, so that the journals have a record of
/// every commit whose marker was reported.
pub(super) async fn find_unsettled_commits(
    reads: &ReadRouter,
    catalog: &Catalog,
    surveys: &mut [StreamSurvey],
) {
    let checks: Vec<_> = surveys.iter().map(|survey| journal_checks(catalog, survey)).collect();
    let ids: BTreeSet<JournalId> = checks.iter().flatten().map(|(_, id, _)| *id).collect();
    let read = |id: JournalId| async move {
        let journal = timeout(JOURNAL_READ_TIMEOUT, Box::pin(read_journal(reads, id))).await.ok().flatten();
        if journal.is_none() {
            tracing::debug!(shard = %id.1, "failed to read a commit journal for log compaction");
        }
        (id, journal)
    };
    let journals: BTreeMap<_, _> = join_all(ids.into_iter().map(read)).await.into_iter().collect();
    for (survey, checks) in surveys.iter_mut().zip(checks) {
        for (lane, id, check) in checks {
            if let Some(start) = check.unsettled_start(lane, journals[&id].as_ref()) {
                let lowest = survey.unsettled_starts.entry(lane).or_insert(start);
                *lowest = start.min(*lowest);
            }
        }
    }
}

/// The commits of a lane that depend on one journal.
enum Check {
    /// Those that the lane's origin decided, from this offset on.
    CommitsFrom(Offset),
    /// One that was open at a failover domain's cut, and that the current home decided. Losing that home can revoke it.
    AdoptedCommit { number: u64, first: Offset },
}

impl Check {
    /// `journal` is `None` if it could not be read.
    fn unsettled_start(&self, lane: Lane, journal: Option<&CommitJournal>) -> Option<Offset> {
        match (self, journal) {
            (Self::CommitsFrom(first) | Self::AdoptedCommit { first, .. }, None) => Some(*first),
            (Self::CommitsFrom(first), Some(journal)) => {
                journal.unsettled_start(lane.stream, lane.partition).map(|start| start.max(*first))
            }
            (Self::AdoptedCommit { number, first }, Some(journal)) => {
                journal.is_unsettled(lane.stream, *number).then_some(*first)
            }
        }
    }
}

/// Returns what a later cut of the stream depends on. An earlier home counts, because the home can return to it.
fn journal_checks(catalog: &Catalog, survey: &StreamSurvey) -> Vec<(Lane, JournalId, Check)> {
    let stream = survey.horizon.compact_before.stream;
    let home = survey.home.as_ref().filter(|_| catalog.homes().has_journal(stream));
    let Some((home, row)) = home.zip(catalog.stream(stream)) else { return Vec::new() };
    let mut checks = Vec::new();
    for &lane in survey.shards.keys() {
        let mut add = |origin, check| {
            let shard = catalog.shard_of_group(origin, row.tenant, TRANSACTION_COORDINATOR_GROUP_NAME);
            let shard = shard.filter(|shard| !catalog.shard_has_ended(*shard));
            checks.extend(shard.map(|shard| (lane, (row.tenant, shard), check)));
        };
        let first = catalog.excludable_from(lane);
        if lane.origin == home.origin || first < home.ordered_end(lane.partition, lane.origin) {
            add(lane.origin, Check::CommitsFrom(first));
        }
        let Some(cut) = catalog.homes().cut_lanes().get(lane) else { continue };
        for (producer, &number) in &cut.commit_numbers {
            if let Some(&first) = cut.first_offsets.get(producer) {
                add(home.origin, Check::AdoptedCommit { number, first: Offset(first) });
            }
        }
    }
    checks
}

/// Reads this region's copy of a journal, once it has everything that the origin has written so far.
async fn read_journal(reads: &ReadRouter, (tenant, shard): JournalId) -> Option<CommitJournal> {
    let origin = log_ends_in(reads, shard.origin.region, &BTreeSet::from([shard]), SURVEY_TIMEOUT).await;
    origin.confirmed.get(&shard)?;
    let node = wait_for_replicas(reads, &origin.ends).await[&shard];
    let rows = Box::pin(scan_rows_on(reads, node, shard, journal_key_prefix(tenant))).await;
    Some(CommitJournal::with_later_records(tenant, &rows.ok()?))
}
