//! Increases the number of shards over which new streams are spread.

use meridian_metadata::catalog::{CatalogChange, CommandOutcome, FeatureLevel, ShardSetChange};
use meridian_types::limits::SET_SHARDS;
use meridian_wire::{ApiError, Reason, v1};

use crate::admin::Admin;

pub(super) async fn set_shard_count(
    admin: &Admin,
    shards: u32,
) -> Result<v1::SetShardCountResponse, ApiError> {
    admin.check_ready()?;
    let Some(count) = u16::try_from(shards).ok().filter(|count| (1..=SET_SHARDS).contains(count)) else {
        let message = format!("invalid value {shards} for shards: expected 1 to {SET_SHARDS}");
        return Err(ApiError::new(Reason::InvalidArgument, message));
    };
    admin.gateway().raise_feature_level(FeatureLevel::V0_3).await?;
    match admin
        .gateway()
        .commit_change(CatalogChange::ShardSets(ShardSetChange::SetDefaultShardCount(count)))
        .await?
    {
        CommandOutcome::ShardSetsChanged(changed) => Ok(v1::SetShardCountResponse { changed }),
        other => {
            Err(ApiError::new(Reason::Internal, format!("unexpected reply from the catalog: {other:?}")))
        }
    }
}
