//! Deletes the objects that no manifest lists, now or in any later version.

use std::time::Duration;

use futures::future::try_join_all;
use meridian_metadata::catalog::TierChange;
use meridian_segments::{ObjectName, STREAMS_PREFIX, stream_prefix};
use meridian_types::StreamId;

use crate::context::{Progress, TierContext};
use crate::edit::{TierEdit, commit_row};
use crate::error::TierError;
use crate::plan::objects::{Inventory, object_at};

const MAX_CONCURRENT_DELETIONS: usize = 16;
/// The most objects of a deleted stream that are deleted before other streams can run.
const MAX_DELETIONS_PER_STEP: usize = 10_000;
const MIN_SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the time between sweeps, which also follow each change of owner and each failure.
pub(crate) fn sweep_interval(context: &TierContext) -> Duration {
    MIN_SWEEP_INTERVAL.max(context.settings.erase_within / 2)
}

async fn delete_objects(context: &TierContext, paths: &[String]) -> Result<(), TierError> {
    if !paths.is_empty() {
        context.check_claim().await?;
    }
    for chunk in paths.chunks(MAX_CONCURRENT_DELETIONS) {
        let deletions: Vec<_> = chunk.iter().map(|path| context.access().bucket().delete(path)).collect();
        try_join_all(deletions).await?;
        context.gateway.metrics().tier_deleted_objects.inc_by(chunk.len() as u64);
    }
    Ok(())
}

/// Deletes what this node's commits have replaced. Waiting for a round spares most readers of an old manifest a retry.
pub(crate) async fn delete_replaced_objects(
    context: &TierContext,
    stream: StreamId,
) -> Result<(), TierError> {
    let mut replaced = context.replaced_objects.lock().remove(&stream).unwrap_or_default();
    let due_count =
        replaced.partition_point(|(time, _)| time.elapsed() >= context.settings.round_interval / 2);
    let paths: Vec<_> = replaced.drain(..due_count).map(|(_, path)| path).collect();
    if !replaced.is_empty() {
        context.replaced_objects.lock().insert(stream, replaced);
    }
    delete_objects(context, &paths).await
}

/// Deletes a stream's orphans. Returns the objects that its manifest lists, but the bucket does not.
pub(crate) async fn sweep_stream(
    context: &TierContext,
    stream: StreamId,
) -> Result<Vec<ObjectName>, TierError> {
    let edit = TierEdit::open(context, stream).await?;
    let expected = edit.manifest().stored_objects().map(|object| (object.name, object.len)).collect();
    let listing = Box::pin(context.access().bucket().list(&stream_prefix(stream))).await?;
    let Inventory { orphans, uncommitted, missing } = Inventory::new(edit.row().version, expected, listing);
    delete_objects(context, &orphans).await?;
    if !uncommitted.is_empty() {
        // Their commit may be in flight. It fails once this one has taken its version.
        commit_row(context, edit.row(), edit.row()).await?;
        delete_objects(context, &uncommitted).await?;
    }
    Ok(missing)
}

/// Deletes the objects of a stream whose row awaits erasure, and then the row.
pub(crate) async fn erase_stream(context: &TierContext, stream: StreamId) -> Result<Progress, TierError> {
    // An empty listing of another bucket would prove nothing.
    context.check_claim().await?;
    let listing = Box::pin(context.access().bucket().list(&stream_prefix(stream))).await?;
    // Another node may have finished the erasure, and the stream may have returned since.
    if !context
        .current_catalog()
        .await?
        .tiers()
        .in_region(context.region())
        .any(|row| row.stream == stream && row.is_erasing)
    {
        return Err(TierError::Conflict);
    }
    let paths: Vec<_> = listing.into_iter().map(|(path, _)| path).take(MAX_DELETIONS_PER_STEP).collect();
    delete_objects(context, &paths).await?;
    if paths.len() == MAX_DELETIONS_PER_STEP {
        return Ok(Progress::Unfinished);
    }
    context.propose(TierChange::ForgetStream(stream.0)).await?;
    tracing::info!(stream = context.stream_name(stream), "erased the stream from the bucket");
    Ok(Progress::Done)
}

/// Deletes uploads that arrived after their stream was erased.
pub(crate) async fn sweep_erased_streams(context: &TierContext) -> Result<(), TierError> {
    let (listing, catalog) =
        (Box::pin(context.access().bucket().list(STREAMS_PREFIX)).await?, context.current_catalog().await?);
    // A stream can return to the region, so the catalog must be newer than the listing.
    let is_erased = |name: ObjectName| match catalog.stream(name.stream) {
        Some(row) => {
            catalog.must_erase_shard(context.region(), row.first_shard())
                || (row.generation() > 0
                    && catalog
                        .shard_set_of(row)
                        .is_some_and(|set| set.membership(context.region()).is_none()))
        }
        None => catalog.is_stream_deleted(name.stream),
    };
    let mut paths: Vec<_> = listing.into_iter().map(|(path, _)| path).collect();
    paths.retain(|path| object_at(path).is_some_and(is_erased));
    delete_objects(context, &paths).await
}
