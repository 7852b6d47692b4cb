//! Collects the metrics that are computed at scrape time: links, shards and Raft groups.

use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use meridian_metadata::catalog::{RegionState, survives_region_loss};
use meridian_metadata::{RaftRole, RaftStatus};
use meridian_mirror::{LinkRestriction, LinkState, LinkStatus};
use meridian_types::{NodeId, Timestamp};
use meridian_wire::v1::AtRisk;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{Atomic, Gauge};

use crate::admin::Admin;
use crate::operate::expiry_gauges::update_expiry_gauges;
use crate::operate::group_gauges::update_group_gauges;
use meridian_transport::metrics::{
    GroupLabel, Metrics, RegionLabel, SettableCounter as _, SourceLabel, TenantLabel,
};

/// Updates all scrape-time metrics.
pub async fn collect_metrics(admin: &Admin) {
    let metrics = admin.metrics();
    admin.update_at_risk_gauges().await;
    update_shard_gauges(admin);
    update_tenant_gauges(admin);
    update_tier_gauges(admin);
    admin.update_address_gauges();
    super::balance::update_balance_gauges(admin);
    admin.update_gap_metrics();
    update_group_gauges(admin).await;
    metrics.link_memory_bytes.set(saturating_i64(admin.links().memory().reserved_bytes()));
    set_link_gauges(metrics, &admin.links().statuses());
    for region in admin.catalog().state().regions().filter(|region| region.state == RegionState::Removed) {
        remove_link_gauges(metrics, &SourceLabel { source: region.name.to_string() });
    }
    // The export visits all streams and reads the index, which must not delay the publishes on this worker thread.
    let exporter = admin.clone();
    let export = move || {
        if let Err(error) = update_expiry_gauges(&exporter) {
            tracing::warn!(%error, "cannot read the index to update the retention metrics");
        }
        exporter.gateway().stream_counter_table().export(&exporter.catalog().state(), exporter.metrics())
    };
    drop(tokio::task::spawn_blocking(export).await);
    set_raft_gauges(metrics, "catalog", &admin.catalog().status(), admin.catalog().leader());
    let (status, leader) = admin.region().placement_group_status();
    set_raft_gauges(metrics, "placement", &status, leader);
    let in_flight_bytes = saturating_i64(admin.gateway().request_memory_budget().used_bytes());
    metrics.requests_in_hand_bytes.set(in_flight_bytes);
    metrics.request_bytes_in_hand.set(in_flight_bytes);
}

fn update_tenant_gauges(admin: &Admin) {
    let catalog = admin.catalog().state();
    let series = catalog.homes().domains().filter_map(|domain| {
        let tenant = catalog.tenant(domain.tenant)?.name.to_string();
        Some((TenantLabel { tenant }, u64::from(!domain.is_in_sync() || !survives_region_loss(&catalog))))
    });
    admin.metrics().tenant_out_of_sync.replace_series(series.collect());
}

fn update_tier_gauges(admin: &Admin) {
    let catalog = admin.catalog().state();
    let tiers = catalog.tiers().in_region(admin.shard_host().local_origin().region);
    admin.metrics().tier_stored_bytes.set(saturating_i64(tiers.map(|tier| tier.object_bytes).sum::<u64>()));
}

