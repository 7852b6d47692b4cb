//! Tests the replication of state rows in the simulation. Writes random keys and values to shard logs, and checks them
//! on the replicas that applied them.

use bytes::Bytes;
use meridian_metadata::catalog::ShardWriteKind;
use meridian_shard::{ReplicaInput, RequestId, StoreStateRowsRequest};
use meridian_storage::StateRow;
use meridian_types::{Seq, ShardId, TenantId};
use rand::RngExt as _;

use super::{ProcessId, SimCluster};
use crate::check::Invariant;

/// Number of distinct row keys. Small, so that most rows are soon overwritten.
const ROW_KEY_COUNT: u8 = 6;
const MAX_ROWS_PER_FRAME: u64 = 3;

/// Writes random state rows to a random shard, through the shard's leader.
pub(super) fn write_random_state_rows(cluster: &mut SimCluster) -> Option<()> {
    let (pid, shard) = cluster.random_leader()?;
    if !cluster.accepts_write(pid.node, shard, ShardWriteKind::Internal) {
        return None;
    }
    let unique_value = cluster.next_id();
    let row_count = cluster.random_up_to(MAX_ROWS_PER_FRAME);
    let mut rows = Vec::new();
    for _ in 0..row_count {
        let key = vec![cluster.rng.random_range(0..ROW_KEY_COUNT)].into();
        // An empty value is a tombstone.
        let value = if cluster.percent_chance(20) { Bytes::new() } else { unique_value.to_string().into() };
        rows.push(StateRow { key, value });
    }
    let process = cluster.process(pid)?;
    process.last_request_id += 1;
    let request_id = RequestId(process.last_request_id);
    cluster.coverage.record_hit("operation: keep rows");
    let store_rows_request =
        StoreStateRowsRequest { request_id, tenant: TenantId(0), payload: StateRow::encode_all(&rows) };
    cluster.step_replica(pid.node, shard, ReplicaInput::StoreStateRows(store_rows_request));
    Some(())
}

/// Checks that a node's indexed state rows for `shard` match the rows written by the shard's log up to the node's last
/// applied seq.
pub(super) fn check_state_rows(cluster: &mut SimCluster, pid: ProcessId, shard: ShardId) {
    let Some(process) = cluster.process(pid) else { return };
    let has_dropped_frames = process.shard_hosts.get(&shard).is_some_and(|host| host.has_dropped_frames);
    let index = process.index.clone();
    let read_result = index.last_applied_frame(shard).and_then(|mark| {
        let applied_seq = mark.map_or(Seq::ZERO, |mark| mark.seq);
        Ok((applied_seq, index.state_rows(shard, &[], None, usize::MAX)?))
    });
    let (applied_seq, rows) = match read_result {
        Ok(seq_and_rows) => seq_and_rows,
        Err(error) => return cluster.record_result(Invariant::NoAssertionFails, Err(error.to_string())),
    };
    let replica_name = format!("node {}", pid.node);
    let result = cluster.checkers.row_checker.check_rows(
        &replica_name,
        (shard, applied_seq),
        &rows,
        has_dropped_frames,
    );
    cluster.record_result(Invariant::StateRowsMatchLog, result);
}
