//! Appends this region's cuts or votes for an ordered stream to its order lane, the lane that records the stream's
//! order. Runs on the node that leads that lane's shard.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use meridian_metadata::catalog::possible_homes;
use meridian_order::log::cut_count_in_finished_terms;
use meridian_order::{Cut, LastOrderRecord, include_lost_votes, next_order_record};
use meridian_reads::known_barriers::{KnownBarriers, uses_barriers};
use meridian_reads::recovered_logs::{RecoveredLogs, is_restored};
use meridian_reads::routed_read::confirmed_lane_end;
use meridian_region::LeaderLocation;
use meridian_types::{Lane, Offset, Origin, Partition};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{Instant, sleep, sleep_until};

use crate::key_order::KeyOrderWindows;
use crate::lost_cuts::add_holes_to_next_cut;
use crate::records::{order_lane, record_to_publish_request};
use crate::stall::StallMonitor;
use crate::state::{OrderedStreamState, stable_ends_of};

/// The mean time between two order records of a busy stream. It limits the CPU time and disk space that ordering uses.
const MIN_ORDER_RECORD_INTERVAL: Duration = Duration::from_millis(20);
const MAX_ORDER_RECORD_INTERVAL: Duration = Duration::from_millis(200);
/// How much idle time the writer may save up against the minimum interval between order records. The saved time lets an
/// occasional event be ordered without delay.
const WRITE_BURST_ALLOWANCE: Duration = Duration::from_millis(80);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the delay after writing an order record that lists `lane_count` lanes and covers `event_count` new events.
/// Large records get a longer delay. So do streams under heavy load, whose events already wait in longer queues.
fn delay_after_order_record(lane_count: usize, event_count: u64) -> Duration {
    let extra = Duration::from_micros((lane_count as u64 * 20).saturating_add(event_count.min(5000) * 10));
    (MIN_ORDER_RECORD_INTERVAL + extra).min(MAX_ORDER_RECORD_INTERVAL)
}

