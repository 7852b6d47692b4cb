//! Builds this node's status report for the cluster overview.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_metadata::catalog::MAX_FEATURE_LEVEL;
use meridian_mirror::{LinkRestriction, LinkState, LinkStatus};
use meridian_types::{RegionId, ShardId};
use meridian_wire::v1;

use crate::reads::ReadRouter;

pub fn node_report(reads: &ReadRouter) -> v1::NodeWord {
    v1::NodeWord {
        usage: node_usage(reads),
        inbound: inbound_links(reads),
        arrivals: ingest_rates(reads),
        max_feature_level: MAX_FEATURE_LEVEL,
    }
}

/// Returns the status of this node's inbound links.
pub fn inbound_links(reads: &ReadRouter) -> Vec<v1::Link> {
    let region = &reads.local_node().region;
    let links = reads.links().statuses().into_iter();
    let mut links: Vec<v1::Link> = links.map(|status| link_to_wire(region.to_string(), status)).collect();
    for transaction in &reads.overview_state().stall_tracker.lock().stalled_transactions {
        if let Some(link) = links.iter_mut().find(|link| link.origin == transaction.origin_region) {
            link.transactions.push(transaction.clone());
        }
    }
    links
}

/// Returns this node's version and disk usage, or `None` before the first disk sample.
pub fn node_usage(reads: &ReadRouter) -> Option<v1::NodeUsage> {
    let usage = v1::NodeUsage {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        started_at_ms: reads.node_info().started_at().0,
        held_limit_bytes: Some(reads.shard_host().reader().retention_holds().max_held_bytes()),
        ..v1::NodeUsage::default()
    };
    reads.overview_state().disk_samples.lock().fill_disk_fields(usage)
}

/// Returns the ingest rate of the shards that this node leads, by origin region. `None` until there are enough samples.
fn ingest_rates(reads: &ReadRouter) -> Option<v1::Arrivals> {
    let local_origin = reads.shard_host().local_origin();
    let mut led_shards: BTreeMap<RegionId, Vec<ShardId>> = BTreeMap::new();
    for shard in reads.shard_host().all_shards() {
        // Events recovered from a past incarnation are not new publishes.
        let is_current_incarnation =
            shard.id.origin == local_origin || shard.id.origin.region != local_origin.region;
        if is_current_incarnation && shard.progress().leader_epoch.is_some() {
            led_shards.entry(shard.id.origin.region).or_default().push(shard.id);
        }
    }
    let (state, samples) = (reads.catalog().state(), reads.overview_state().ingest_samples.lock());
    // Return `None` if there are too few samples. Check this first, so that it also applies to a node that leads no
    // shard.
    let _ = samples.rate([])?;
    let to_ingest_rate = |(region, shards)| {
        let origin = state.region(region)?.name.to_string();
        Some(v1::Arrival { origin, rate: samples.rate(shards) })
    };
    Some(v1::Arrivals { by_origin: led_shards.into_iter().filter_map(to_ingest_rate).collect() })
}

fn duration_to_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn link_to_wire(region: String, status: LinkStatus) -> v1::Link {
    let state = match status.state {
        LinkState::Connecting => v1::link::State::Connecting,
        LinkState::Live => v1::link::State::Live,
        LinkState::Stalled => v1::link::State::Stalled,
        LinkState::Faulted => v1::link::State::Faulted,
    };
    let control = match status.restriction {
        LinkRestriction::None => v1::link::Control::Unspecified,
        LinkRestriction::Paused => v1::link::Control::Paused,
        LinkRestriction::Throttled => v1::link::Control::Throttled,
    };
    v1::Link {
        control: control.into(),
        wire_bytes: status.received_wire_bytes,
        relay: status.relay_region.map(String::from).unwrap_or_default(),
        origin: status.origin_region.map(String::from).unwrap_or_default(),
        region,
        state: state.into(),
        backlog: Some(v1::Backlog {
            events: status.lag_events,
            bytes: status.lag_bytes,
            oldest_ms: status.oldest_missing_event_age.map_or(0, duration_to_ms),
            age_unknown: status.oldest_missing_event_age.is_none(),
        }),
        known: Some(status.is_lag_known),
        round_trip_us: status
            .round_trip
            .map(|round_trip| u64::try_from(round_trip.as_micros()).unwrap_or(u64::MAX)),
        faults: status
            .faults
            .into_iter()
            .map(|fault| v1::ShardFault {
                origin: Some(fault.shard.origin.into()),
                shard: u32::from(fault.shard.no.0),
                seq: fault.seq.0,
                reason: fault.reason.name().to_owned(),
                message: fault.message,
            })
            .collect(),
        reconnects: status.reconnect_count,
        transactions: Vec::new(),
    }
}