/// Sets the shard and storage gauges. Shards that are placed only on other nodes do not count as damaged.
fn update_shard_gauges(admin: &Admin) {
    let metrics = admin.metrics();
    let (mut damaged_shards, mut quarantined_frames, mut repaired_frames, mut stored_bytes) = (0, 0, 0, 0);
    for shard in admin.shard_host().all_shards() {
        let progress = shard.progress();
        // A mirror's fault has its own gauge.
        let has_diverged = progress.fault.is_some() && shard.id.origin == admin.shard_host().local_origin();
        damaged_shards +=
            i64::from((progress.is_in_doubt || has_diverged) && !admin.is_placed_elsewhere(shard.id));
        stored_bytes += progress.totals.payload_bytes;
        let (shard_quarantined, shard_repaired) = shard.damaged_and_repaired_counts();
        quarantined_frames += shard_quarantined;
        repaired_frames += shard_repaired;
    }
    metrics.damaged_shards.set(damaged_shards);
    metrics.quarantined_frames.set(saturating_i64(quarantined_frames));
    metrics.frame_repairs.set(repaired_frames);
    metrics.repaired_frames.set(saturating_i64(repaired_frames));
    metrics.stored_bytes.set(saturating_i64(stored_bytes));
    metrics.leaderless_shards.set(saturating_i64(admin.region().leaderless_shard_count()));
    metrics.disk_full.set(i64::from(admin.shard_host().is_disk_full()));
    let volume = admin.shard_host().volume_usage();
    metrics.volume_size_bytes.set(saturating_i64(volume.total_bytes));
    metrics.volume_dead_bytes.set(saturating_i64(volume.dead_bytes));
    metrics.volume_written_bytes.set(volume.written_bytes);
    metrics.volume_reused_files.set(volume.reused_file_count);
    let reader = admin.shard_host().reader();
    let (scrub, now) = (reader.quarantine().scrub_status(), admin.clock().now());
    metrics.scrub_age_seconds.set(scrub.map(|status| now.0.saturating_sub(status.since.0) / 1_000));
    metrics.scrub_interval_seconds.set(scrub.map(|status| status.interval.as_secs()));
    let dead_age_seconds = oldest_dead_data_age_seconds(&reader.files_with_dead_data(), now);
    metrics.volume_dead_age_seconds.set(saturating_i64(dead_age_seconds));
    metrics.scrubbed_bytes.set(reader.quarantine().scrubbed_bytes());
    metrics.damaged_volume_files.set(saturating_i64(reader.quarantine().damaged_file_count()));
    metrics.held_bytes.set(saturating_i64(reader.retention_holds().held_bytes()));
    metrics.held_limit_bytes.set(saturating_i64(reader.retention_holds().max_held_bytes()));
}

/// Returns the age of the oldest deleted data in `files`. A file that is being purged has no time, and is ignored.
fn oldest_dead_data_age_seconds(files: &[(u64, Option<Timestamp>)], now: Timestamp) -> u64 {
    let oldest = files.iter().filter_map(|(_, dead_since)| dead_since.map(|time| time.0)).min();
    oldest.map_or(0, |oldest| now.0.saturating_sub(oldest) / 1_000)
}

/// Sets the data-at-risk gauges of a region.
pub(crate) fn set_at_risk_gauges(metrics: &Metrics, region: &str, at_risk: &AtRisk) {
    let label = RegionLabel { region: region.to_owned() };
    let oldest_event_age = (!at_risk.age_unknown).then_some(Duration::from_millis(at_risk.oldest_ms));
    set_or_remove_gauge(&metrics.at_risk_events, &label, Some(saturating_i64(at_risk.events)));
    set_or_remove_gauge(&metrics.at_risk_bytes, &label, Some(saturating_i64(at_risk.bytes)));
    set_or_remove_gauge(
        &metrics.at_risk_seconds,
        &label,
        oldest_event_age.map(|oldest_event_age| oldest_event_age.as_secs_f64()),
    );
    set_or_remove_gauge(
        &metrics.at_risk_ms,
        &label,
        oldest_event_age.map(|oldest_event_age| saturating_i64(oldest_event_age.as_millis())),
    );
    set_or_remove_gauge(&metrics.at_risk_unknown_shards, &label, Some(at_risk.unknown_shards.into()));
    let sole = at_risk.sole_copies;
    set_or_remove_gauge(&metrics.sole_copy_events, &label, sole.map(|sole| saturating_i64(sole.events)));
    set_or_remove_gauge(&metrics.sole_copy_bytes, &label, sole.map(|sole| saturating_i64(sole.bytes)));
    set_or_remove_gauge(
        &metrics.sole_copy_unknown_shards,
        &label,
        sole.map(|sole| i64::from(sole.unknown_shards)),
    );
}

