//! Simulates relays, through which a mirror fetches an origin's events from a third region. Also tests data residency
//! with rogue mirrors, which request a restricted shard even if their region may not store it.

use meridian_mirror::{ConnectionId, ConnectionsInput, FeedInput};
use meridian_storage::ChainHash;
use meridian_types::{NodeId, Seq, ShardId};

use super::{ProcessId, SimCluster, SimEvent, feeds};

/// Sometimes picks a node of a third region as the source of a link to `region`.
pub(super) fn pick_relay(cluster: &mut SimCluster, pid: ProcessId, region: usize) -> Option<NodeId> {
    let relay_percent = cluster.topology_plan.as_ref()?.relay_chance_percent;
    if cluster.faults_stopped || !cluster.percent_chance(relay_percent) {
        return None;
    }
    let linked_regions: Vec<usize> = cluster.process(pid)?.links.keys().copied().collect();
    let relays =
        cluster.nodes.values().filter(|node| node.region != region && linked_regions.contains(&node.region));
    let relays: Vec<NodeId> = relays.map(|node| node.id).collect();
    cluster.pick_random(&relays)
}

/// Returns whether a link's connection leads to a relay region and not to the origin.
pub(super) fn is_connection_relayed(cluster: &SimCluster, connection: u64) -> bool {
    cluster.connections.get(&connection).is_some_and(|connection| {
        connection
            .region_and_connection_id
            .is_some_and(|(region, _)| region != SimCluster::region_of(connection.source_process.node))
    })
}

/// Handles a link's new main connection. A connection to a relay is closed after a while, so that the link tries the
/// origin again. As in production, the link closes its extra connections to all other regions.
pub(super) fn on_main_connection_opened(
    cluster: &mut SimCluster,
    pid: ProcessId,
    region: usize,
    connection: u64,
) {
    if is_connection_relayed(cluster, connection) {
        cluster.coverage.record_hit("link: connected to a relay");
        close_connection_later(cluster, connection);
    }
    let Some(source) = cluster.connections.get(&connection).map(|connection| connection.source_process.node)
    else {
        return;
    };
    let Some(link) = cluster.process(pid).and_then(|process| process.links.get(&region)) else { return };
    let open_nodes = link.open_connections.keys().filter_map(|id| match id {
        ConnectionId::Extra(node) => Some(node),
        ConnectionId::Main => None,
    });
    let nodes = open_nodes.chain(link.pending_connection_attempts.keys()).copied();
    let is_elsewhere = |node: &NodeId| SimCluster::region_of(*node) != SimCluster::region_of(source);
    for node in nodes.filter(is_elsewhere).collect::<Vec<_>>() {
        cluster.step_link(pid, region, ConnectionsInput::CloseExtraConnection(node));
    }
}

fn close_connection_later(cluster: &mut SimCluster, connection: u64) {
    let delay_us = 300_000 + cluster.random_up_to(3_000_000);
    cluster.schedule_after(delay_us, SimEvent::CloseConnection(connection));
}

/// Lets a random node fetch a restricted shard from another region, as a mirror or a repair would. The fetch stays open
/// for a while, so the node's region may lose the right to store the shard meanwhile.
pub(super) fn attempt_restricted_shard_fetch(cluster: &mut SimCluster) -> Option<()> {
    let mut sources: Vec<(NodeId, ShardId)> = Vec::new();
    for node in cluster.nodes.values() {
        let shards = node.process.iter().flat_map(|process| process.shard_hosts.keys().copied());
        let restricted_shards = shards.filter(|shard| cluster.checkers.residency.is_restricted(*shard));
        sources.extend(restricted_shards.map(|shard| (node.id, shard)));
    }
    let (source, shard) = cluster.pick_random(&sources)?;
    let mirrors = cluster.nodes.values().filter(|node| node.region != SimCluster::region_of(source));
    let mirrors: Vec<NodeId> = mirrors.map(|node| node.id).collect();
    let mirror = cluster.pick_random(&mirrors).and_then(|node| cluster.running_process(node))?;
    let connection = cluster.open_connection(mirror, source, None)?;
    let source = cluster.running_process(source)?;
    let mark = feeds::source_position(cluster.process(source)?.shard_hosts.get(&shard)?);
    let through_seq =
        Some(mark.last_readable_seq).filter(|seq| *seq > Seq::ZERO && cluster.percent_chance(30));
    cluster.coverage.record_hit(match through_seq {
        Some(_) => "residency: a rogue node requests a repair",
        None => "residency: a rogue mirror fetches a shard",
    });
    let fetch = FeedInput::Fetch {
        shard,
        from_seq: Seq(1),
        through_seq,
        prev_chain_hash: ChainHash::GENESIS,
        source_position: Some(mark),
    };
    feeds::step_feed_session(cluster, connection, FeedInput::CreditGranted(1 << 20));
    feeds::step_feed_session(cluster, connection, fetch);
    cluster.schedule_after(0, SimEvent::FeedSessionTick(connection, 1));
    close_connection_later(cluster, connection);
    Some(())
}
