//! Reports, and during a switch fences, the source and target shards that this node leads.

use futures::future::try_join_all;
use meridian_coordination::content_key::{CONTENT_KEY_ROW_PREFIX, ContentKey, content_key_prefix};
use meridian_reads::local_replicas::run_blocking;
use meridian_region::diverged_shards;
use meridian_shard::lane_keys;
use meridian_storage::StateRow;
use meridian_storage::partition_barrier::{BarrierRowKind, copy_fence_row, move_fence_rows};
use meridian_types::{ShardId, StreamId, TenantId};
use meridian_wire::{ApiError, v1};

use super::layout::{LaneRoute, MoveLayout, blocked};
use super::step_io::{local_leader, row_to_wire, wait_until_applied};
use crate::admin::Admin;

pub(super) async fn survey_led_shards(
    admin: &Admin,
    layout: &MoveLayout,
    includes_state: bool,
) -> Result<v1::CopyResult, ApiError> {
    let (stream, local) = (layout.row.id, admin.shard_host().local_origin());
    let mut shards = layout.shards_in(local.region);
    shards.retain(|shard| local_leader(admin, *shard).is_ok());
    if let Some(revision) = layout.switch_revision {
        let mut fences = Vec::new();
        for &shard in shards.iter().filter(|shard| shard.origin == local) {
            fences.push(fence(admin, shard, stream, revision));
        }
        try_join_all(fences).await?;
    }
    // No stream has this ID. The call only confirms the leaders, which have then applied all committed frames.
    let (_, unconfirmed) = admin.reads().confirm_local_extents(StreamId(0), &shards).await?;
    shards.retain(|shard| !unconfirmed.contains(shard));
    let sources: Vec<ShardId> =
        shards.iter().copied().filter(|shard| layout.source_shards.contains(shard)).collect();
    let mut result =
        v1::CopyResult { obstacle: find_obstacle(admin, layout, &sources).await?, ..Default::default() };
    if layout.switch_revision.is_none()
        && let Ok(free_bytes) = admin.shard_host().free_bytes()
    {
        let free_bytes = if admin.shard_host().is_disk_full() { 0 } else { free_bytes };
        let (placement, node) = (admin.region().placement(), admin.local_node().node);
        let hosted = layout
            .target_shards
            .iter()
            .filter(|shard| placement.shard(**shard).is_some_and(|row| row.involves_node(node)));
        (result.hosted_shards, result.free_bytes) =
            (hosted.map(|shard| v1::ShardRef::from(*shard)).collect(), free_bytes);
    }
    let seqs: Vec<u64> = shards
        .iter()
        .map(|shard| admin.shard_host().get(*shard).map_or(0, |replica| replica.progress().applied_seq.0))
        .collect();
    let (reader, routes) =
        (admin.shard_host().reader().stored(), Vec::from_iter(layout.routes.values().copied()));
    // Older content keys name no stream, because their shard had only one.
    let may_have_legacy_keys = includes_state && layout.row.generation() == 0;
    let prefixes = [
        BarrierRowKind::EraFence.stream_prefix(stream),
        BarrierRowKind::Barrier.stream_prefix(stream),
        content_key_prefix(stream),
    ];
    run_blocking(move || {
        for LaneRoute { lane, source, source_shard, target, target_shard } in routes {
            for (stored, shard, ends) in
                [(source, source_shard, &mut result.lanes), (target, target_shard, &mut result.copies)]
            {
                if !shards.contains(&shard) {
                    continue;
                }
                let last_key_page = lane_keys(&reader, shard, stored).last_page_number()?;
                if let Some(state) = reader.lane_state(stored)? {
                    let (end, published_bytes) =
                        (state.end_offset.0, reader.published_bytes(stored, &state)?);
                    let stable = reader.last_stable_offset(stored, &state)?;
                    ends.push(v1::CopyLane {
                        lane: Some(lane.into()),
                        end,
                        published_bytes,
                        last_hlc: state.last_hlc.0,
                        retained_bytes: state.total_bytes.saturating_sub(state.dropped_bytes),
                        stable_offset: if stable > state.start_offset { stable.0 } else { 0 },
                        last_key_page,
                        ..Default::default()
                    });
                } else if last_key_page > 0 {
                    ends.push(v1::CopyLane { lane: Some(lane.into()), last_key_page, ..Default::default() });
                }
            }
        }
        for (shard, seq) in shards.into_iter().zip(seqs) {
            let mut rows = Vec::new();
            for prefix in prefixes.iter().filter(|_| includes_state && sources.contains(&shard)) {
                rows.extend(reader.state_rows(shard, prefix, None, usize::MAX)?.into_iter().map(row_to_wire));
            }
            if may_have_legacy_keys && sources.contains(&shard) {
                let stored = reader.state_rows(shard, &CONTENT_KEY_ROW_PREFIX, None, usize::MAX)?;
                let keys = stored.iter().filter_map(ContentKey::from_legacy_row);
                rows.extend(keys.map(|key| row_to_wire(key.to_row(stream))));
            }
            result.shards.push(v1::CopyShard { shard: Some(shard.into()), seq, rows });
        }
        Ok(result)
    })
    .await
}

