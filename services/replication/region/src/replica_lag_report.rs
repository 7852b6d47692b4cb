//! Checks whether this node's replicas keep up with their leaders, for its heartbeats.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_driver::Heartbeat;
use meridian_types::{Seq, ShardId};
use meridian_wire::v1;
use tokio::time::Instant;

use crate::region::Region;

/// A replica lags if it has not applied what its leader reported at the previous check.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Lists this node's lagging replicas in its heartbeat. `received` has the last heartbeat of each node.
pub(crate) fn add_to_heartbeat<'a>(
    region: &Region,
    received: impl Iterator<Item = &'a Heartbeat>,
    heartbeat: &mut v1::NodeHeartbeat,
) {
    let (node, placement) = (region.0.identity.node, region.placement());
    if placement.zones().of(node).is_some()
        && let Some(host) = region.0.shard_host.get()
    {
        let mut local = region.0.replica_lag.local.lock();
        if local.checked_at.is_none_or(|checked_at| checked_at.elapsed() >= CHECK_INTERVAL) {
            let mut leader_seqs = BTreeMap::<ShardId, Seq>::new();
            for report in received.filter(|peer| region.is_live(peer.node)).flat_map(|peer| &peer.led_shards)
            {
                let seq = leader_seqs.entry(report.shard).or_default();
                *seq = report.durable_seq.max(*seq);
            }
            let previous = std::mem::take(&mut local.by_shard);
            for replica in host.all_shards() {
                let shard = replica.id;
                if placement.shard(shard).is_some_and(|row| row.is_voter(node) || row.learner == Some(node)) {
                    let applied_seq = region.serves_reads(shard).then(|| replica.progress().applied_seq);
                    let check = previous.get(&shard).copied().unwrap_or_default();
                    local.by_shard.insert(shard, check.next(applied_seq, leader_seqs.get(&shard).copied()));
                }
            }
            local.checked_at = Some(Instant::now());
        }
        let lagging = local.by_shard.iter().filter(|(_, check)| check.is_lagging());
        heartbeat.lagging_shards = lagging.map(|(shard, _)| (*shard).into()).collect();
        heartbeat.reports_lag = true;
    }
    region.0.replica_lag.record_heartbeat(node, heartbeat);
}
