//! Reports, and during a switch fences, the source and target shards that this node leads.

use futures::future::try_join_all;
use meridian_coordination::content_key::{CONTENT_KEY_ROW_PREFIX, ContentKey, content_key_prefix};
use meridian_reads::local_replicas::run_blocking;
use meridian_storage::partition_barrier::{BarrierRowKind, copy_fence_row, move_fence_rows};
use meridian_types::{ShardId, StreamId, TenantId};
use meridian_wire::{ApiError, v1};

use super::layout::{LaneRoute, MoveLayout};
use super::step_io::{local_leader, row_to_wire, store_rows};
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
                if shards.contains(&shard)
                    && let Some(state) = reader.lane_state(stored)?
                {
                    let (end, published_bytes) =
                        (state.end_offset.0, reader.published_bytes(stored, &state)?);
                    ends.push(v1::CopyLane {
                        lane: Some(lane.into()),
                        end,
                        published_bytes,
                        retained_bytes: state.total_bytes.saturating_sub(state.dropped_bytes),
                        has_open_transaction: reader.last_stable_offset(stored, &state)? < state.end_offset,
                        ..Default::default()
                    });
                }
            }
        }
        for shard in shards {
            let mut rows = Vec::new();
            for prefix in prefixes.iter().filter(|_| includes_state && sources.contains(&shard)) {
                rows.extend(reader.state_rows(shard, prefix, None, usize::MAX)?.into_iter().map(row_to_wire));
            }
            if may_have_legacy_keys && sources.contains(&shard) {
                let stored = reader.state_rows(shard, &CONTENT_KEY_ROW_PREFIX, None, usize::MAX)?;
                let keys = stored.iter().filter_map(ContentKey::from_legacy_row);
                rows.extend(keys.map(|key| row_to_wire(key.to_row(stream))));
            }
            result.shards.push(v1::CopyShard { shard: Some(shard.into()), seq: 0, rows });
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
    store_rows(&local_leader(admin, shard)?, TenantId(0), &rows).await
}

/// Returns why the writes must not leave `sources` now, or an empty string.
async fn find_obstacle(admin: &Admin, layout: &MoveLayout, sources: &[ShardId]) -> Result<String, ApiError> {
    let (catalog, local) = (&layout.catalog, admin.shard_host().local_origin());
    for &shard in sources {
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
    let mut own = admin.reads().shards_of_stream(&layout.row);
    own.retain(|shard| shard.origin == local && sources.contains(shard));
    let extents = Box::pin(admin.reads().stored_lane_extents(layout.row.id, own, None)).await?;
    let open = extents.iter().find(|extent| {
        extent.lane.origin == local && admin.reads().transaction_blocking_offset(extent).is_some()
    });
    Ok(open.map_or_else(String::new, |_| {
        format!(
            "a Kafka transaction is open in region {}; if this lasts, pause the transactional producers",
            catalog.origin_name(local)
        )
    }))
}
