//! The only way to change a stream's tier: replace offset ranges, and commit the result if the row is unchanged.
//!
//! Dropping an edit at any point leaves only orphans, which the sweep deletes.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use meridian_metadata::catalog::{Catalog, CatalogChange, StreamTier};
use meridian_reads::lane_read::LaneBatch;
use meridian_reads::tier::batches::to_tiered;
use meridian_segments::{Manifest, ObjectName, ObjectRef, SecretKey};
use meridian_types::{Lane, Offset, StreamId};
use tokio::time::Instant;

use crate::context::{TIME_PER_STEP, TierContext};
use crate::draft::Draft;
use crate::error::TierError;
use crate::keys::current_tenant_key;

/// Limits how long uploaded events wait for their commit, and so for their eviction.
const SEGMENTS_PER_COMMIT: u64 = 8;

pub(crate) struct TierEdit<'a> {
    pub context: &'a TierContext,
    /// The catalog from which the edit started. It was current at that time.
    pub catalog: Arc<Catalog>,
    pub root: Option<ObjectRef>,
    pub draft: Draft,
    row: Arc<StreamTier>,
    tenant_key: SecretKey,
    opened_at: Instant,
}

impl<'a> TierEdit<'a> {
    pub async fn open(context: &'a TierContext, stream: StreamId) -> Result<Self, TierError> {
        let mut edit = Box::pin(Self::open_without_manifest(context, stream)).await?;
        if let Some(root) = &edit.root {
            edit.draft.manifest = Box::pin(context.access().store().load_manifest(root)).await?;
        }
        Ok(edit)
    }

    /// The caller must set the draft's manifest.
    pub async fn open_without_manifest(
        context: &'a TierContext,
        stream: StreamId,
    ) -> Result<Self, TierError> {
        context.check_claim().await?;
        let mut catalog = context.current_catalog().await?;
        let mut row =
            catalog.tier_or_empty(catalog.stream(stream).ok_or(TierError::Conflict)?, context.region());
        if catalog.tiers().get(stream, context.region()).is_none() {
            // The row precedes the first object, so that deleting the stream erases that object.
            commit_row(context, &row, &row).await?;
            catalog = context.current_catalog().await?;
            row = catalog.tiers().get(stream, context.region()).ok_or(TierError::Conflict)?.clone();
        }
        if row.is_erasing {
            return Err(TierError::Conflict);
        }
        let (key_version, tenant_key) = current_tenant_key(context, row.tenant).await?;
        let root = context.access().manifest_ref(&catalog, &row)?;
        let mut next = StreamTier { key_version, ..StreamTier::clone(&row) };
        if !row.has_segments() {
            next.compacted_generation =
                catalog.compaction_horizon(stream).map_or(0, |horizon| horizon.generation);
        }
        let (store, now) = (context.access().store().clone(), context.gateway.clock().now());
        let draft = Draft::new(store, next, Manifest::default(), context.settings.segment_bytes, now);
        Ok(Self { context, catalog, root, draft, row, tenant_key, opened_at: Instant::now() })
    }

    /// Returns the row as it was before the edit.
    pub fn row(&self) -> &StreamTier {
        &self.row
    }

    /// Returns the manifest as it was before the edit.
    pub fn manifest(&self) -> &Manifest {
        &self.draft.manifest
    }

    /// Whether the edit is so large or old that it should be committed now.
    pub fn is_full(&self) -> bool {
        self.draft.uploaded_bytes() >= self.context.settings.segment_bytes.saturating_mul(SEGMENTS_PER_COMMIT)
            || self.opened_at.elapsed() >= TIME_PER_STEP
    }

    /// See [`Draft::remove`].
    pub fn remove(&mut self, lane: Lane, range: Range<Offset>) {
        self.draft.remove(lane, range);
    }

    /// See [`Draft::write`]. The batch must come from this tier.
    pub async fn write(&mut self, lane: Lane, batch: LaneBatch) -> Result<(), TierError> {
        let offset = batch.base_offset;
        Ok(self.draft.write(lane, to_tiered(batch).ok_or(TierError::Misaligned(lane, offset))?).await?)
    }

    /// Writes batches that were read from a replica after the edit was opened. They may need compaction.
    pub async fn add(&mut self, lane: Lane, batches: Vec<LaneBatch>) -> Result<(), TierError> {
        if let Some((horizon, first)) = self.catalog.compaction_horizon(lane.stream).zip(batches.first())
            && first.base_offset < horizon.compact_before.next(lane.origin, lane.partition)
        {
            self.draft.row.compacted_generation =
                self.draft.row.compacted_generation.min(horizon.purge_generation);
        }
        for batch in batches {
            self.write(lane, batch).await?;
        }
        Ok(())
    }

    pub fn set_compacted_generation(&mut self, generation: u64) {
        self.draft.row.compacted_generation = generation;
    }

    pub async fn commit_if_changed(self) -> Result<(), TierError> {
        if self.draft.changes_segments() || self.draft.row.lanes != self.row.lanes {
            Box::pin(self.commit()).await?;
        }
        Ok(())
    }

    /// Commits a new manifest, sealed with the tenant's current key. After an error, the commit may still take effect.
    pub async fn commit(mut self) -> Result<(), TierError> {
        let old_objects = object_names(self.manifest());
        let root = Box::pin(self.draft.finish()).await?;
        self.draft.row.manifest = root.map(|root| root.seal(&self.tenant_key)).unwrap_or_default();
        self.context.gateway.metrics().tier_uploaded_bytes.inc_by(self.draft.uploaded_bytes());
        commit_row(self.context, &self.row, &self.draft.row).await?;
        let (new_objects, now) = (object_names(self.manifest()), Instant::now());
        let replaced = old_objects.difference(&new_objects).map(|name| (now, name.path()));
        self.context.replaced_objects.lock().entry(self.row.stream).or_default().extend(replaced);
        Ok(())
    }
}

pub(crate) async fn commit_row(
    context: &TierContext,
    current: &StreamTier,
    next: &StreamTier,
) -> Result<(), TierError> {
    Box::pin(context.gateway.propose_change(CatalogChange::commit_tier(current, next))).await?;
    context.gateway.metrics().tier_commits.inc();
    Ok(())
}

fn object_names(manifest: &Manifest) -> BTreeSet<ObjectName> {
    manifest.stored_objects().map(|object| object.name).collect()
}
