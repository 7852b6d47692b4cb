//! Simulates an operator who changes the cluster's topology, and the background tasks that finish those changes.

use meridian_metadata::catalog::{RegionState, ShardSetMembership};
use meridian_types::ShardNo;

use super::{SimCluster, SimEvent, departures, link_controls, regions, relays, stream_regions};
use crate::catalog_rows::region_index;
use crate::topology::TopologyChange;

/// Interval at which background tasks check whether a change can advance, in µs.
const TOPOLOGY_POLL_INTERVAL_US: u64 = 150_000;

/// Starts the operator, unless the run's topology is fixed. Runs before any node exists.
pub(super) fn start_topology_changes(cluster: &mut SimCluster) {
    let Some(plan) = cluster.topology_plan.clone() else { return };
    cluster.trace.write_line(0, format_args!("{plan:?}"));
    if plan.is_stream_restricted {
        stream_regions::create_restricted_stream(cluster);
    }
    cluster.schedule_after(1_500_000, SimEvent::ChangeTopology);
    cluster.schedule_after(0, SimEvent::AdvanceTopologyChanges);
}

pub(super) fn make_random_topology_change(cluster: &mut SimCluster) {
    let Some(plan) = cluster.topology_plan.clone().filter(|_| !cluster.faults_stopped) else { return };
    let delay_us = 1 + cluster.random_up_to(2 * plan.change_interval_us);
    cluster.schedule_after(delay_us, SimEvent::ChangeTopology);
    let Some(change) = cluster.pick_random(&plan.allowed_changes) else { return };
    let outcome = match change {
        TopologyChange::AddRegion => regions::add_region(cluster),
        TopologyChange::AddRegionToStream => stream_regions::add_region_to_stream(cluster),
        TopologyChange::RemoveRegionFromStream => stream_regions::remove_region_from_stream(cluster),
        TopologyChange::RemoveRegion => departures::remove_region(cluster),
        TopologyChange::ForceRemoveRegion => departures::force_remove_region(cluster),
        TopologyChange::PauseLink => link_controls::pause_or_resume_random_link(cluster),
        TopologyChange::ThrottleLink => link_controls::change_random_link_limit(cluster),
    };
    if outcome.is_some() {
        cluster.fault_count += 1;
        cluster.coverage.record_hit(format!("topology: {change:?}"));
    }
}

pub(super) fn advance_topology_changes(cluster: &mut SimCluster) {
    cluster.schedule_after(TOPOLOGY_POLL_INTERVAL_US, SimEvent::AdvanceTopologyChanges);
    regions::activate_joining_regions(cluster);
    departures::advance_region_departures(cluster);
    move_producers_to_writable_regions(cluster);
    if !cluster.faults_stopped && cluster.percent_chance(15) {
        relays::attempt_restricted_shard_fetch(cluster);
    }
}

/// Returns the regions that accept the clients' batches. The catalog must ensure that there is one.
fn writable_regions(cluster: &SimCluster) -> Vec<usize> {
    let mut regions = stream_regions::regions_with_membership(cluster, Some(ShardSetMembership::Active));
    regions.retain(|region| !cluster.is_region_leaving(*region));
    regions
}

/// Moves producers out of regions that reject their batches, as a failover publisher does. A producer may stay for a
/// while, and now and then one moves without need, so that added regions have producers too.
fn move_producers_to_writable_regions(cluster: &mut SimCluster) {
    let writable_regions = writable_regions(cluster);
    for producer in 0..cluster.randomised_config.producer_count {
        let must_move = !writable_regions.contains(&cluster.clients.region_of(producer));
        let move_percent = if must_move { 15 } else { u32::from(!cluster.faults_stopped) };
        if cluster.percent_chance(move_percent)
            && let Some(region) = cluster.pick_random(&writable_regions)
        {
            cluster.move_producer(producer, region);
        }
    }
}

/// Describes each change that is still in progress.
pub(super) fn unfinished_topology_changes(cluster: &SimCluster) -> Vec<String> {
    let (catalog, mut problems) = (&cluster.catalog.state, Vec::new());
    for row in catalog.regions() {
        let region = region_index(row.id);
        if matches!(row.state, RegionState::Joining | RegionState::Draining) {
            problems.push(format!("region {region} is {}", row.state));
        }
        if row.state == RegionState::Removed && cluster.nodes.values().any(|node| node.region == region) {
            problems.push(format!("removed region {region} still has nodes"));
        }
        if catalog.shard_set_membership(row.id, ShardNo(cluster.client_stream_shards.first))
            == Some(ShardSetMembership::Draining)
        {
            problems.push(format!("region {region} is still leaving the stream"));
        }
    }
    problems
}
