//! Decides whether a group is healthy, from its latest sample (such as its lag) and its progress since earlier samples.
//! Performs no I/O.

use std::time::{Duration, Instant};

use meridian_wire::v1::GroupHealth;

/// A group with consumers is stalled once it has had lag and no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The figures of one sample that decide a group's health.
#[derive(Clone, Copy, Debug)]
pub(super) struct HealthInput {
    pub member_count: u32,
    pub is_rebalancing: bool,
    /// The part of the lag that members could process now, without a queue's delayed events. `None` if unknown.
    pub deliverable_event_count: Option<u64>,
    /// A value that changes whenever the group makes progress.
    pub position_hash: u64,
    /// Time of the last commit, in milliseconds since the Unix epoch.
    pub committed_at_ms: u64,
}

/// A group's progress, kept from one sample to the next.
#[derive(Clone, Copy, Debug)]
pub(super) struct GroupProgress {
    last_health_input: HealthInput,
    /// When the group was first sampled with deliverable events at its current position. `None` if it has none.
    behind_since: Option<Instant>,
    /// Time of the last sample that found a new commit by a consumer that is not a member.
    non_member_commit_seen_at: Option<Instant>,
}

/// Returns a group's health, and the value to pass as `previous` with its next sample.
pub(super) fn assess_group_health(
    last_health_input: HealthInput,
    previous: Option<GroupProgress>,
    now: Instant,
) -> (GroupHealth, GroupProgress) {
    let HealthInput { member_count, is_rebalancing, deliverable_event_count, position_hash, committed_at_ms } =
        last_health_input;
    let was_behind_since = previous
        .filter(|previous| previous.last_health_input.position_hash == position_hash)
        .and_then(|previous| previous.behind_since);
    let behind_since = match deliverable_event_count {
        Some(0) => None,
        Some(_) => Some(was_behind_since.unwrap_or(now)),
        None => was_behind_since,
    };
    // Consumers that assign their own partitions, such as Flink, commit without joining the group. Detect such a commit
    // only if this sample and the previous one have no members, to exclude the last commit of a member that left.
    let non_member_commit_seen_at = match previous {
        Some(previous) if member_count == 0 && previous.last_health_input.member_count == 0 => {
            if committed_at_ms > previous.last_health_input.committed_at_ms {
                Some(now)
            } else {
                previous.non_member_commit_seen_at
            }
        }
        _ => None,
    };
    let is_recent = |time: Instant| now.saturating_duration_since(time) < STALL_TIMEOUT;
    let has_consumers = member_count > 0 || non_member_commit_seen_at.is_some_and(is_recent);
    let health = match behind_since {
        Some(since) if !has_consumers || !is_recent(since) => GroupHealth::Stalled,
        // The lag is unknown, so a group without members could be either caught up or stalled.
        None if member_count == 0 && deliverable_event_count.is_none() => GroupHealth::Unspecified,
        None if member_count == 0 => GroupHealth::Empty,
        _ if is_rebalancing => GroupHealth::Rebalancing,
        _ => GroupHealth::Stable,
    };
    (health, GroupProgress { last_health_input, behind_since, non_member_commit_seen_at })
}

#[cfg(test)]
mod tests {
    use GroupHealth::{Empty, Rebalancing, Stable, Stalled, Unspecified};

    use super::*;

    const BEHIND: HealthInput = HealthInput {
        member_count: 2,
        is_rebalancing: false,
        deliverable_event_count: Some(5),
        position_hash: 1,
        committed_at_ms: 1,
    };
    const CAUGHT_UP: HealthInput = HealthInput { deliverable_event_count: Some(0), ..BEHIND };
    const UNKNOWN: HealthInput = HealthInput { deliverable_event_count: None, ..BEHIND };

    /// Returns the health after each sample. A sample is a time in seconds and the figures at that time.
    fn health_over_time(samples: &[(u64, HealthInput)]) -> Vec<GroupHealth> {
        let (start, mut previous) = (Instant::now(), None);
        let assess_sample = |&(seconds, input): &(u64, HealthInput)| {
            let (health, progress) =
                assess_group_health(input, previous, start + Duration::from_secs(seconds));
            previous = Some(progress);
            health
        };
        samples.iter().map(assess_sample).collect()
    }

    #[test]
    fn group_without_members_is_stalled_as_soon_as_it_has_lag() {
        let samples =
            [UNKNOWN, CAUGHT_UP, BEHIND, UNKNOWN].map(|input| (0, HealthInput { member_count: 0, ..input }));
        assert_eq!(health_over_time(&samples), [Unspecified, Empty, Stalled, Stalled]);
    }

    /// Returns the figures of a group that has lag and no members.
    fn standalone(position_hash: u64, committed_at_ms: u64) -> HealthInput {
        HealthInput { member_count: 0, position_hash, committed_at_ms, ..BEHIND }
    }

    #[test]
    fn group_without_members_is_stable_while_its_commits_make_progress() {
        let (first, advanced, repeated) = (standalone(1, 1), standalone(2, 2), standalone(2, 3));
        assert_eq!(
            health_over_time(&[(0, first), (10, advanced), (69, advanced), (70, advanced), (80, repeated)]),
            [Stalled, Stable, Stable, Stalled, Stalled]
        );
    }

    #[test]
    fn new_events_stall_an_idle_group_without_members_only_after_its_commits_stop() {
        let idle =
            |committed_ms| HealthInput { deliverable_event_count: Some(0), ..standalone(1, committed_ms) };
        assert_eq!(
            health_over_time(&[(0, idle(1)), (10, idle(2)), (60, standalone(1, 2)), (70, standalone(1, 2))]),
            [Empty, Empty, Stable, Stalled]
        );
    }

    #[test]
    fn last_commit_of_a_member_that_left_does_not_delay_a_stall() {
        assert_eq!(health_over_time(&[(0, BEHIND), (10, standalone(2, 2))]), [Stable, Stalled]);
    }

    #[test]
    fn group_with_members_stalls_after_a_minute_without_progress() {
        let advanced = HealthInput { position_hash: 2, ..BEHIND };
        assert_eq!(
            health_over_time(&[(0, BEHIND), (59, BEHIND), (60, BEHIND), (70, advanced), (129, advanced)]),
            [Stable, Stable, Stalled, Stable, Stable]
        );
    }

    #[test]
    fn idle_or_delayed_time_does_not_count_towards_a_stall() {
        assert_eq!(
            health_over_time(&[(0, BEHIND), (30, CAUGHT_UP), (3_600, BEHIND), (3_659, BEHIND)]),
            [Stable; 4]
        );
    }

    #[test]
    fn unknown_lag_neither_starts_nor_ends_a_stall() {
        assert_eq!(health_over_time(&[(0, UNKNOWN), (60, BEHIND)]), [Stable, Stable]);
        assert_eq!(health_over_time(&[(0, BEHIND), (30, UNKNOWN), (60, BEHIND)]), [Stable, Stable, Stalled]);
    }

    #[test]
    fn rebalance_that_blocks_progress_becomes_a_stall() {
        let rebalancing = HealthInput { is_rebalancing: true, ..BEHIND };
        assert_eq!(health_over_time(&[(0, rebalancing), (60, rebalancing)]), [Rebalancing, Stalled]);
    }
}
