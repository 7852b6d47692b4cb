//! Settings of the placement driver.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::{NodeId, Origin, Seq, ShardId, Timestamp};

/// Timeouts and limits of the placement driver.
#[derive(Clone, Debug)]
pub struct Config {
    /// A node is considered dead after this long without a heartbeat.
    pub dead_after: Duration,
    /// How long a new driver waits for a node's first heartbeat before considering it dead.
    pub first_wait: Duration,
    /// A node whose connection broke is considered dead unless a heartbeat arrives within this time.
    pub suspect_after: Duration,
    /// Delay before an unanswered fence request is resent. It doubles after the first few attempts.
    pub fence_retry: Duration,
    /// Upper bound of the backoff between fence requests.
    pub fence_retry_max: Duration,
    /// Once a candidate is electable, how long to wait for the other live replicas, so that the preferred one can win.
    pub prefer_wait: Duration,
    /// How long to wait for missing responses when an ineligible replica has a longer log than the candidate. Its extra
    /// frames are uncommitted, but another response may save them.
    pub longer_wait: Duration,
    /// How long the first election of a mirrored shard waits for all live replicas. In a new replica set the majority
    /// may be empty while one replica has the only copy.
    pub first_leader_wait: Duration,
    /// A proposal with no outcome is retried after this long.
    pub propose_timeout: Duration,
    /// How long to stop proposing after a proposal fails.
    pub propose_pause: Duration,
    /// Interval for resending the election result to an elected node that is not leading yet.
    pub tell_retry: Duration,
    /// An elected node that is not leading after this long is passed over in a new election. Doubles with each
    /// consecutive failure.
    pub lead_wait: Duration,
    /// Upper bound of [`Config::takeover_timeout`] as it doubles.
    pub lead_wait_max: Duration,
    /// Delay before retrying a leadership transfer that re-elected the draining leader.
    pub transfer_retry: Duration,
    /// A member that has been dead for this long is replaced.
    pub grace: Duration,
    /// A learner that has been dead for this long is removed.
    pub learner_grace: Duration,
    /// Maximum number of shards whose replica sets change at the same time.
    pub changes_at_once: usize,
    /// The node that runs the driver. It always counts as live, even if its heartbeats are late.
    pub local_node: Option<NodeId>,
    /// The region's current origin. Shards of any other origin are mirrors. If `None`, no shard is treated as a mirror.
    pub home: Option<Origin>,
    /// For each past shard, the nodes that held some of it at the restore, and their seqs. They may have the only copy.
    pub holders: BTreeMap<ShardId, BTreeMap<NodeId, Seq>>,
    /// How long a new driver waits for all holders of a past shard. A holder with more data than every live one is
    /// awaited until it returns or is removed.
    pub holders_wait: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            dead_after: Duration::from_secs(1),
            first_wait: Duration::from_millis(500),
            suspect_after: Duration::from_millis(200),
            fence_retry: Duration::from_millis(150),
            fence_retry_max: Duration::from_secs(1),
            prefer_wait: Duration::from_millis(50),
            longer_wait: Duration::from_secs(1),
            first_leader_wait: Duration::from_secs(10),
            propose_timeout: Duration::from_secs(1),
            propose_pause: Duration::from_millis(50),
            tell_retry: Duration::from_millis(200),
            lead_wait: Duration::from_secs(1),
            lead_wait_max: Duration::from_secs(60),
            transfer_retry: Duration::from_secs(5),
            grace: Duration::from_secs(300),
            learner_grace: Duration::from_secs(30),
            changes_at_once: 8,
            local_node: None,
            home: None,
            holders: BTreeMap::new(),
            holders_wait: Duration::from_secs(10),
        }
    }
}

/// Whether `wait` has elapsed since `since`. Both timestamps are milliseconds on the same monotonic clock.
pub(super) fn passed(since: Timestamp, now: Timestamp, wait: Duration) -> bool {
    u128::from(now.0.saturating_sub(since.0)) >= wait.as_millis()
}