/// This leader already rejects the stream's batches, because its catalog has the switch. The rows stop its successors.
async fn fence(admin: &Admin, shard: ShardId, stream: StreamId, revision: u64) -> Result<(), ApiError> {
    let (reader, prefix) = (admin.shard_host().reader(), BarrierRowKind::MoveFence.stream_prefix(stream));
    let stored = run_blocking(move || reader.state_rows(shard, &prefix, None, usize::MAX)).await?;
    let mut rows = move_fence_rows(stream, revision, &stored);
    rows.push(copy_fence_row(stream, revision));
    let leader = local_leader(admin, shard)?;
    let result = leader.store_state_rows(TenantId(0), StateRow::encode_all(&rows)).await;
    let ack =
        result.map_err(|error| blocked(format!("shard {shard} rejected the stream's fence: {error}")))?;
    wait_until_applied(&leader, ack.seq).await
}

/// Returns why the writes must not leave `sources` now, or an empty string.
async fn find_obstacle(admin: &Admin, layout: &MoveLayout, sources: &[ShardId]) -> Result<String, ApiError> {
    let (catalog, local) = (&layout.catalog, admin.shard_host().local_origin());
    let diverged = diverged_shards(admin.region());
    for &shard in sources {
        // The comparison misses diverged events that are evicted or compacted, and a repair ignores a replaced copy.
        if diverged.contains(&shard) && !catalog.shard_has_ended(shard) {
            return Ok(format!(
                "the mirror of shard {} in region {} has diverged; run `meridian shard repair`",
                catalog.shard_name(shard),
                admin.local_node().region
            ));
        }
        // A complete shard stays complete, so the switch need not ask all nodes again.
        if layout.switch_revision.is_none()
            && shard.origin.is_past(local)
            && !Box::pin(meridian_region::is_past_shard_complete(admin.region(), shard)).await
        {
            return Ok(format!(
                "shard {} can still recover events from before its region's restore; start or remove the region's missing nodes",
                catalog.shard_name(shard)
            ));
        }
    }
    // Open transactions move with their frames, but a region that loses the stream could no longer end them.
    if layout.target_row.custodian(local) == local {
        return Ok(String::new());
    }
    let own: Vec<ShardId> = sources.iter().copied().filter(|shard| shard.origin == local).collect();
    let extents = Box::pin(admin.reads().local_lane_extents(layout.row.id, own, None)).await?;
    let open = extents.iter().find(|extent| {
        extent.lane.origin == local && admin.reads().transaction_blocking_offset(extent).is_some()
    });
    Ok(open.map_or_else(String::new, |_| {
        format!(
            "a Kafka transaction is open in region {}, which is losing the stream; end it, or wait for its timeout",
            catalog.origin_name(local)
        )
    }))
}
