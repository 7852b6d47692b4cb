//! Simulates data residency: restricts a stream to some regions, and changes that set of regions during the run.

use std::collections::BTreeSet;

use meridian_metadata::catalog::{
    CatalogChange, CreateStream, ShardSetMembership, StreamSettings, UpdateStream,
};
use meridian_types::{Priority, ShardNo, StreamName, TenantId};

use super::SimCluster;
use crate::catalog_rows::{region_id, region_name};

/// Creates a stream in some of the regions, and makes the clients use its shards.
pub(super) fn create_restricted_stream(cluster: &mut SimCluster) -> Option<()> {
    let mut regions = cluster.non_removed_regions();
    let certain_member = cluster.pick_random(&regions)?;
    regions.retain(|region| *region == certain_member || cluster.percent_chance(50));
    cluster.trace.write_line(0, format_args!("the stream is restricted to regions {regions:?}"));
    let settings = StreamSettings {
        partitions: cluster.randomised_config.partition_count,
        regions: regions.iter().copied().map(region_name).collect(),
        priority: cluster.pick_random(&[Priority::Low, Priority::Normal, Priority::High])?,
        ..StreamSettings::default()
    };
    let name = StreamName::new("restricted").expect("the stream name is valid");
    cluster.commit_catalog_change(CatalogChange::CreateStream(CreateStream {
        tenant: TenantId::DEFAULT,
        name,
        settings,
    }))?;
    cluster.client_stream_shards = cluster.catalog.state.shard_sets().next()?.shards;
    cluster.checkers.residency.restricted_shards = Some(cluster.client_stream_shards);
    regions.into_iter().for_each(|region| cluster.checkers.residency.record_region_joined(region));
    Some(())
}

/// Adds a region to the stream, or cancels a region's departure from it.
pub(super) fn add_region_to_stream(cluster: &mut SimCluster) -> Option<()> {
    let candidates = [
        regions_with_membership(cluster, None),
        regions_with_membership(cluster, Some(ShardSetMembership::Draining)),
    ]
    .concat();
    let region = cluster.pick_random(&candidates)?;
    let mut regions = regions_with_membership(cluster, Some(ShardSetMembership::Active));
    regions.push(region);
    set_stream_regions(cluster, &regions)
}

/// Starts a region's departure from the stream. Sometimes another region takes its place in the same change.
pub(super) fn remove_region_from_stream(cluster: &mut SimCluster) -> Option<()> {
    let mut regions = regions_with_membership(cluster, Some(ShardSetMembership::Active));
    let region = cluster.pick_random(&regions)?;
    regions.retain(|other| *other != region);
    if regions.is_empty() || cluster.percent_chance(30) {
        regions.extend(cluster.pick_random(&regions_with_membership(cluster, None)));
    }
    if regions.is_empty() {
        return None;
    }
    set_stream_regions(cluster, &regions)
}

/// Returns the live regions whose membership of the stream's shard set is `membership`.
pub(super) fn regions_with_membership(
    cluster: &SimCluster,
    membership: Option<ShardSetMembership>,
) -> Vec<usize> {
    let shard_no = ShardNo(cluster.client_stream_shards.first);
    let mut regions = cluster.non_removed_regions();
    regions.retain(|region| {
        cluster.catalog.state.shard_set_membership(region_id(*region), shard_no) == membership
    });
    regions
}

/// Sets the regions that store the stream. Returns `None` if the catalog rejects the change.
fn set_stream_regions(cluster: &mut SimCluster, regions: &[usize]) -> Option<()> {
    let stream = cluster.catalog.state.streams_of(TenantId::DEFAULT, None).next()?.clone();
    let names: BTreeSet<_> = regions.iter().copied().map(region_name).collect();
    let settings = StreamSettings { regions: names, ..stream.settings.clone() };
    let update = UpdateStream { id: stream.id, settings, expected_version: None };
    let reply = cluster.try_catalog_change(CatalogChange::UpdateStream(update)).map(drop);
    cluster.trace.write_line(cluster.now_us, format_args!("the stream gets regions {regions:?}: {reply:?}"));
    reply.ok()?;
    regions.iter().for_each(|region| cluster.checkers.residency.record_region_joined(*region));
    Some(())
}
