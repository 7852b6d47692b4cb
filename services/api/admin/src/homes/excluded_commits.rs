//! Implements `ListExcludedCommits`, `ReadExcludedCommit` and the metric `excluded_commits`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_gateway::gateway::quota_table::limit::QuotaLimitKind;
use meridian_gateway::quotas::accounting::charge_for_read;
use meridian_gateway::quotas::throttle::MAX_THROTTLE_WAIT;
use meridian_metadata::catalog::{StreamRow, may_have_late_events};
use meridian_reads::excluded_commits::{
    ScanPosition, excluded_producer, read_batches, replaced_origins, scan_page,
};
use meridian_types::home::{SegmentKind, StreamHome};
use meridian_types::{Cursor, Lane, Offset, Origin, ProducerId, StreamId, Timestamp};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{Instant, sleep, timeout};

use super::mover::is_placement_leader;
use crate::admin::Admin;

const OLD_HOME_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const COUNT_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before a stream whose scan was incomplete is scanned again, unless its home changes sooner.
const RECOUNT_DELAY: Duration = Duration::from_secs(5 * 60);
/// Limits the read rate of the metric's scans.
const PAGE_DELAY: Duration = Duration::from_millis(50);
/// How long a move counts in the metric, after it has ended or its late events were appended.
const ALERT_DURATION_MS: u64 = 24 * 60 * 60 * 1000;
/// Limits the memory of the metric.
const MAX_COUNTED_COMMITS_PER_STREAM: usize = 10_000;

fn encode_page_token(ScanPosition { lane, next_offset, open, recent_markers }: ScanPosition) -> String {
    serde_json::json!([lane, next_offset, open, recent_markers]).to_string()
}

fn decode_page_token(token: &str, stream: StreamId) -> Option<ScanPosition> {
    if token.is_empty() {
        return Some(ScanPosition::default());
    }
    let (lane, next_offset, open, recent_markers): (Lane, _, _, _) = serde_json::from_str(token).ok()?;
    (lane.stream == stream).then_some(ScanPosition { lane, next_offset, open, recent_markers })
}

pub(crate) async fn list_excluded_commits(
    admin: &Admin,
    request: v1::ListExcludedCommitsRequest,
) -> Result<v1::ListExcludedCommitsResponse, ApiError> {
    let stream = admin.gateway().resolve_locally_stored_stream(request.stream.as_ref(), 0).await?;
    let position = decode_page_token(&request.page_token, stream.id).ok_or_else(|| {
        let message = format!("invalid page token for stream {}; start again without a token", stream.name);
        ApiError::new(Reason::InvalidArgument, message)
    })?;
    let (catalog, mut pending_origins) = (admin.catalog().state(), BTreeSet::new());
    // Ask before the scan, which could miss events that are appended while it runs.
    if request.page_token.is_empty()
        && let Some(home) = catalog.homes().get(stream.id)
    {
        for origin in replaced_origins(home) {
            if may_have_late_events(&catalog, stream.id, origin)
                && !has_all_late_events(admin, stream.id, home, origin).await
            {
                pending_origins.insert(origin);
            }
        }
    }
    let page = Box::pin(scan_page(admin.reads(), &stream, 0, position)).await?;
    Ok(v1::ListExcludedCommitsResponse {
        parts: page.parts,
        incomplete_origins: pending_origins
            .union(&page.incomplete_origins)
            .copied()
            .map(v1::Origin::from)
            .collect(),
        next_page_token: page.next.map(encode_page_token).unwrap_or_default(),
    })
}

/// Whether an old home confirms that all of its events are part of the stream's order.
async fn has_all_late_events(admin: &Admin, stream: StreamId, home: &StreamHome, origin: Origin) -> bool {
    let request =
        v1::ReadOriginEndsRequest { stream_id: stream.0, origin: Some(origin.into()), ..Default::default() };
    let query = Box::pin(admin.reads().handle_origin_ends(request));
    let Ok(Ok(Some(response))) = timeout(OLD_HOME_QUERY_TIMEOUT, query).await else { return false };
    Cursor::from_bytes(&response.ends)
        .is_ok_and(|ends| ends.lanes().all(|(lane, end)| end <= home.ordered_end(lane.partition, origin)))
}

