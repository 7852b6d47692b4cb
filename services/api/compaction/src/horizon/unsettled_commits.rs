//! Finds the commits that a forced move could still exclude. Their markers can be mirrored before their journal records.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_coordination::commit_journal::{CommitJournal, journal_key_prefix};
use meridian_coordination::transactions::TRANSACTION_COORDINATOR_GROUP_NAME;
use meridian_metadata::catalog::Catalog;
use meridian_reads::log_ends::{SURVEY_TIMEOUT, log_ends_in, replicas_at, scan_rows_on};
use meridian_reads::reads::ReadRouter;
use meridian_types::{Lane, Offset, ShardId, TenantId};
use tokio::time::{sleep, timeout};

use super::decision::StreamSurvey;

const JOURNAL_READ_TIMEOUT: Duration = Duration::from_secs(5);
const MIRROR_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A tenant's commit journal in one origin.
type JournalId = (TenantId, ShardId);

/// Fills in [`StreamSurvey::unsettled_starts`]. Call this after collecting the reports, so that the journals have a record of
/// every commit whose marker was reported.
pub(super) async fn find_unsettled_commits(
    reads: &ReadRouter,
    catalog: &Catalog,
    surveys: &mut [StreamSurvey],
) {
    let lanes: Vec<_> = surveys.iter().map(|survey| excludable_lanes(catalog, survey)).collect();
    let ids: BTreeSet<JournalId> = lanes.iter().flatten().map(|(_, id)| *id).collect();
    let read = |id| async move {
        (id, timeout(JOURNAL_READ_TIMEOUT, Box::pin(read_journal(reads, id))).await.ok().flatten())
    };
    let journals: BTreeMap<_, _> = join_all(ids.into_iter().map(read)).await.into_iter().collect();
    for (survey, lanes) in surveys.iter_mut().zip(lanes) {
        let starts = lanes.into_iter().filter_map(|(lane, id)| {
            let start = match &journals[&id] {
                Some(journal) => journal.unsettled_start(lane.stream, lane.partition)?,
                None => Offset::ZERO,
            };
            Some((lane, start.max(catalog.excludable_from(lane))))
        });
        survey.unsettled_starts = starts.collect();
    }
}

/// Returns the lanes in which a later cut depends on a journal. An earlier home counts, because the home can return to it.
fn excludable_lanes(catalog: &Catalog, survey: &StreamSurvey) -> Vec<(Lane, JournalId)> {
    let stream = survey.horizon.compact_before.stream;
    let home = survey.home.as_ref().filter(|_| catalog.homes().has_journal(stream));
    let Some((home, row)) = home.zip(catalog.stream(stream)) else { return Vec::new() };
    let lanes = survey.shards.keys().copied().filter(|lane| {
        lane.origin == home.origin
            || catalog.excludable_from(*lane) < home.ordered_end(lane.partition, lane.origin)
    });
    let with_journal = |lane: Lane| {
        let shard = catalog.shard_of_group(lane.origin, row.tenant, TRANSACTION_COORDINATOR_GROUP_NAME)?;
        (!catalog.shard_has_ended(shard)).then_some((lane, (row.tenant, shard)))
    };
    lanes.filter_map(with_journal).collect()
}

/// Reads this region's copy of a journal, once it has everything that the origin has written so far.
async fn read_journal(reads: &ReadRouter, (tenant, shard): JournalId) -> Option<CommitJournal> {
    let origin = log_ends_in(reads, shard.origin.region, &BTreeSet::from([shard]), SURVEY_TIMEOUT).await;
    origin.confirmed.get(&shard)?;
    loop {
        if let Some(replicas) = Box::pin(replicas_at(reads, &origin.ends)).await {
            let rows =
                Box::pin(scan_rows_on(reads, replicas[&shard], shard, journal_key_prefix(tenant))).await;
            return Some(CommitJournal::from_rows(tenant, &rows.ok()?));
        }
        sleep(MIRROR_POLL_INTERVAL).await;
    }
}
