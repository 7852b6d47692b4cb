//! Moves global consumer groups and work queues to another region during a region failover (`FailOverRegion`).

use futures::StreamExt as _;
use meridian_groups::region_failover::{ActiveGlobalGroup, GroupMoveOutcome, MAX_CONCURRENT_GROUP_MOVES};
use meridian_metadata::catalog::RegionRow;
use meridian_reads::residency::stores_stream;
use meridian_wire::v1;

use crate::admin::Admin;

/// Moves `groups` from `from` to `to`, and returns the result for each group whose stream still exists.
pub(super) async fn move_groups(
    admin: &Admin,
    groups: &[ActiveGlobalGroup],
    (from, to): (&RegionRow, &RegionRow),
    is_forced: bool,
    dry_run: bool,
) -> Vec<v1::HomeMove> {
    let (catalog, manager) = (&admin.catalog().state(), &admin.groups().for_internal_caller());
    let mut moves = Vec::new();
    for group in groups {
        let Some(stream) = catalog.stream(group.id.stream) else { continue };
        moves.push(async move {
            let result = if !stores_stream(catalog, to.id, stream) {
                Err(format!(
                    "region {} does not store stream {}; choose another region",
                    to.name, stream.name
                ))
            } else if dry_run {
                Box::pin(group.preview_move(manager, (from, to), is_forced))
                    .await
                    .map_err(|error| error.message)
            } else {
                Box::pin(group.move_to(manager, (from.id, to.id), is_forced))
                    .await
                    .map_err(|error| error.message)
            };
            let tenant =
                catalog.tenant(stream.tenant).map(|tenant| tenant.name.to_string()).unwrap_or_default();
            let stream = Some(v1::StreamRef { tenant, stream: stream.name.to_string() });
            let pending = result == Ok(GroupMoveOutcome::Pending);
            v1::HomeMove {
                stream,
                error: result.err().unwrap_or_default(),
                group: group.id.name.clone(),
                pending,
                awaits_transactions: false,
            }
        });
    }
    futures::stream::iter(moves).buffer_unordered(MAX_CONCURRENT_GROUP_MOVES).collect().await
}
