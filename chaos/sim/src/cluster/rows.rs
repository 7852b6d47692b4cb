//! Writes random key-value rows to logs, and checks them on the replicas that applied them.

use bytes::Bytes;
use meridian_shard::{Input, RequestId, StoreRows};
use meridian_storage::StateRow;
use meridian_types::{Seq, ShardId, TenantId};
use rand::RngExt as _;

use super::{ProcessId, SimCluster};
use crate::check::Invariant;

/// Number of distinct row keys. Small, so that most rows are soon overwritten.
const KEY_COUNT: u8 = 6;
const MAX_ROWS: u64 = 3;

/// Writes random rows through a random shard's leader.
pub(super) fn write_rows(cluster: &mut SimCluster) -> Option<()> {
    let (pid, shard) = cluster.random_leader()?;
    let number = cluster.next_id();
    let count = cluster.random_up_to(MAX_ROWS);
    let mut rows = Vec::new();
    for _ in 0..count {
        let key = vec![cluster.rng.random_range(0..KEY_COUNT)].into();
        // An empty value is a tombstone.
        let value = if cluster.chance(20) { Bytes::new() } else { number.to_string().into() };
        rows.push(StateRow { key, value });
    }
    let process = cluster.process(pid)?;
    process.next_request += 1;
    let request = RequestId(process.next_request);
    cluster.coverage.hit("operation: keep rows");
    let write = StoreRows { request, tenant: TenantId(0), payload: StateRow::encode_all(&rows) };
    cluster.step_replica(pid.node, shard, Input::StoreRows(write));
    Some(())
}

/// Checks a node's rows for `shard` against the log up to its applied mark.
pub(super) fn check_rows(cluster: &mut SimCluster, pid: ProcessId, shard: ShardId) {
    let Some(process) = cluster.process(pid) else { return };
    let has_dropped = process.hosts.get(&shard).is_some_and(|host| host.has_dropped);
    let index = process.index.clone();
    let read = index.applied(shard).and_then(|mark| {
        let applied = mark.map_or(Seq::ZERO, |mark| mark.seq);
        Ok((applied, index.state_rows(shard, &[], None, usize::MAX)?))
    });
    let (applied, rows) = match read {
        Ok(read) => read,
        Err(error) => return cluster.record_result(Invariant::CoreAssertions, Err(error.to_string())),
    };
    let holder = format!("node {}", pid.node);
    let result = cluster.checkers.rows.check_rows(&holder, (shard, applied), &rows, has_dropped);
    cluster.record_result(Invariant::RowsMatchLog, result);
}
