//! Plans the frames with which a restored shard starts its new era, and describes what the restore may lose.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_batch::TransactionMarker;
use meridian_metadata::catalog::{
    Catalog, CutOutcome, StreamRow, lanes_in_shard, orders_at_risk, tenants_at_risk,
};
use meridian_shard::{LaneMarker, LogReader, ReadError, RefillStep};
use meridian_storage::StateRow;
use meridian_storage::index::OpenTransaction;
use meridian_storage::partition_barrier::BarrierRowKind;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, Offset, Partition, ShardId, Timestamp, listed};

use super::adopted_lanes::adopted_lanes_in_shard;

const MAX_NAMES_PER_RISK: usize = 20;

fn order_lane_in(catalog: &Catalog, stream: &StreamRow, shard: ShardId) -> Option<Lane> {
    let lane = Lane { stream: stream.id, partition: ORDER_PARTITION, origin: shard.origin };
    (catalog.shard_of(lane) == Some(shard)).then_some(lane)
}

/// The era must be raised in `catalog`, and the whole log must be applied. Blocks on the index.
pub(super) fn plan_new_era(
    catalog: &Catalog,
    reader: &LogReader,
    shard: ShardId,
    now: Timestamp,
) -> Result<RefillStep, ReadError> {
    let mut open: BTreeMap<Lane, Vec<OpenTransaction>> = BTreeMap::new();
    for (lane, transaction) in reader.open_transactions()? {
        open.entry(lane).or_default().push(transaction);
    }
    let end_of = |lane: Lane| {
        reader.lane_state(lane).map(|state| state.map_or(Offset::ZERO, |state| state.end_offset))
    };
    let (mut fences, mut markers) = (Vec::new(), Vec::new());
    // A restore from a backup places its batches again, and then fences the era itself.
    for stream in catalog.streams().filter(|stream| !catalog.is_restoring(stream.id)) {
        let lanes = lanes_in_shard(catalog, stream, shard);
        if let Some(era) = lanes.first().map(|lane| catalog.fence_era_of(*lane)).filter(|era| *era > 0) {
            let key = BarrierRowKind::EraFence.key(stream.id, era).into();
            fences.push(StateRow { key, value: Bytes::from_static(&[1]) });
        }
        for lane in lanes {
            let open = open.remove(&lane).filter(|_| catalog.restores().is_at_risk(stream.tenant, shard));
            markers.extend(lane_markers(catalog, stream, lane, end_of(lane)?, &open.unwrap_or_default()));
        }
        let Some(home) = catalog.homes().home_of_cuts(stream.id) else { continue };
        let adopted = adopted_lanes_in_shard(catalog, stream, shard).into_iter();
        for lane in adopted
            .filter(|lane| lane.partition == ORDER_PARTITION)
            .chain(order_lane_in(catalog, stream, shard))
        {
            // New records must follow the finished terms, whose segments use partition 0 for the order lane.
            let finished_end = home.ordered_end(Partition(0), lane.origin);
            if end_of(lane)? < finished_end {
                let (min_offset, marker) = (Offset(finished_end.0 - 1), TransactionMarker::FILLER);
                markers.push(LaneMarker {
                    tenant: stream.tenant,
                    lane,
                    min_offset,
                    marker,
                    home_revision: None,
                });
            }
        }
    }
    Ok(RefillStep::OpenEra { fences, markers, now })
}

/// Ends the `open` transactions. Also moves the lane's end past all lost offsets, if a segment, cut or barrier may refer
/// to them. Other lanes enter the era with their next batch.
fn lane_markers(
    catalog: &Catalog,
    stream: &StreamRow,
    lane: Lane,
    end: Offset,
    open: &[OpenTransaction],
) -> Vec<LaneMarker> {
    let (homes, min_offset) = (catalog.homes(), end.advanced_to_era(catalog.era_of(lane)));
    let (home, has_grown) = (homes.get(stream.id), !stream.past_partition_counts.is_empty());
    let is_referenced = match home {
        None => has_grown || homes.home_of_cuts(stream.id).is_some(),
        Some(home) => {
            home.origin == lane.origin
                || end < home.ordered_end(lane.partition, lane.origin)
                || (has_grown && home.origins().contains(&lane.origin))
        }
    };
    let mut markers = Vec::new();
    for &OpenTransaction { producer, epoch, first_offset, .. } in open {
        let outcome = homes.cut_outcome(lane, producer, first_offset, end);
        if !matches!(outcome, CutOutcome::AsMarked) {
            let is_committed = matches!(outcome, CutOutcome::CommittedIfOpen);
            markers.push(TransactionMarker { producer, epoch, is_committed, ..TransactionMarker::FILLER });
        }
    }
    if !open.is_empty() {
        markers.push(TransactionMarker::LOSS);
    } else if is_referenced && end < min_offset {
        markers.push(TransactionMarker::FILLER);
    }
    let home_revision = home.map(|home| home.revision).filter(|revision| *revision > 0);
    markers
        .into_iter()
        .map(|marker| LaneMarker { tenant: stream.tenant, lane, min_offset, marker, home_revision })
        .collect()
}

