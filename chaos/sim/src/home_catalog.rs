//! Builds and changes the catalog for the simulations of home streams and ordered streams.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_metadata::catalog::{
    BootstrapCluster, Catalog, CatalogChange, Command, CommandOutcome, HomeChange, MAX_FEATURE_LEVEL,
    RegionRow, RegionState, RequestId, StreamSettings, UpdateStream,
};
use meridian_types::home::{Move, StreamHome};
use meridian_types::{Cursor, Origin, StreamId, TenantId, Timestamp};
use meridian_wire::v1;
use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus as Rng;
use uuid::Uuid;

use crate::catalog_rows::{first_node_ids, node_row, region_id, region_name};
use crate::node::CLUSTER_UUID;

pub const STREAM: StreamId = StreamId(1);
pub const NODES_PER_REGION: usize = 2;
pub const MAX_PARTITIONS: u32 = 3;
/// The true time at the start of a run, in Unix milliseconds.
pub const START_TIME_MS: u64 = 1_800_000_000_000;
const TEN_YEARS_MS: u64 = 10 * 365 * 24 * 3_600_000;

/// Returns a random time up to ten years before or after `START_TIME_MS`.
pub fn random_skewed_time_ms(rng: &mut Rng) -> u64 {
    START_TIME_MS - TEN_YEARS_MS + rng.random_range(0..2 * TEN_YEARS_MS)
}

pub fn stream_home(catalog: &Catalog) -> Arc<StreamHome> {
    catalog.homes().home_of_any_stream(STREAM).expect("the stream has a home").clone()
}

pub fn stream_settings(catalog: &Catalog) -> &StreamSettings {
    &catalog.stream(STREAM).expect("the stream exists").settings
}

/// Applies a change to a copy of `catalog`. Returns `None` if the change is rejected or has no effect.
pub fn catalog_with_change(
    catalog: &Catalog,
    request: u64,
    clock_ms: u64,
    change: CatalogChange,
) -> Option<Catalog> {
    let (mut catalog, request_id) = (catalog.clone(), RequestId(Uuid::from_u128(request.into())));
    let outcome = catalog.apply(Command { request_id, proposed_at: Timestamp(clock_ms), change }).ok()?;
    (outcome != CommandOutcome::HomesChanged(false)).then_some(catalog)
}

/// Returns a catalog with a single-partition stream whose home is the first region. A two-region cluster gets a
/// witness.
pub fn initial_catalog(region_count: usize, global_order: bool) -> Catalog {
    let locations = 0..region_count.max(3);
    let region_row = |region: usize| RegionRow {
        state: if region < region_count { RegionState::Active } else { RegionState::Witness },
        ..RegionRow::at_first_incarnation(region_id(region), region_name(region), 1)
    };
    let node_rows = |region: usize| {
        let node_count = if region < region_count { NODES_PER_REGION as u32 } else { 1 };
        first_node_ids(region, node_count).map(move |id| node_row(id, region))
    };
    let genesis = CatalogChange::BootstrapCluster(BootstrapCluster {
        cluster: CLUSTER_UUID,
        feature_level: MAX_FEATURE_LEVEL,
        regions: locations.clone().map(region_row).collect(),
        founders: locations.flat_map(node_rows).collect(),
    });
    let home =
        v1::HomeSettings { region: region_name(0).to_string(), automatic_failover: false, global_order };
    let create = CatalogChange::from_home_change(HomeChange::CreateStream(v1::CatalogCreateHomeStream {
        tenant_id: TenantId::DEFAULT.0,
        name: "orders".to_owned(),
        settings: Some(v1::StreamSettings { partitions: 1, home: Some(home), ..Default::default() }),
    }));
    catalog_with_change(&Catalog::default(), u64::MAX, START_TIME_MS, genesis)
        .and_then(|catalog| catalog_with_change(&catalog, u64::MAX - 1, START_TIME_MS, create))
        .expect("the catalog accepts the cluster and the stream")
}

/// Returns the change that adds a partition, up to [`MAX_PARTITIONS`].
pub fn change_to_add_partition(catalog: &Catalog) -> CatalogChange {
    let mut settings = stream_settings(catalog).clone();
    settings.partitions = MAX_PARTITIONS.min(settings.partitions + 1);
    CatalogChange::UpdateStream(UpdateStream { id: STREAM, settings, expected_version: None })
}

/// Returns the change that begins a move. If `revision` is set, the catalog applies it only at that home revision.
pub fn change_to_begin_move(Move { to, is_forced }: Move, revision: Option<u64>) -> CatalogChange {
    let begin =
        v1::CatalogBeginMove { stream_id: STREAM.0, region: to.0.into(), forced: is_forced, revision };
    CatalogChange::from_home_change(HomeChange::BeginMove(begin))
}

/// Returns the change that finishes the move begun at `revision`, or cancels that move if `ends` is `None`.
pub fn change_to_end_move(revision: u64, ends: Option<&Cursor>, voters: &BTreeSet<Origin>) -> CatalogChange {
    CatalogChange::from_home_change(HomeChange::EndMove(v1::CatalogEndMove {
        stream_id: STREAM.0,
        revision,
        ends: ends.map(Cursor::to_bytes).unwrap_or_default().into(),
        voters: voters.iter().copied().map(v1::Origin::from).collect(),
    }))
}
