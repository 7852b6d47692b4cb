//! Defines `GroupManager`, the shared state of the group service. Other modules add its methods.

use std::collections::BTreeMap;
use std::ops::Deref;

use meridian_coordination::stored::GroupId;
use meridian_gateway::Gateway;
use meridian_metadata::catalog::FeatureLevel;
use meridian_reads::context::NodeContext;
use meridian_reads::erased_arc::ErasedArc;
use meridian_reads::reads::ReadRouter;
use meridian_types::{Lane, Offset, RegionId};
use meridian_wire::v1::consequence::Kind;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::rejection_log::RejectionLogger;
use crate::runtime::catch_up::CatchUpEstimator;
use crate::runtime::coordinator::Coordinators;
use crate::runtime::home_nodes::HomeNodeSelector;
use crate::runtime::last_stored::LatestHlcReader;

/// The offset that each unfinished search for a consumer's next event has reached, by the position at which it started.
type LagScanProgress = Mutex<BTreeMap<(Lane, Offset), Offset>>;

struct GroupManagerState {
    coordinators: Coordinators,
    row_compaction_lock: tokio::sync::RwLock<()>,
    home_node_selector: HomeNodeSelector,
    silent_regions: Mutex<BTreeMap<RegionId, Instant>>,
    catch_up_estimator: CatchUpEstimator,
    lag_scan_progress: LagScanProgress,
    rejection_logger: RejectionLogger,
}

/// Coordinates the groups, queues and transactions of the shards that this node leads, and forwards other requests.
/// Cheap to clone.
#[derive(Clone)]
pub struct GroupManager {
    gateway: Gateway,
    state: ErasedArc<GroupManagerState>,
}

impl GroupManager {
    /// Creates the manager. `max_bytes` limits the total memory of all groups and queues that this node coordinates.
    pub fn new(gateway: Gateway, max_bytes: u64) -> Self {
        let latest_hlcs = LatestHlcReader::new(gateway.shard_host().clone(), gateway.catalog().clone());
        let state = GroupManagerState {
            coordinators: Coordinators::new(gateway.shared_clock(), latest_hlcs, max_bytes),
            row_compaction_lock: tokio::sync::RwLock::default(),
            home_node_selector: HomeNodeSelector::default(),
            silent_regions: Mutex::default(),
            catch_up_estimator: CatchUpEstimator::default(),
            lag_scan_progress: LagScanProgress::default(),
            rejection_logger: RejectionLogger::default(),
        };
        Self { gateway, state: ErasedArc::new(state) }
    }

    /// Returns a manager for the node's own work, which needs no permission and is not audited.
    pub fn for_internal_caller(&self) -> Self {
        self.with_gateway(self.gateway.for_internal_caller())
    }

    /// Returns a manager that shares this manager's state, but acts for the caller of `gateway`.
    pub fn with_gateway(&self, gateway: Gateway) -> Self {
        Self { gateway, state: self.state.clone() }
    }

    /// Whether the cluster may store handovers. Release 0.3.0 would ignore one, and keep the group active.
    pub(crate) fn supports_handovers(&self) -> bool {
        self.catalog().state().has_feature_level(FeatureLevel::V0_4)
    }

    /// Adds a consequence if this is a dry run. `effect` completes "GROUP will …".
    pub(crate) fn report_consequence(&self, id: &GroupId, is_queue: bool, kind: Kind, effect: &str) {
        let catalog = self.catalog().state();
        if let Some(dry_run) = self.gateway.dry_run()
            && let Some((tenant, stream)) = catalog.tenant(id.tenant).zip(catalog.stream(id.stream))
        {
            let noun = if is_queue { "queue" } else { "group" };
            dry_run.report(kind, &format!("{noun} {}/{}@{}", tenant.name, stream.name, id.name), effect);
        }
    }

    pub fn gateway(&self) -> &Gateway {
        &self.gateway
    }

    pub fn reads(&self) -> &ReadRouter {
        self.gateway().reads()
    }

    pub fn coordinators(&self) -> &Coordinators {
        &self.state.coordinators
    }

    /// Held while a shard's rows are rewritten and purged. A stream's move shares it, because it overwrites rows.
    pub fn row_compaction_lock(&self) -> &tokio::sync::RwLock<()> {
        &self.state.row_compaction_lock
    }

    pub(crate) fn home_node_selector(&self) -> &HomeNodeSelector {
        &self.state.home_node_selector
    }

    /// The time until which each region is left out of the searches for a missing group.
    pub(crate) fn silent_regions(&self) -> &Mutex<BTreeMap<RegionId, Instant>> {
        &self.state.silent_regions
    }

    pub fn catch_up_estimator(&self) -> &CatchUpEstimator {
        &self.state.catch_up_estimator
    }

    pub(crate) fn lag_scan_progress(&self) -> &LagScanProgress {
        &self.state.lag_scan_progress
    }

    pub fn rejection_logger(&self) -> &RejectionLogger {
        &self.state.rejection_logger
    }
}

impl Deref for GroupManager {
    type Target = NodeContext;

    fn deref(&self) -> &NodeContext {
        self.gateway()
    }
}
