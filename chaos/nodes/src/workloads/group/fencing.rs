//! A member that commits partitions that it no longer owns. It uses the gRPC stubs, because the Rust client hides epochs
//! and does not send a commit that it knows to be stale.

use std::cell::RefCell;
use std::error::Error;

use meridian_sdk::v1;
use meridian_sdk::v1::group_service_client::GroupServiceClient;
use tokio::time::{Instant, timeout};

use super::SESSION_TIMEOUT;
use super::deployment::{CALL_TIMEOUT, Deployment};
use crate::violation::{Invariant, Violation};

const MAX_HEARTBEATS: usize = 3;
const LONG_POLL_MS: u64 = 500;

/// A member's first assignment of a partition.
pub struct Assignment {
    partition: u32,
    epoch: u64,
    requested_at: Instant,
    received_at: Instant,
    was_committed_after_leaving: bool,
}

/// Joins, waits briefly for partitions, leaves, and then commits the positions that it was given.
pub async fn run_member(
    group: &Deployment<'_>,
    region: &str,
    assignments: &RefCell<Vec<Assignment>>,
) -> Result<(), Box<dyn Error>> {
    let mut service =
        timeout(CALL_TIMEOUT, GroupServiceClient::connect(group.writer.random_endpoint(region))).await??;
    let mut heartbeat = v1::HeartbeatRequest {
        stream: Some(group.writer.stream_ref(region).await?),
        group: group.name.clone(),
        member: rand::random::<u64>().to_string(),
        session_timeout_ms: SESSION_TIMEOUT.as_millis() as u64,
        wait_ms: LONG_POLL_MS,
        applies_filter: true,
        ..v1::HeartbeatRequest::default()
    };
    let (requested_at, mut response) = (Instant::now(), v1::HeartbeatResponse::default());
    for _ in 0..MAX_HEARTBEATS {
        response =
            timeout(CALL_TIMEOUT, service.heartbeat(group.authorise(heartbeat.clone()))).await??.into_inner();
        heartbeat.generation = response.generation;
        if !response.partitions.is_empty() {
            group.writer.context.on_confirmation();
            break;
        }
    }
    let (first_index, mut holds) = (assignments.borrow().len(), Vec::new());
    for v1::AssignedPartition { partition, epoch, .. } in response.partitions {
        holds.push(v1::HeldPartition { partition, epoch });
        assignments.borrow_mut().push(Assignment {
            partition,
            epoch,
            requested_at,
            received_at: Instant::now(),
            was_committed_after_leaving: false,
        });
    }
    heartbeat.leaves = true;
    timeout(CALL_TIMEOUT, service.heartbeat(group.authorise(heartbeat.clone()))).await??;
    if holds.is_empty() {
        return Ok(());
    }
    let indexes = first_index..first_index + holds.len();
    let commit = v1::CommitRequest {
        stream: heartbeat.stream,
        group: heartbeat.group,
        member: heartbeat.member,
        holds,
        cursor: response.cursor,
        ..v1::CommitRequest::default()
    };
    let lost = timeout(CALL_TIMEOUT, service.commit(group.authorise(commit))).await??.into_inner().lost;
    group.writer.trace("stale commit answered", format_args!("{region} refused partitions {lost:?}"));
    for assignment in &mut assignments.borrow_mut()[indexes] {
        assignment.was_committed_after_leaving = !lost.contains(&assignment.partition);
    }
    Ok(())
}

/// `assignments` are in the order of their arrival.
pub fn check(assignments: &[Assignment], may_repeat: bool) -> Option<Violation> {
    let detail = assignments.iter().enumerate().find_map(|(index, new)| {
        let &Assignment { partition, epoch, .. } = new;
        if new.was_committed_after_leaving {
            return Some(format!("a member that had left committed partition {partition} in epoch {epoch}"));
        }
        if may_repeat {
            return None;
        }
        let old = assignments[..index].iter().find(|old| {
            old.partition == partition
                && (old.epoch == epoch || (old.epoch > epoch && old.received_at < new.requested_at))
        })?;
        Some(format!("partition {partition} was assigned in epoch {}, and then in epoch {epoch}", old.epoch))
    })?;
    Some(Invariant::OneOwnerAtATime.violated(detail))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn reports_stale_commits_and_reused_epochs() {
        let start = Instant::now();
        // The first assignment has epoch 5, and arrives in second 2.
        for (epoch, second, was_committed_after_leaving, may_repeat, is_legal) in [
            (6, 3, false, false, true),
            (6, 3, true, true, false),
            (5, 1, false, false, false),
            (4, 1, false, false, true),
            (4, 3, false, false, false),
            (4, 3, false, true, true),
        ] {
            let assignments = [(5, 0_u64), (epoch, second)].map(|(epoch, second)| Assignment {
                partition: 0,
                epoch,
                requested_at: start + Duration::from_secs(second),
                received_at: start + Duration::from_secs(second + 2),
                was_committed_after_leaving,
            });
            assert_eq!(
                check(&assignments, may_repeat).is_none(),
                is_legal,
                "epoch {epoch} in second {second}"
            );
        }
    }
}