pub(crate) async fn read_excluded_commit(
    admin: &Admin,
    request: v1::ReadExcludedCommitRequest,
) -> Result<v1::ReadExcludedCommitResponse, ApiError> {
    let stream = admin.gateway().resolve_locally_stored_stream(request.stream.as_ref(), 0).await?;
    let (catalog, part) = (admin.catalog().state(), request.part.unwrap_or_default());
    let origins = catalog.homes().get(stream.id).map(|home| replaced_origins(home)).unwrap_or_default();
    let is_valid = |lane: &Lane| {
        lane.stream == stream.id
            && lane.partition.0 < stream.settings.partitions
            && origins.contains(&lane.origin)
    };
    let Some(lane) = part.lane.and_then(|lane| Lane::try_from(&lane).ok()).filter(is_valid) else {
        let message =
            format!("stream {} has no such excluded commit; list its excluded commits again", stream.name);
        return Err(ApiError::new(Reason::InvalidArgument, message));
    };
    admin.gateway().wait_for_quota(stream.tenant, &[QuotaLimitKind::EgressRate], MAX_THROTTLE_WAIT).await?;
    let (mut batches, _, _memory) = Box::pin(read_batches(admin.reads(), lane, Offset(part.first))).await?;
    let next = batches.last().map_or(part.next, |batch| batch.next_offset().0);
    batches.retain(|batch| {
        batch.base_offset.0 < part.next
            && excluded_producer(&catalog, lane, batch) == Some(ProducerId(part.producer_id))
    });
    let bytes = batches.iter().map(|batch| batch.batch.len() as u64).sum();
    charge_for_read(admin.gateway(), (stream.tenant, stream.id), bytes, 0);
    let batches = batches.into_iter().map(|batch| v1::Batch {
        lane: part.lane,
        base_offset: batch.base_offset.0,
        events: batch.event_count,
        hlc: batch.hlc,
        batch: batch.batch,
        ..Default::default()
    });
    Ok(v1::ReadExcludedCommitResponse { batches: batches.collect(), next })
}

/// Returns the first term that was ended by a forced move that still counts in the metric.
fn first_alerting_term(home: &StreamHome, quarantined_terms: &[u32], now: Timestamp) -> Option<u16> {
    let recent = home
        .segments
        .iter()
        .enumerate()
        .filter(|(_, segment)| now.0.saturating_sub(segment.ended_at.0) < ALERT_DURATION_MS);
    let moves = recent.filter_map(|(index, segment)| {
        home.segments[..=index]
            .iter()
            .rfind(|earlier| earlier.origin == segment.origin && earlier.kind != SegmentKind::Late)
    });
    moves
        .filter(|segment| segment.kind == SegmentKind::Forced)
        .map(|segment| segment.term)
        .filter(|term| !quarantined_terms.contains(&u32::from(*term)))
        .min()
}

/// The cached result of a stream's scan.
#[derive(Default)]
struct CommitCount {
    /// The first term that was scanned, and the home's term at that time.
    terms: (u16, u16),
    recount_at: Option<Instant>,
    /// Producer IDs and transaction numbers.
    commits: BTreeSet<(i64, i32)>,
}

async fn count_commits(
    admin: &Admin,
    stream: &StreamRow,
    terms: (u16, u16),
) -> Result<CommitCount, ApiError> {
    let (mut count, mut next) =
        (CommitCount { terms, ..CommitCount::default() }, Some(ScanPosition::default()));
    while let Some(position) = next {
        sleep(PAGE_DELAY).await;
        let page = scan_page(admin.reads(), stream, terms.0, position).await?;
        count.commits.extend(page.parts.iter().map(|part| (part.producer_id, part.transaction_number)));
        if !page.incomplete_origins.is_empty() {
            count.recount_at = Some(Instant::now() + RECOUNT_DELAY);
        }
        next = page.next.filter(|_| count.commits.len() < MAX_COUNTED_COMMITS_PER_STREAM);
    }
    Ok(count)
}