/// Writes the stream's order records (cuts or votes) as they become due. Never returns.
pub(crate) async fn run_order_writer(state: &OrderedStreamState) {
    let (mut next_write_at, mut stable_ends) = (Instant::now(), Cut::default());
    let (mut stall, mut barriers) = (StallMonitor::new(state), KnownBarriers::default());
    let (mut recovered_logs, mut windows) = (RecoveredLogs::default(), KeyOrderWindows::default());
    loop {
        let check_at = stall.update(&stable_ends);
        tokio::select! {
            () = state.writer_wakeup.notified() => {}
            () = sleep_until(check_at.unwrap_or_else(Instant::now)), if check_at.is_some() => {}
        }
        if let Some(earliest) =
            next_write_at.checked_sub(WRITE_BURST_ALLOWANCE).filter(|earliest| *earliest > Instant::now())
        {
            sleep_until(earliest).await;
        }
        match write_next_order_record(
            state,
            &mut stable_ends,
            &mut barriers,
            &mut recovered_logs,
            &mut windows,
        )
        .await
        {
            Ok(interval) => next_write_at = next_write_at.max(Instant::now()) + interval,
            Err(error) if error.reason == Reason::StreamNotFound => stable_ends = Cut::default(),
            Err(error) => {
                tracing::debug!(stream = %state.stream, %error, "failed to write an order record; retrying");
                state.mark_used();
                state.follower_wakeup.notify_one();
                state.writer_wakeup.notify_one();
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Appends an order record if one is due, and returns the delay before the next attempt.
async fn write_next_order_record(
    state: &OrderedStreamState,
    stable_ends: &mut Cut,
    barriers: &mut KnownBarriers,
    recovered_logs: &mut RecoveredLogs,
    windows: &mut KeyOrderWindows,
) -> Result<Duration, ApiError> {
    let (reads, (row, home)) = (&state.read_router, state.stream_row_and_home()?);
    let (catalog, local) = (reads.catalog().state(), reads.shard_host().local_origin());
    if home.pending_move.is_some() && catalog.restores().phase(row.id) == v1::RestorePhase::Placing {
        // A restore appends many cuts at once, and none may follow a promise.
        return Err(ApiError::new(Reason::NotReady, "the home cannot move during a restore"));
    }
    let takes_part = catalog.homes().home_of_ordered_stream(row.id).is_some()
        && (home.voters.contains(&local)
            || possible_homes(&catalog, &row).any(|region| region.origin() == local));
    let shard = catalog
        .shard_of(order_lane(row.id, local))
        .filter(|_| takes_part && state.has_read_order_lanes.load(Ordering::Relaxed));
    let Some(LeaderLocation::Local(leader)) = shard.map(|shard| reads.region().leader_location(shard)) else {
        *stable_ends = Cut::default();
        return Ok(Duration::ZERO);
    };
    let extents = state.reachable_extents().await?;
    *stable_ends = stable_ends_of(&extents);
    let restored_lanes: Vec<Lane> = stable_ends
        .lane_offsets()
        .filter(|(origin, ..)| local == home.origin && is_restored(*origin))
        .map(|(origin, partition, _)| Lane { stream: row.id, partition, origin })
        .collect();
    let (has_restored_lanes, mut waiting_lanes) = (!restored_lanes.is_empty(), BTreeSet::new());
    if has_restored_lanes {
        let check = Box::pin(recovered_logs.check(reads, &row, restored_lanes)).await;
        if !check.recovered_ends.is_empty() {
            // The recovered events may have arrived after the ends were read.
            state.writer_wakeup.notify_one();
            return Ok(Duration::ZERO);
        }
        waiting_lanes.extend(check.waiting_lanes.iter().map(|lane| (lane.origin, lane.partition)));
    }
    let last = state.last_order_records.lock().clone();
    let previous = last.get(&local);
    let (mut finished_cut, finished_count) = (Arc::default(), cut_count_in_finished_terms(&home));
    if local == home.origin && finished_count > 0 && previous.is_none_or(|last| last.record.term != home.term)
    {
        finished_cut = state.cut_log.last_decided_entry(&home, finished_count, finished_count).await?.cut;
    }
    let ordered: &Cut = match previous {
        Some(last) if last.record.term == home.term => &last.record.lane_end_offsets,
        _ => &finished_cut,
    };
    let mut record = next_order_record(&home, local, &last, stable_ends, &finished_cut);
    if has_restored_lanes && let Some(cut) = record.as_ref().map(|record| record.lane_end_offsets.clone()) {
        let ends = stop_at_restores(&cut, stable_ends, &waiting_lanes);
        record = next_order_record(&home, local, &last, &ends, &finished_cut);
    }
    // Partitions may have been added while the ends were read.
    let row = state.stream_row_and_home()?.0;
    if local == home.origin
        && home.pending_move.is_none()
        && uses_barriers(reads, &row)
        && let Some(cut) = record.as_ref().map(|record| record.lane_end_offsets.clone())
    {
        let ends: Vec<(Lane, Offset)> = stable_ends
            .lane_offsets()
            .map(|(origin, partition, end)| (Lane { stream: row.id, partition, origin }, end))
            .collect();
        Box::pin(barriers.load_up_to(reads, &row, ends)).await?;
        record = next_order_record(&home, local, &last, &stop_at_barriers(&cut, barriers), &finished_cut);
        if let Some(cut) = record.as_ref().map(|record| record.lane_end_offsets.clone()) {
            let ends = Box::pin(windows.limit_cut(state, barriers, &extents, ordered, &cut)).await;
            record = next_order_record(&home, local, &last, &ends, &finished_cut);
        }
    }
    let Some(mut record) = record else {
        return Ok(MIN_ORDER_RECORD_INTERVAL / 2);
    };
    if local == home.origin {
        add_holes_to_next_cut(&catalog, &row, ordered, &mut record.lane_end_offsets);
    }
    // A moved stream may have lost a vote in one of its earlier shards.
    let may_have_lost_votes = catalog.shard_era(leader.id) > 0
        || (row.generation() > 0 && catalog.restores().last_shard_restore() > 0);
    if home.pending_move.is_some()
        && may_have_lost_votes
        && local != home.origin
        && home.voters.contains(&local)
    {
        // This node may have read a replica that lacks the cut of a lost vote.
        let stored_end = Box::pin(confirmed_lane_end(reads, order_lane(row.id, home.origin))).await?;
        if last.get(&home.origin).map_or(Offset::ZERO, |last| last.lane_end) < stored_end {
            return Err(ApiError::new(Reason::NotReady, "the home's order lane has not been read yet"));
        }
        include_lost_votes(&mut record, &home, local, &last);
    }
    debug_assert!(
        previous.is_none_or(|last| last.record.home_revision <= record.home_revision),
        "the home revision never decreases within an order lane"
    );
    debug_assert!(
        previous.is_none_or(|last| last.record.term != record.term
            || record.lane_end_offsets.has_reached(&last.record.lane_end_offsets)),
        "a region's cuts and votes never move back within a term"
    );
    debug_assert!(
        record.lane_end_offsets.has_reached(&finished_cut),
        "a term's first cut includes the last cut of the finished terms"
    );
    let offset = previous.map_or(Offset::ZERO, |last| last.lane_end);
    if offset < home.ordered_end(Partition(0), local) {
        // After a disk rollback, this record would take the place of a lost cut.
        return Err(ApiError::new(Reason::NotReady, "the order lane lacks records of a finished term"));
    }
    let publish = record_to_publish_request((row.tenant, row.id), &record, offset, reads.clock().now())
        .map_err(|error| ApiError::new(Reason::Internal, error.to_string()))?;
    leader.publish(publish).await.map_err(|error| ApiError::new(Reason::NotLeader, error.to_string()))?;
    let new_events = record
        .lane_end_offsets
        .event_count()
        .saturating_sub(previous.map_or(0, |last| last.record.lane_end_offsets.event_count()));
    let interval = delay_after_order_record(record.lane_end_offsets.lane_count(), new_events);
    state.set_last_order_record(local, LastOrderRecord { record, lane_end: offset.plus(1) });
    Ok(interval)
}

/// Omits `waiting_lanes`, and the lanes of each origin whose past incarnations have stored events beyond the cut.
fn stop_at_restores(cut: &Cut, stable_ends: &Cut, waiting_lanes: &BTreeSet<(Origin, Partition)>) -> Cut {
    let unordered: BTreeSet<Origin> = stable_ends
        .lane_offsets()
        .filter(|&(origin, partition, end)| cut.get(origin, partition) < end)
        .map(|(origin, ..)| origin)
        .collect();
    cut.lane_offsets()
        .filter(|&(origin, partition, _)| {
            !waiting_lanes.contains(&(origin, partition)) && !unordered.iter().any(|old| old.is_past(origin))
        })
        .collect()
}

/// Limits each origin's lanes to the first partition barrier that the cut has not reached in all of them.
fn stop_at_barriers(cut: &Cut, barriers: &KnownBarriers) -> Cut {
    let mut limited = Cut::default();
    for (origin, ends) in cut.offsets_by_origin() {
        let unreached = barriers.first_unreached(origin, |partition| cut.get(origin, partition));
        for (partition, &end) in (0..).map(Partition).zip(ends) {
            limited.advance(
                origin,
                partition,
                unreached.map_or(end, |barrier| end.min(barrier.end(partition))),
            );
        }
    }
    limited
}

#[cfg(test)]
mod tests {
    use meridian_storage::partition_barrier::PartitionBarrier;
    use meridian_types::{Hlc, Incarnation, RegionId};

    use super::*;

    #[test]
    fn restored_region_is_ordered_after_its_recovered_events() {
        let [old, eu] = [1, 2].map(|region| Origin::first(RegionId(region)));
        let (new, partition) = (Origin { incarnation: Incarnation(2), ..old }, Partition(0));
        let cut = |old_end: u64| -> Cut {
            let ends = [(old, old_end), (new, 2), (eu, 9)];
            ends.into_iter().map(|(origin, end)| (origin, partition, Offset(end))).collect()
        };
        for (old_end, is_waiting, new_end) in [(3, false, 0), (4, true, 0), (4, false, 2)] {
            let waiting_lanes = BTreeSet::from_iter(is_waiting.then_some((new, partition)));
            let limited = stop_at_restores(&cut(old_end), &cut(4), &waiting_lanes);
            assert_eq!([old, new, eu].map(|origin| limited.get(origin, partition).0), [old_end, new_end, 9]);
        }
    }

    #[test]
    fn cut_passes_a_barrier_only_with_all_earlier_events() {
        let [us, eu] = [1, 2].map(|region| Origin::first(RegionId(region)));
        let mut barriers = KnownBarriers::default();
        barriers.insert(us, PartitionBarrier { hlc: Hlc(1), ends: [4, 0].map(Offset).to_vec() });
        barriers.insert(us, PartitionBarrier { hlc: Hlc(2), ends: [6, 2, 0].map(Offset).to_vec() });
        let cut = |ends: [u64; 3]| -> Cut {
            let lanes = (0..).zip(ends).map(|(no, end)| (us, Partition(no), Offset(end)));
            lanes.chain([(eu, Partition(2), Offset(9))]).collect()
        };
        for (stored, ordered) in [([3, 5, 5], [3, 0, 0]), ([9, 1, 5], [6, 1, 0]), ([9, 2, 5], [9, 2, 5])] {
            assert_eq!(stop_at_barriers(&cut(stored), &barriers), cut(ordered));
        }
    }
}