fn set_link_gauges(metrics: &Metrics, links: &[LinkStatus]) {
    for link in links {
        let origin_region_name = link.origin_region.as_ref().map(ToString::to_string).unwrap_or_default();
        let label = SourceLabel { source: origin_region_name };
        let gauge_if_lag_known = |count| link.is_lag_known.then(|| saturating_i64(count));
        let backlog_age = link.oldest_missing_event_age.filter(|_| link.is_lag_known);
        for (family, flag) in [
            (&metrics.link_backlog_known, link.is_lag_known),
            (&metrics.link_live, link.state == LinkState::Live),
            (&metrics.link_relayed, link.relay_region.is_some()),
            (&metrics.link_paused, link.restriction == LinkRestriction::Paused),
            (&metrics.link_throttled, link.restriction == LinkRestriction::Throttled),
        ] {
            family.get_or_create(&label).set(flag.into());
        }
        set_or_remove_gauge(&metrics.link_backlog_events, &label, gauge_if_lag_known(link.lag_events));
        set_or_remove_gauge(&metrics.link_backlog_bytes, &label, gauge_if_lag_known(link.lag_bytes));
        set_or_remove_gauge(
            &metrics.link_backlog_seconds,
            &label,
            backlog_age.map(|backlog_age| backlog_age.as_secs_f64()),
        );
        set_or_remove_gauge(
            &metrics.link_backlog_ms,
            &label,
            backlog_age.map(|backlog_age| saturating_i64(backlog_age.as_millis())),
        );
        set_or_remove_gauge(
            &metrics.link_round_trip_seconds,
            &label,
            link.round_trip.map(|rtt| rtt.as_secs_f64()),
        );
        metrics.link_faulted_shards.get_or_create(&label).set(saturating_i64(link.faults.len()));
        metrics.link_received_bytes.get_or_create(&label).set(link.received_wire_bytes);
        metrics.link_legs.get_or_create(&label).set(link.extra_connection_count.into());
        metrics.link_stalled_connections.get_or_create(&label).set(link.stall_count);
        metrics.link_stalls.get_or_create(&label).set(saturating_i64(link.stall_count));
        metrics.link_stalled_seconds.get_or_create(&label).set(link.stalled_time.as_secs_f64());
        metrics.link_stalled_ms.get_or_create(&label).set(saturating_i64(link.stalled_time.as_millis()));
    }
}

/// Removes the gauges of a link that no longer exists, so that their last values raise no alerts.
fn remove_link_gauges(metrics: &Metrics, label: &SourceLabel) {
    for family in [
        &metrics.link_backlog_known,
        &metrics.link_backlog_events,
        &metrics.link_backlog_bytes,
        &metrics.link_backlog_ms,
        &metrics.link_live,
        &metrics.link_relayed,
        &metrics.link_paused,
        &metrics.link_throttled,
        &metrics.link_faulted_shards,
        &metrics.link_legs,
    ] {
        family.remove(label);
    }
    metrics.link_backlog_seconds.remove(label);
    metrics.link_round_trip_seconds.remove(label);
}

fn set_raft_gauges(metrics: &Metrics, group: &'static str, status: &RaftStatus, leader: Option<NodeId>) {
    let label = GroupLabel { group };
    metrics.raft_leader_known.get_or_create(&label).set(leader.is_some().into());
    // A stopped Raft group reports no term. Skip it, because the election counter must not decrease.
    if status.role != RaftRole::Stopped {
        metrics.raft_elections.get_or_create(&label).set(status.term);
        let unapplied_entries =
            status.last_log_index.unwrap_or(0).saturating_sub(status.applied_index.unwrap_or(0));
        metrics.raft_unapplied_entries.get_or_create(&label).set(saturating_i64(unapplied_entries));
    }
}

/// Sets a gauge, or removes it if the value is unknown, so that no stale value is exported.
fn set_or_remove_gauge<L, N, A>(family: &Family<L, Gauge<N, A>>, label: &L, value: Option<N>)
where
    L: Clone + Debug + Eq + Hash,
    A: Atomic<N> + Default,
{
    match value {
        Some(value) => {
            family.get_or_create(label).set(value);
        }
        None => {
            family.remove(label);
        }
    }
}