/// On the placement leader, counts the excluded commits of the streams whose home is this region. Never returns.
pub async fn run_excluded_commit_counter(admin: Admin) {
    let mut counts: BTreeMap<StreamId, CommitCount> = BTreeMap::new();
    loop {
        sleep(COUNT_INTERVAL).await;
        let (catalog, origin, now) =
            (admin.catalog().state(), admin.shard_host().local_origin(), admin.clock().now());
        let mut alerting: BTreeMap<StreamId, (u16, u16)> = BTreeMap::new();
        if is_placement_leader(&admin) {
            let homes =
                catalog.homes().iter().filter(|(_, home)| home.origin == origin && !home.is_ordered());
            alerting.extend(homes.filter_map(|(id, home)| {
                let first_term = first_alerting_term(home, catalog.homes().quarantined_terms(id), now)?;
                Some((id, (first_term, home.term)))
            }));
        }
        counts.retain(|id, _| alerting.contains_key(id));
        for (id, terms) in alerting {
            let cached = counts.entry(id).or_default();
            let is_due = cached.terms != terms || cached.recount_at.is_some_and(|at| at <= Instant::now());
            let Some(stream) = catalog.stream(id).filter(|_| is_due) else { continue };
            match Box::pin(count_commits(&admin, stream, terms)).await {
                Ok(count) => {
                    if !count.commits.is_subset(&cached.commits) {
                        let tenant = catalog.tenant(stream.tenant).map_or("", |tenant| tenant.name.as_str());
                        tracing::warn!(
                            tenant,
                            stream = %stream.name,
                            commits = count.commits.len(),
                            "a forced move excluded committed transactions; run `meridian transaction excluded`"
                        );
                    }
                    *cached = count;
                }
                Err(error) => {
                    tracing::debug!(stream = %stream.name, %error, "failed to count excluded commits; retrying")
                }
            }
        }
        let commits: BTreeSet<_> = counts.values().flat_map(|count| &count.commits).collect();
        admin.metrics().excluded_commits.set(i64::try_from(commits.len()).unwrap_or(i64::MAX));
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::home::Move;
    use meridian_types::{Partition, RegionId};

    use super::*;

    #[test]
    fn alert_lasts_a_day_after_a_forced_move_and_after_its_late_events() {
        let [us, eu] = [1, 2].map(|id| Origin::first(RegionId(id)));
        let day = |number: u64| Timestamp(number * ALERT_DURATION_MS);
        let (mut home, mut ends) = (StreamHome::new(us, false), Cursor::start(StreamId(1)));
        for (today, is_forced, old_home_end, expected) in
            [(1, true, 5, Some(1)), (3, false, 9, Some(1)), (5, false, 9, None)]
        {
            ends.set(us, Partition(0), Offset(old_home_end));
            home.begin_move(Move { to: eu.region, is_forced });
            home.finish_move(eu, &ends, day(today));
            assert_eq!(first_alerting_term(&home, &[], day(today)), expected);
            assert_eq!(first_alerting_term(&home, &[1], day(today)), None);
            assert_eq!(first_alerting_term(&home, &[], day(today + 1)), None);
        }
    }

    #[test]
    fn page_token_restores_the_scan_of_its_own_stream() {
        let lane = Lane { stream: StreamId(1), partition: Partition(2), origin: Origin::first(RegionId(3)) };
        let (open, recent_markers) = ([(i64::MAX, (4..8, 2))].into(), [(7, 1)].into());
        let token = encode_page_token(ScanPosition { lane, next_offset: 9, open, recent_markers });
        assert_eq!(encode_page_token(decode_page_token(&token, StreamId(1)).unwrap()), token);
        assert!(decode_page_token(&token, StreamId(2)).is_none());
        assert!(decode_page_token("[1]", StreamId(1)).is_none());
    }
}
