//! Simulates `meridian link pause`, `resume` and `set`, and passes the settings to the links' state machines.

use std::collections::BTreeMap;

use meridian_metadata::catalog::{CatalogChange, UpdateLink};
use meridian_mirror::{LinkControls, LinkRestriction};
use meridian_storage::Frame;
use meridian_types::mutant::{self, Mutant};
use meridian_types::{Priority, ShardId, ShardNo};
use meridian_wire::v1::LinkUpdate;

use super::{CLOCK_START_MS, ProcessId, SimCluster};
use crate::catalog_rows::region_id;
use crate::check::Invariant;

/// The bandwidth limits to choose from, in bytes per second. Only the last one exceeds the write rate of most runs.
const LINK_LIMITS_BYTES_PER_SEC: [u64; 3] = [1_024, 3_000, 10_000];
/// Bytes that a node's sources may send beyond their credit, because they send whole frames.
const MAX_BYTES_BEYOND_CREDIT: u64 = 3_000;
/// Additional bytes that a source may send beyond its credit for a high-priority stream.
const HIGH_PRIORITY_BYTES_BEYOND_CREDIT: u64 = 256 * 1024;

/// Resumes a random link if it is paused. Otherwise pauses it, either indefinitely or until a random time.
pub(super) fn pause_or_resume_random_link(cluster: &mut SimCluster) -> Option<()> {
    let link = pick_random_link(cluster)?;
    let is_paused = cluster.catalog.state.link_settings(region_id(link.0), region_id(link.1)).pause.is_some();
    let end_ms = CLOCK_START_MS + (cluster.now_us + cluster.random_up_to(5_000_000)) / 1000;
    let paused_until_ms = (!is_paused && cluster.percent_chance(50)).then_some(end_ms);
    update_link_settings(
        cluster,
        link,
        LinkUpdate { paused: Some(!is_paused), paused_until_ms, ..LinkUpdate::default() },
    )
}

/// Sets, changes or removes the limit of a random link.
pub(super) fn change_random_link_limit(cluster: &mut SimCluster) -> Option<()> {
    let link = pick_random_link(cluster)?;
    let limit = cluster.pick_random(&LINK_LIMITS_BYTES_PER_SEC).filter(|_| cluster.percent_chance(85));
    set_link_limit(cluster, link, limit)
}

/// Lifts the link pauses and bandwidth limits that would keep the cluster from recovering in time.
pub(super) fn lift_link_limits_blocking_recovery(cluster: &mut SimCluster) {
    let has_slow_clock = cluster.nodes.values().any(|node| node.clock_skew_ms < 0);
    for link in all_links(cluster) {
        let settings = cluster.catalog.state.link_settings(region_id(link.0), region_id(link.1));
        if settings.pause.is_some_and(|pause| pause.until.is_none() || has_slow_clock) {
            update_link_settings(cluster, link, LinkUpdate { paused: Some(false), ..LinkUpdate::default() });
        }
        if settings.max_bytes_per_second.is_some_and(|limit| limit < LINK_LIMITS_BYTES_PER_SEC[2]) {
            set_link_limit(cluster, link, None);
        }
    }
}

/// Returns the origin and destination of every link.
fn all_links(cluster: &SimCluster) -> Vec<(usize, usize)> {
    let regions = cluster.non_removed_regions();
    let pairs = regions.iter().flat_map(|from| regions.iter().map(move |to| (*from, *to)));
    pairs.filter(|(from, to)| from != to).collect()
}

fn pick_random_link(cluster: &mut SimCluster) -> Option<(usize, usize)> {
    cluster.pick_random(&all_links(cluster))
}

fn set_link_limit(cluster: &mut SimCluster, link: (usize, usize), limit: Option<u64>) -> Option<()> {
    cluster.checkers.link_limits.record_limit(link, limit);
    let remove_limit = limit.is_none();
    update_link_settings(
        cluster,
        link,
        LinkUpdate { max_bytes_per_second: limit, remove_limit, ..LinkUpdate::default() },
    )
}

fn update_link_settings(
    cluster: &mut SimCluster,
    (from, to): (usize, usize),
    update: LinkUpdate,
) -> Option<()> {
    cluster
        .trace
        .write_line(cluster.now_us, format_args!("the link from region {from} to {to} gets {update:?}"));
    let change = UpdateLink { from_region: region_id(from), to_region: region_id(to), update };
    cluster.commit_catalog_change(CatalogChange::UpdateLink(change)).map(drop)
}