fn saturating_i64(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use meridian_types::RegionName;

    use super::*;

    #[test]
    fn dead_data_age_is_that_of_the_oldest_file_with_a_known_time() {
        let files = [(1, None), (2, Some(Timestamp(7_000))), (3, Some(Timestamp(4_000)))];
        assert_eq!(oldest_dead_data_age_seconds(&files, Timestamp(10_000)), 6);
        assert_eq!(oldest_dead_data_age_seconds(&files[..1], Timestamp(10_000)), 0);
        assert_eq!(oldest_dead_data_age_seconds(&files, Timestamp(1_000)), 0, "the clock was set back");
    }

    #[test]
    fn omits_metric_series_whose_value_is_unknown() {
        let metrics = Metrics::default();
        let export_backlog_gauges = |is_lag_known, oldest_missing_event_age| {
            let origin_region = Some(RegionName::new("eu").unwrap());
            let link = LinkStatus {
                origin_region,
                is_lag_known,
                oldest_missing_event_age,
                lag_events: 7,
                ..LinkStatus::default()
            };
            set_link_gauges(&metrics, &[link]);
            let text = metrics.encode();
            ["known", "events", "seconds", "ms"].map(|name| {
                let name = format!("meridian_link_backlog_{name}{{source=\"eu\"}} ");
                text.lines().find_map(|line| line.strip_prefix(&name).map(str::to_owned))
            })
        };
        let some_string = |value: &str| Some(value.to_owned());
        let age = Some(Duration::from_millis(2_500));
        assert_eq!(
            export_backlog_gauges(true, age),
            [some_string("1"), some_string("7"), some_string("2.5"), some_string("2500")]
        );
        assert_eq!(export_backlog_gauges(false, age), [some_string("0"), None, None, None]);
        assert_eq!(
            export_backlog_gauges(true, None),
            [some_string("1"), some_string("7"), None, None],
            "a clock was corrected"
        );

        remove_link_gauges(&metrics, &SourceLabel { source: "eu".into() });
        assert!(!metrics.encode().contains("meridian_link_backlog_known{"), "the region was removed");

        let render_stray_events_line = |value| {
            metrics.stray_events.set(value);
            metrics.encode().lines().find(|line| line.starts_with("meridian_stray_events")).map(str::to_owned)
        };
        assert_eq!(render_stray_events_line(None), None, "as after a start");
        assert_eq!(render_stray_events_line(Some(0)), some_string("meridian_stray_events 0"));
        assert_eq!(render_stray_events_line(None), None);

        let at_risk = AtRisk { events: 3, age_unknown: true, unknown_shards: 1, ..AtRisk::default() };
        set_at_risk_gauges(&metrics, "us", &at_risk);
        let text = metrics.encode();
        assert!(text.contains("meridian_at_risk_events{region=\"us\"} 3\n"), "{text}");
        assert!(
            text.contains("meridian_at_risk_unknown_shards{region=\"us\"} 1\n")
                && !text.contains("at_risk_ms{")
                && !text.contains("at_risk_seconds{")
        );
    }

    #[test]
    fn stopped_raft_group_keeps_election_count() {
        let metrics = Metrics::default();
        let status = |role, term| RaftStatus {
            node: NodeId(1),
            role,
            leader: None,
            term,
            last_log_index: Some(9),
            applied_index: Some(7),
            snapshot_index: None,
            voters: Vec::new(),
            learners: Vec::new(),
            is_joint_consensus: false,
        };
        set_raft_gauges(&metrics, "catalog", &status(RaftRole::Follower, 5), Some(NodeId(2)));
        set_raft_gauges(&metrics, "catalog", &status(RaftRole::Stopped, 0), None);
        let text = metrics.encode();
        for line in ["leader_known{group=\"catalog\"} 0", "elections_total{group=\"catalog\"} 5"] {
            assert!(text.contains(&format!("meridian_raft_{line}\n")), "{text}");
        }
        assert!(text.contains("meridian_raft_unapplied_entries{group=\"catalog\"} 2\n"), "{text}");
    }
}
