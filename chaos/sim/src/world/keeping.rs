//! Writes random key-value rows to logs, and checks them on the replicas that applied them.

use bytes::Bytes;
use meridian_shard::{Input, Keep, RequestId};
use meridian_storage::KeptRow;
use meridian_types::{Seq, ShardId, TenantId};
use rand::RngExt as _;

use super::{At, World};
use crate::check::Law;

/// Number of distinct keys. Small, so that most frames are soon superseded.
const KEYS: u8 = 6;
/// Maximum number of rows in a frame.
const ROWS: u64 = 3;

/// Writes random rows through a random shard's leader.
pub(super) fn keep(world: &mut World) -> Option<()> {
    let (at, shard) = world.some_leader()?;
    let number = world.number();
    let count = world.some(ROWS);
    let mut rows = Vec::new();
    for _ in 0..count {
        let key = vec![world.rng.random_range(0..KEYS)].into();
        // An empty value is a tombstone.
        let value = if world.chance(20) { Bytes::new() } else { number.to_string().into() };
        rows.push(KeptRow { key, value });
    }
    let process = world.process(at)?;
    process.next_request += 1;
    let request = RequestId(process.next_request);
    world.met.met("operation: keep rows");
    let keep = Keep { request, tenant: TenantId(0), payload: KeptRow::payload(&rows) };
    world.step(at.node, shard, Input::Keep(keep));
    Some(())
}

/// Checks a node's rows for `shard` against the log up to its applied mark.
pub(super) fn look_at_rows(world: &mut World, at: At, shard: ShardId) {
    let Some(process) = world.process(at) else { return };
    let has_dropped = process.hosts.get(&shard).is_some_and(|host| host.has_dropped);
    let index = process.index.clone();
    let read = index.applied(shard).and_then(|mark| {
        let applied = mark.map_or(Seq::ZERO, |mark| mark.seq);
        Ok((applied, index.kept(shard, &[], None, usize::MAX)?))
    });
    let (applied, rows) = match read {
        Ok(read) => read,
        Err(error) => return world.judge(Law::OwnChecks, Err(error.to_string())),
    };
    let who = format!("node {}", at.node);
    let verdict = world.laws.rows.has(&who, (shard, applied), &rows, has_dropped);
    world.judge(Law::KeptRows, verdict);
}