/// Passes the settings in a node's catalog to its link from `region` and to that link's sources, as the link task does.
pub(super) fn refresh_link_settings(cluster: &mut SimCluster, pid: ProcessId, region: usize) -> Option<()> {
    let node = cluster.nodes.get(&pid.node).filter(|_| cluster.topology_plan.is_some())?;
    let now = cluster.wall_clock(pid.node);
    let settings = node.catalog.link_settings(region_id(region), node.origin.region);
    let priorities: BTreeMap<ShardNo, Priority> = cluster
        .client_stream_shards
        .iter()
        .map(|no| (no, node.catalog.priority_of(no)))
        .filter(|(no, priority)| {
            *priority != Priority::Normal && node.catalog.may_store_shard(node.origin.region, *no)
        })
        .collect();
    // Nodes exchange their bandwidth demands in heartbeats. Here, unlike in production, demands cross network
    // partitions.
    let peers = cluster.nodes.values().filter(|peer| peer.region == node.region && peer.id != node.id);
    let peer_links = peers.filter_map(|peer| peer.process.as_ref()?.links.get(&region));
    let controls = LinkControls {
        is_paused: settings.is_paused(now),
        recovery_targets: node.catalog.recovery_targets(node.origin),
        max_bytes_per_second: settings.max_bytes_per_second,
        priorities: priorities.clone(),
        peer_bandwidth_demands: peer_links.map(|link| link.state_machine.bandwidth_demand()).collect(),
    };
    let credit_bytes = cluster.randomised_config.link_credit_bytes;
    let link = cluster.process(pid)?.links.get_mut(&region)?;
    if link.limit_bytes_per_sec != controls.max_bytes_per_second && !link.open_connections.is_empty() {
        link.credit_bytes_granted_before_limit = credit_bytes;
    }
    (link.is_paused, link.limit_bytes_per_sec) = (controls.is_paused, controls.max_bytes_per_second);
    link.state_machine.set_controls(controls);
    let control = link.state_machine.status(now).restriction;
    let connections = link.open_connections.iter();
    let message_limits: Vec<(u64, Option<u64>)> = connections
        .map(|(id, connection)| (*connection, link.state_machine.max_message_bytes(*id)))
        .collect();
    if control != LinkRestriction::None {
        cluster.coverage.record_hit(format!("link: {control:?}"));
    }
    for (connection, max_message_bytes) in message_limits {
        let source = cluster.connections.get(&connection)?.source_process;
        let feed = &mut cluster.process(source)?.feed_sessions.get_mut(&connection)?.feed;
        feed.set_priorities(priorities.clone());
        feed.set_max_message_bytes(max_message_bytes);
    }
    Some(())
}

/// Charges frames that have arrived on a link against its limit, and checks that the limit holds.
pub(super) fn record_link_transfer(
    cluster: &mut SimCluster,
    pid: ProcessId,
    region: usize,
    frames: &[Frame],
) -> Option<()> {
    let bytes: u64 = frames.iter().map(|frame| frame.encoded_len() as u64).sum();
    let now = cluster.wall_clock(pid.node);
    let link = cluster.process(pid)?.links.get_mut(&region)?;
    if !mutant::is(Mutant::LimitNotCharged) {
        link.state_machine.record_transfer(bytes, bytes, now);
    }
    let (limit, exempt_bytes) =
        (link.limit_bytes_per_sec?, bytes.min(link.credit_bytes_granted_before_limit));
    link.credit_bytes_granted_before_limit -= exempt_bytes;
    let local_region = SimCluster::region_of(pid.node);
    let has_reserve =
        cluster.catalog.state.priority_of(ShardNo(cluster.client_stream_shards.first)) == Priority::High;
    let node_count = cluster.nodes.values().filter(|node| node.region == local_region).count() as u64;
    let overdraft_bytes =
        node_count * (MAX_BYTES_BEYOND_CREDIT + u64::from(has_reserve) * HIGH_PRIORITY_BYTES_BEYOND_CREDIT);
    let result = cluster.checkers.link_limits.check_received(
        (region, local_region),
        limit,
        (bytes - exempt_bytes, overdraft_bytes),
        cluster.now_us,
    );
    cluster.record_result(Invariant::LinkPauseAndLimitHold, result);
    Some(())
}

/// Checks that a link is not paused when it appends frames. Frames that a restored region recovers are exempt.
pub(super) fn check_link_not_paused(cluster: &mut SimCluster, pid: ProcessId, region: usize, shard: ShardId) {
    if shard.origin.is_past(cluster.node_origin(pid.node)) {
        return;
    }
    if cluster.process(pid).and_then(|process| process.links.get(&region)).is_some_and(|link| link.is_paused)
    {
        let message =
            format!("node {} appends frames from region {region}, although that link is paused", pid.node);
        cluster.record_result(Invariant::LinkPauseAndLimitHold, Err(message));
    }
}