/// Describes, for an operator, what the restore of a shard in its origin may lose.
pub(super) fn describe_risks(catalog: &Catalog, shard: ShardId) -> Vec<String> {
    let (at_risk, reordered) = (tenants_at_risk(catalog, shard), orders_at_risk(catalog, shard));
    let (mut streams, mut orders, mut tenants) = (Vec::new(), Vec::new(), Vec::new());
    for tenant in catalog.tenants_after(None) {
        let is_at_risk = at_risk.contains(&tenant.id);
        tenants.extend(is_at_risk.then(|| tenant.name.to_string()));
        for stream in catalog
            .streams_of(tenant.id, None)
            .filter(|stream| is_at_risk || catalog.domain_of(stream.id).is_none())
        {
            let name = || format!("{}/{}", tenant.name, stream.name);
            let lanes =
                [lanes_in_shard(catalog, stream, shard), adopted_lanes_in_shard(catalog, stream, shard)]
                    .concat();
            if lanes.iter().any(|lane| {
                lane.partition != ORDER_PARTITION
                    && catalog.homes().get(stream.id).is_none_or(|home| home.origins().contains(&lane.origin))
            }) {
                streams.push(name());
            }
            if reordered.contains(&stream.id) {
                orders.push(name());
            }
        }
    }
    let risks = [
        ("streams that may lose their last events", streams),
        ("streams whose last events may get another order and other Kafka offsets", orders),
        (
            "tenants whose last transactions may be partial, and whose transactional producers are fenced",
            tenants,
        ),
    ];
    let describe = |(risk, names): (&str, Vec<String>)| match names.len() {
        0 => None,
        1..=MAX_NAMES_PER_RISK => Some(format!("{risk}: {}", listed(names))),
        count => {
            let shown = listed(&names[..MAX_NAMES_PER_RISK]);
            Some(format!("{risk}: {shown} and {} more", count - MAX_NAMES_PER_RISK))
        }
    };
    risks.into_iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use meridian_metadata::catalog::{
        CatalogChange, Command, CreateStream, HomeChange, StreamSettings, UpdateStream,
    };
    use meridian_types::{Hlc, Origin, ProducerEpoch, ProducerId, RegionId, StreamName, TenantId};
    use meridian_wire::v1;

    use super::*;
    use crate::tests_support::build_catalog;

    fn apply(catalog: &mut Catalog, change: CatalogChange) {
        catalog.apply(Command::new(Timestamp(2), change)).unwrap();
    }

    /// Restores the shard of the last stream's first lane in a region, and returns that lane's markers.
    fn restore(catalog: &Catalog, region: u16, open: &[OpenTransaction]) -> Vec<TransactionMarker> {
        let (stream, mut restored) = (catalog.streams().last().unwrap(), catalog.clone());
        let lane =
            Lane { stream: stream.id, partition: Partition(0), origin: Origin::first(RegionId(region)) };
        apply(&mut restored, CatalogChange::RaiseShardEra(catalog.shard_of(lane).unwrap()));
        let first_new = Offset(5).advanced_to_era(1);
        assert!(
            lane_markers(&restored, stream, lane, first_new.plus(1), &[]).is_empty(),
            "a repeated attempt"
        );
        let markers = lane_markers(&restored, stream, lane, Offset(5), open);
        assert!(markers.iter().all(|marker| marker.min_offset == first_new));
        markers.iter().map(|marker| marker.marker).collect()
    }

    #[test]
    fn lanes_jump_at_once_if_other_state_can_refer_to_lost_offsets() {
        let (mut catalog, tenant) = (build_catalog(&["us", "eu", "ap"]), TenantId::DEFAULT);
        let settings = |partitions| StreamSettings { partitions, ..StreamSettings::default() };
        let name = StreamName::new("orders").unwrap();
        apply(
            &mut catalog,
            CatalogChange::CreateStream(CreateStream { tenant, name, settings: settings(1) }),
        );
        assert!(restore(&catalog, 1, &[]).is_empty());
        let open = OpenTransaction {
            producer: ProducerId(1),
            epoch: ProducerEpoch(0),
            first_offset: Offset(3),
            started_at: Hlc(1),
        };
        assert_eq!(restore(&catalog, 1, &[open]), [TransactionMarker::LOSS]);

        let id = catalog.streams().last().unwrap().id;
        let update = UpdateStream { id, settings: settings(2), expected_version: None };
        apply(&mut catalog, CatalogChange::UpdateStream(update));
        assert_eq!(restore(&catalog, 1, &[]), [TransactionMarker::FILLER]);

        for (name, global_order, expected) in [("home", false, [1, 0]), ("ordered", true, [1, 1])] {
            let home =
                Some(v1::HomeSettings { region: "us".to_owned(), automatic_failover: false, global_order });
            let create = HomeChange::CreateStream(v1::CatalogCreateHomeStream {
                tenant_id: tenant.0,
                name: name.to_owned(),
                settings: Some(v1::StreamSettings { partitions: 1, home, ..Default::default() }),
            });
            apply(&mut catalog, CatalogChange::from_home_change(create));
            assert_eq!([1, 2].map(|region| restore(&catalog, region, &[]).len()), expected);
        }
    }
}
