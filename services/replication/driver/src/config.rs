//! Settings of the placement driver.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::{NodeId, Origin, Seq, ShardId, Timestamp};

/// Timeouts and limits of the placement driver.
#[derive(Clone, Debug)]
pub struct DriverConfig {
    /// A node is considered dead after this long without a heartbeat.
    pub heartbeat_timeout: Duration,
    /// How long a new driver waits for a node's first heartbeat before considering it dead.
    pub first_heartbeat_timeout: Duration,
    /// A node whose connection broke is considered dead unless a heartbeat arrives within this time.
    pub broken_connection_timeout: Duration,
    /// Delay before an unanswered fence request is resent. It doubles after the first few attempts.
    pub fence_retry_interval: Duration,
    /// Upper bound of the backoff between fence requests.
    pub max_fence_retry_interval: Duration,
    /// How long an election waits for the other live replicas once it has an electable candidate. The wait gives the
    /// preferred leader a chance to win.
    pub preferred_leader_wait: Duration,
    /// How long an election waits for missing responses when an unelectable replica has a longer log than the
    /// candidate. The extra frames are uncommitted, but waiting may save them: another response may allow the election
    /// of a replica that has those frames.
    pub wait_for_replica_with_longer_log: Duration,
    /// How long a mirrored shard's first election waits for all live replicas. In a new replica set, most replicas may
    /// be empty while one has the only copy of the data. An election that depends on a replica that has just restarted
    /// waits equally long.
    pub first_election_wait: Duration,
    /// A proposal with no outcome is retried after this long.
    pub propose_timeout: Duration,
    /// How long to stop proposing after a proposal fails.
    pub propose_backoff: Duration,
    /// Interval for resending the election result to an elected node that is not leading yet.
    pub announcement_retry_interval: Duration,
    /// An elected node that is not leading after this long is passed over in a new election. Doubles with each
    /// consecutive failure.
    pub leader_takeover_timeout: Duration,
    /// The maximum to which [`DriverConfig::leader_takeover_timeout`] can grow by repeated doubling.
    pub max_leader_takeover_timeout: Duration,
    /// Delay before retrying a leadership transfer that ended with the draining leader being elected again.
    pub leader_transfer_retry_interval: Duration,
    /// A shard's replica is replaced once its node has been dead for this long.
    pub dead_member_replacement_delay: Duration,
    /// A learner that has been dead for this long is removed.
    pub dead_learner_timeout: Duration,
    /// Maximum number of shards whose replica sets change at the same time.
    pub max_concurrent_replica_set_changes: usize,
    /// Time between balancing rounds.
    pub balance_interval: Duration,
    /// How long all nodes must have been healthy before the balancer moves leaders. Replicas wait twice as long.
    pub balance_settling_time: Duration,
    /// The node that runs the driver. It always counts as live, even if its heartbeats are late.
    pub local_node: Option<NodeId>,
    /// The region's current origin. Shards of any other origin are mirrors. If `None`, no shard is treated as a mirror.
    pub local_origin: Option<Origin>,
    /// Maps each shard of a past incarnation to the nodes that stored frames of it when the region was restored, with
    /// each node's highest seq. These nodes may have the only copy.
    pub past_shard_seqs_by_node: BTreeMap<ShardId, BTreeMap<NodeId, Seq>>,
    /// How long a new driver waits for the nodes that store frames of a past incarnation's shard. If such a node has
    /// more frames than every live node, the driver waits for that node without a time limit.
    pub wait_for_nodes_with_past_shards: Duration,
}

impl Default for DriverConfig {
    fn default() -> Self {
        Self {
            heartbeat_timeout: Duration::from_secs(1),
            first_heartbeat_timeout: Duration::from_millis(500),
            broken_connection_timeout: Duration::from_millis(200),
            fence_retry_interval: Duration::from_millis(150),
            max_fence_retry_interval: Duration::from_secs(1),
            preferred_leader_wait: Duration::from_millis(50),
            wait_for_replica_with_longer_log: Duration::from_secs(1),
            first_election_wait: Duration::from_secs(10),
            propose_timeout: Duration::from_secs(1),
            propose_backoff: Duration::from_millis(50),
            announcement_retry_interval: Duration::from_millis(200),
            leader_takeover_timeout: Duration::from_secs(1),
            max_leader_takeover_timeout: Duration::from_secs(60),
            leader_transfer_retry_interval: Duration::from_secs(5),
            dead_member_replacement_delay: Duration::from_secs(300),
            dead_learner_timeout: Duration::from_secs(30),
            max_concurrent_replica_set_changes: 8,
            balance_interval: Duration::from_secs(2),
            balance_settling_time: Duration::from_secs(30),
            local_node: None,
            local_origin: None,
            past_shard_seqs_by_node: BTreeMap::new(),
            wait_for_nodes_with_past_shards: Duration::from_secs(10),
        }
    }
}

/// Whether `wait` has elapsed since `since`. Both timestamps are milliseconds on the same monotonic clock.
pub(super) fn has_elapsed(since: Timestamp, now: Timestamp, wait: Duration) -> bool {
    u128::from(now.0.saturating_sub(since.0)) >= wait.as_millis()
}
