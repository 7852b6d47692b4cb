//! Describes, for an operator, how a mirror repair affects clients.

use std::collections::BTreeSet;

use meridian_metadata::catalog::{Catalog, tenants_at_risk};
use meridian_types::{Lane, ShardId, StreamId, listed};
use meridian_wire::v1;

pub(super) fn describe_effects(catalog: &Catalog, shard: ShardId, repair: &v1::MirrorRepair) -> Vec<String> {
    let streams: BTreeSet<StreamId> =
        repair.lanes.iter().filter_map(|row| Some(Lane::try_from(&row.lane?).ok()?.stream)).collect();
    let rows = streams.iter().filter_map(|id| catalog.stream(*id));
    let grown = rows.filter(|row| !row.past_partition_counts.is_empty());
    let reordered =
        repair.reordered_streams.iter().filter_map(|id| catalog.stream(StreamId(*id))).filter(|row| {
            catalog.homes().home_of_cuts(row.id).is_some_and(|home| home.origins().contains(&shard.origin))
        });
    let (ordered, converted): (Vec<_>, Vec<_>) =
        reordered.partition(|row| catalog.homes().get(row.id).is_none());
    let at_risk = tenants_at_risk(catalog, shard);
    let fenced = catalog.tenants_after(None).filter(|row| repair.starts_era && at_risk.contains(&row.id));
    let effects: [(&str, Vec<String>); 4] = [
        (
            "streams with added partitions, whose copies stay in their old partition",
            grown.map(|row| row.name.to_string()).collect(),
        ),
        (
            "ordered streams that may pause in other regions, and get higher Kafka offsets from the divergence on",
            ordered.iter().map(|row| row.name.to_string()).collect(),
        ),
        (
            "converted streams whose order changes, so that Kafka consumers must seek to a time before the divergence",
            converted.iter().map(|row| row.name.to_string()).collect(),
        ),
        (
            "tenants whose transactional producers are fenced, and whose unfinished transactions may be partial",
            fenced.map(|row| row.name.to_string()).collect(),
        ),
    ];
    let effects = effects.into_iter().filter(|(_, names)| !names.is_empty());
    effects.map(|(effect, names)| format!("{effect}: {}", listed(names))).collect()
}
