//! Feature levels. A cluster uses a feature only after all of its nodes support the feature's level.

/// The feature levels that this build knows. Each release from 0.3 on adds one level, named after the release.
///
/// The catalog rejects a command that needs a higher level than the cluster has. Stored data and messages contain the
/// level's number, because a node can report a level that this build does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FeatureLevel {
    Initial = 1,
    /// Nodes can be added to a running cluster and removed from it.
    NodeMembershipChanges = 2,
    /// The catalog remembers a deleted stream until every node has applied the deletion.
    StreamDeletionTracking = 3,
    /// Tenants, principals and grants.
    AccessControl = 4,
    /// The audit stream and the auditor role.
    Audit = 5,
    /// Events can be deleted: by retention, by a trim, or with their stream.
    Retention = 6,
    /// Adds the stream setting `min_regions`. Also, a cluster that is bootstrapped at this level or later derives its
    /// stream IDs from the cluster's UUID.
    MinRegionsSetting = 7,
    /// Consumer groups, work queues, and grants on a single group.
    ConsumerGroups = 8,
    /// New API keys are stored with SCRAM credentials.
    Scram = 9,
    /// Transactional batches and their commit or abort markers.
    Transactions = 10,
    /// Events over 1 MiB. Publishes check this level, but the catalog does not. The catalog has always accepted the
    /// stream label that raises the size limit, and its Raft log must replay with the same results.
    LargeEvents = 11,
    /// Adds metering, organisations, quotas, budgets, rate cards and the billing role.
    Billing = 12,
    /// The features of release 0.3, which `docs/operate/upgrading.md` lists.
    V0_3 = 13,
    /// The features of release 0.4.
    V0_4 = 14,
}

impl FeatureLevel {
    pub const fn number(self) -> u32 {
        self as u32
    }
}

/// The number of the highest level that this build knows.
pub const MAX_FEATURE_LEVEL: u32 = FeatureLevel::V0_4.number();

/// The highest level that a cluster reaches by using a feature. Later levels need `meridian upgrade finalize`.
pub const MAX_AUTOMATIC_FEATURE_LEVEL: u32 = FeatureLevel::V0_3.number();

/// Whether an upgrade awaits finalisation, given the cluster's level and the highest level that all nodes support.
pub const fn is_finalisation_pending(active_level: u32, supported_level: u32) -> bool {
    supported_level > active_level && supported_level > MAX_AUTOMATIC_FEATURE_LEVEL
}
