//! Defines [`Admin`], the state of the administrative services. Its methods are in the other modules of this crate.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;

use meridian_gateway::Gateway;
use meridian_groups::manager::GroupManager;
use meridian_metadata::PlacementHandle;
use meridian_metering::billing::state::BillingManager;
use meridian_reads::context::NodeContext;
use meridian_reads::reads::ReadRouter;
use meridian_types::{NodeId, RegionId};
use meridian_wire::v1::consequence::Kind;
use parking_lot::Mutex;

use crate::gap_holders::RegionsByGapCache;
use crate::unreachable_addresses::UnreachableAddresses;

/// The gRPC addresses of the nodes in other regions, keyed by extra listener name and then by node.
type EndpointsByListener = Mutex<BTreeMap<String, BTreeMap<NodeId, String>>>;

#[derive(Default)]
struct AdminState {
    regions_by_gap: RegionsByGapCache,
    unreachable_addresses: UnreachableAddresses,
    remote_endpoints_by_listener: EndpointsByListener,
    unreachable_home_regions: Mutex<BTreeSet<RegionId>>,
    long_dry_run_lock: tokio::sync::Mutex<()>,
}

/// Manages streams, nodes and shards, and reports the state of the cluster. Cheap to clone.
#[derive(Clone)]
pub struct Admin {
    groups: GroupManager,
    billing: BillingManager,
    state: Arc<AdminState>,
}

impl Admin {
    pub fn new(groups: GroupManager, billing: BillingManager) -> Self {
        Self { groups, billing, state: Arc::default() }
    }

    /// Returns a clone of this `Admin` that acts on behalf of the client authenticated in `gateway`.
    pub fn with_gateway(&self, gateway: Gateway) -> Self {
        let billing = self.billing.with_gateway(gateway.clone());
        Self { groups: self.groups.with_gateway(gateway), billing, state: self.state.clone() }
    }

    /// See [`Gateway::outside_dry_run`].
    pub(crate) fn outside_dry_run(&self) -> Self {
        self.with_gateway(self.gateway().outside_dry_run())
    }

    /// Returns the `Admin` for a call that has a `dry_run` field of its own, and sets that field in a dry run.
    pub(crate) fn with_own_dry_run(&self, dry_run: &mut bool) -> Self {
        *dry_run |= self.is_dry_run();
        self.outside_dry_run()
    }

    pub(crate) fn is_dry_run(&self) -> bool {
        self.gateway().dry_run().is_some()
    }

    /// Adds a consequence if this is a dry run. `effect` completes "OBJECT will …".
    pub(crate) fn report_consequence(&self, kind: Kind, object: &str, effect: &str) {
        if let Some(dry_run) = self.gateway().dry_run() {
            dry_run.report(kind, object, effect);
        }
    }

    /// Returns this region's placement group, or its fork in a dry run.
    pub(crate) fn placement_group(&self) -> &PlacementHandle {
        self.gateway().dry_run().map_or(self.region().placement_group(), |dry_run| &dry_run.placement)
    }

    pub(crate) fn long_dry_run_lock(&self) -> &tokio::sync::Mutex<()> {
        &self.state.long_dry_run_lock
    }

    pub fn gateway(&self) -> &Gateway {
        self.groups.gateway()
    }

    pub fn reads(&self) -> &ReadRouter {
        self.gateway().reads()
    }

    pub fn billing(&self) -> &BillingManager {
        &self.billing
    }

    pub fn groups(&self) -> &GroupManager {
        &self.groups
    }

    pub fn regions_by_gap(&self) -> &RegionsByGapCache {
        &self.state.regions_by_gap
    }

    pub fn unreachable_addresses(&self) -> &UnreachableAddresses {
        &self.state.unreachable_addresses
    }

    /// Returns the regions that failed this node's last probe for automatic failover.
    pub(crate) fn unreachable_home_regions(&self) -> &Mutex<BTreeSet<RegionId>> {
        &self.state.unreachable_home_regions
    }

    pub(crate) fn remote_endpoints_by_listener(&self) -> &EndpointsByListener {
        &self.state.remote_endpoints_by_listener
    }
}

impl Deref for Admin {
    type Target = NodeContext;

    fn deref(&self) -> &NodeContext {
        self.gateway()
    }
}
