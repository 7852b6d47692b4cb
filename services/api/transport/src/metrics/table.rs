//! The table of all metrics. The `/metrics` output and the manual's metrics page are generated from this table, and
//! dashboards and alert rules are checked against it.
//!
//! A row has a metric's name, type and help text. Names end with their base unit, `_bytes` or `_seconds`, followed by
//! `_total` for counters. A released name is never removed: after a rename, the old name moves to the `old` section and
//! is still exported.

use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::TypedMetric;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::exemplar::HistogramWithExemplars;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Metric, Registry, Unit};

use super::gauge_set::GaugeSet;
use super::labels::{
    AddressLabel, BudgetLabel, BuildLabel, CertificateLabel, CheckLabel, GroupLabel, Labels, ListenerLabel,
    NodeLabel, OperationLabel, OperationReasonLabel, QuotaLabel, ReasonLabel, RegionLabel, SourceLabel,
    StreamGroupLabel, StreamLabel, StreamReasonLabel, TenantLabel, TraceLabel,
};
use super::maybe_gauge::OptionalGauge;

/// The description of a metric, for the manual.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetricDescription {
    /// The name used in queries. A histogram's series add `_bucket`, `_sum` and `_count`.
    pub name: String,
    /// `counter`, `gauge` or `histogram`.
    pub kind: String,
    pub label_names: &'static [&'static str],
    pub help: &'static str,
    /// The name that replaces this metric, if the metric is deprecated.
    pub replacement_name: Option<String>,
}

type SecondsGauge = Gauge<f64, AtomicU64>;
/// A latency histogram with a trace exemplar in each bucket, if tracing is enabled.
type LatencyHistogram = HistogramWithExemplars<TraceLabel>;

macro_rules! metrics {
    (@begins) => { Default::default() };
    (@begins $value:expr) => { $value };
    (
        now { $($name:ident: $type:ty $(= $value:expr)?, $help:literal;)* }
        old { $($old:ident: $old_type:ty, $renamed:ident;)* }
    ) => {
        /// Counters, gauges and histograms of a node.
        #[derive(Debug)]
        pub struct Metrics {
            $(#[doc = $help] pub $name: $type,)*
            $(#[doc = concat!("Old name of `", stringify!($renamed), "`")] pub $old: $old_type,)*
        }

        impl Default for Metrics {
            fn default() -> Self {
                Self {
                    $($name: metrics!(@begins $($value)?),)*
                    $($old: Default::default(),)*
                }
            }
        }

        impl Metrics {
            fn register(&self, registry: &mut Registry) {
                $(register(registry, stringify!($name), $help, &self.$name);)*
                $(register(registry, stringify!($old), concat!("Old name of meridian_", stringify!($renamed)), &self.$old);)*
            }
        }

        /// Returns the descriptions of all metrics.
        pub fn list_metrics() -> Vec<MetricDescription> {
            let mut rows = vec![$(describe_metric::<$type>(stringify!($name), $help),)*];
            let old = [$((describe_metric::<$old_type>(stringify!($old), ""), prefixed_metric_name(stringify!($renamed))),)*];
            for (row, new_name) in old {
                let now = rows.iter().find(|now| now.name.trim_end_matches("_total") == new_name);
                let replacement_name = now.map(|now| now.name.clone());
                rows.push(MetricDescription { replacement_name, ..row });
            }
            rows
        }
    };
}

metrics! {
    now {
        build_info: Family<BuildLabel, Gauge> = build_info(), "Always 1; the label gives the running version";
        node_info: Family<NodeLabel, Gauge>, "Always 1; the labels identify the node";

        published_events: Counter, "Published events that were acknowledged";
        published_bytes: Counter, "Bytes of published batches that were acknowledged";
        duplicate_batches: Counter, "Duplicate batches that were already stored";
        refused_requests: Family<ReasonLabel, Counter>, "Rejected requests";
        refused_connections: Counter, "Connections rejected because `limits.connections` was reached";
        requests_in_hand_bytes: Gauge, "Bytes of accepted publish requests that a shard has not finished processing; limited by \
         `limits.publish_bytes_in_flight`";
        publish_seconds: LatencyHistogram = LatencyHistogram::new(histogram_bucket_bounds(0.000_1)), "Seconds from receiving a batch to acknowledging it";
        delivered_events: Counter, "Events delivered to subscribers";
        delivered_bytes: Counter, "Bytes of batches delivered to subscribers";
        filtered_out_events: Counter, "Events that were not delivered because they did not match the filter of a subscription, group or queue";
        filter_failed_events: Counter, "Events that were not delivered because the filter of a subscription, group or queue could not be evaluated on them";
        cross_zone_read_bytes: Counter, "Bytes of batches that this node read from replicas in other zones of its region";
        cross_zone_fetch_bytes: Counter, "Bytes of batches delivered to Kafka consumers whose `client.rack` differs from this node's zone";
        end_to_end_seconds: LatencyHistogram = LatencyHistogram::new(histogram_bucket_bounds(0.001)), "Seconds from publishing an event in any region to delivering it to an already connected \
         subscriber on this node. Measured with the clocks of both nodes, in whole milliseconds";
        subscribers: Gauge, "Open subscriptions";

        stream_published_events: Family<StreamLabel, Counter>, "Acknowledged events for each of the 100 busiest streams; stream=\"(others)\" is the total of \
         the remaining streams";
        stream_published_bytes: Family<StreamLabel, Counter>, "Bytes of acknowledged batches for each of the 100 busiest streams";
        stream_delivered_events: Family<StreamLabel, Counter>, "Events delivered to subscribers for each of the 100 busiest streams";
        stream_delivered_bytes: Family<StreamLabel, Counter>, "Bytes of batches delivered to subscribers for each of the 100 busiest streams";
        stream_violations_rejected: Family<StreamLabel, Counter>, "Events that were rejected because they violated the contract of their stream, for each of the 100 busiest streams";
        stream_violations_reported: Family<StreamLabel, Counter>, "Events that violated the contract of their stream and were accepted in report-only mode, for each of the 100 busiest streams";

        quota_limited: Family<QuotaLabel, Counter>, "Requests, batches and connections that a quota throttled or rejected on this node";
        quota_waited_seconds: Family<QuotaLabel, Counter<f64, AtomicU64>>, "Seconds that clients were throttled by a quota on this node";
        quota_used_ratio: GaugeSet<QuotaLabel, f64>, "Fraction of a quota limit in use, in this region or in the cluster (1 is 100%). Reported for \
         the 100 limits with the highest usage";

        usage_unsealed_seconds: OptionalGauge, "Seconds since this region's oldest unsealed (not yet final) usage window ended. Reported by one \
         node per region";
        ledger_memory_bytes: Gauge, "Estimated memory used by this node's usage totals and billing history";
        usage_reports_waiting: Gauge, "Usage reports that this node has not yet been able to write to the log";
        usage_differences: GaugeSet<CheckLabel, u64>, "Unexplained differences that usage reconciliation found in the last 24 hours. Reported by the \
         node that seals windows";
        usage_unpriced_organisations: OptionalGauge, "Organisations with usage this month that their rate card has no price for. Reported by the node \
         that finalises usage";
        budget_spent_ratio: GaugeSet<BudgetLabel, f64>, "Fraction of a budget spent this month (1 is 100%), for the 1,000 budgets with the highest \
         fraction. Reported by the node that finalises usage";
        budget_reached_ratio: GaugeSet<BudgetLabel, f64>, "Highest threshold that a budget has reached, or 0 if none. Reported for the same budgets as \
         budget_spent_ratio";

        group_lag_events: GaugeSet<StreamGroupLabel, u64>, "Consumer lag: events that a consumer group or work queue has not processed, including events \
         stored in another region. Absent if unknown. Each node reports up to 100 of the groups that it \
         coordinates, oldest lag first";
        group_lag_seconds: GaugeSet<StreamGroupLabel, f64>, "Age in seconds of the oldest event counted in group_lag_events; 0 if there is no lag";
        expired_history_skips: Counter, "Kafka fetches that continued past deleted events from before a stream's conversion. The node logs \
         the stream and the offsets";
        queue_leased_events: GaugeSet<StreamGroupLabel, u64>, "Work queue events that are leased to workers";
        queue_delayed_events: GaugeSet<StreamGroupLabel, u64>, "Work queue events that are waiting for the delay of the queue or for a retry";
        queue_scheduled_events: GaugeSet<StreamGroupLabel, u64>, "Work queue events that are waiting for their own delivery time";
        queue_dead_events: GaugeSet<StreamGroupLabel, u64>, "Work queue events that are in the dead-letter queue and have not been redriven";
        queue_lost_events: GaugeSet<StreamGroupLabel, u64>, "Work queue events that can no longer be processed, because retention, a trim or log \
         compaction deleted the event, or because the dead-letter stream was deleted";

        link_backlog_known: Family<SourceLabel, Gauge>, "1 if the link's replication lag is known; if 0, the link's backlog metrics are absent";
        link_backlog_events: Family<SourceLabel, Gauge>, "Replication lag of a link in events; absent if unknown";
        link_backlog_bytes: Family<SourceLabel, Gauge>, "Replication lag of a link in bytes; absent if unknown";
        link_backlog_seconds: Family<SourceLabel, SecondsGauge>, "Replication lag of a link in seconds: the age of the oldest event not yet mirrored; absent if unknown";
        link_live: Family<SourceLabel, Gauge>, "1 if the replication link is live. A link relayed through a third region counts as live even \
         while that region waits for a lost region";
        link_relayed: Family<SourceLabel, Gauge>, "1 if events are relayed through a third region";
        link_memory_bytes: Gauge, "Memory reserved for the events that all of the node's links are receiving, storing or sending, in bytes";
        link_paused: Family<SourceLabel, Gauge>, "1 if an operator has paused the link";
        link_throttled: Family<SourceLabel, Gauge>, "1 if events are waiting because of the link's bandwidth limit";
        link_received_bytes: Family<SourceLabel, Counter>, "Bytes of events received on the link, after compression";
        link_round_trip_seconds: Family<SourceLabel, SecondsGauge>, "Round-trip time of the link in seconds; absent until measured";
        link_faulted_shards: Family<SourceLabel, Gauge>, "Shards whose mirror has diverged or is damaged";
        link_stalled_connections: Family<SourceLabel, Counter>, "Link connections that were closed because they made no progress";
        link_stalled_seconds: Family<SourceLabel, Counter<f64, AtomicU64>>, "Seconds that the replication link was stalled while it had data to mirror, including across reconnects";
        link_legs: Family<SourceLabel, Gauge>, "Extra replication connections to the source region. A link opens them when the first node that \
         it connects to does not store every shard";

        at_risk_events: Family<RegionLabel, Gauge>, "Data at risk (RPO): events not yet mirrored to any other region, in the shards that this node \
         leads. The true number may be higher if at_risk_unknown_shards is not 0";
        at_risk_bytes: Family<RegionLabel, Gauge>, "Bytes of the batches counted in at_risk_events";
        at_risk_seconds: Family<RegionLabel, SecondsGauge>, "Age in seconds of the oldest event counted in at_risk_events; absent if unknown";
        at_risk_unknown_shards: Family<RegionLabel, Gauge>, "Shards whose data at risk is unknown: other regions may not have all their events";
        sole_copy_events: Family<RegionLabel, Gauge>, "Events that only this region stores, in addition to at_risk_events, in the shards that this \
         node leads. The true number may be higher if sole_copy_unknown_shards is not 0";
        sole_copy_bytes: Family<RegionLabel, Gauge>, "Estimated bytes of the events counted in sole_copy_events";
        sole_copy_unknown_shards: Family<RegionLabel, Gauge>, "Shards that could not be compared with the copies in other regions";

        balance_load_ratio: Gauge<f64, AtomicU64>, "This node's load divided by its region's mean; 0 if unknown";
        balance_moves: Gauge, "Automatic leader and replica moves in progress in this region";
        balance_paused: Gauge, "1 if an operator has paused balancing in this region, otherwise 0";
        balance_waiting: Gauge, "1 if balancing in this region is waiting, for example for an unreachable node, otherwise 0";
        leaderless_shards: Gauge, "Shards in this region for which this node cannot find or reach a leader";
        damaged_shards: Gauge, "Shards that are still catching up after this node lost, or may have lost, their latest log entries";
        quarantined_frames: Gauge, "Damaged frames that are quarantined and not served";
        frame_repairs: Counter, "Damaged frames that were repaired from a replica or mirror";
        damaged_volume_files: Gauge, "Damaged or missing volume files that have not been replaced yet";
        scrub_age_seconds: OptionalGauge, "Seconds since the last full scrub ended, or else since the first began; absent if scrubbing is off";
        scrub_interval_seconds: OptionalGauge, "Configured seconds between scrubs; absent if scrubbing is off";
        scrubbed_bytes: Counter, "Bytes that the scrub has read";
        gap_events: Family<RegionLabel, Gauge>, "Events that are missing in this region and unavailable from any other region, although their \
         retention has not expired";
        stalled_transactions: Family<SourceLabel, Gauge>, "Open transactions that block readers because their region is unreachable. Counted once per \
         partition, in the shards that this node leads";
        stalled_ordered_streams: Gauge, "Ordered streams whose order has not advanced for 10 s, although this region stores events that wait for it. \
         One node of the region counts each stream";
        skipped_transactions: Family<SourceLabel, Gauge>, "Stalled transactions that were skipped and whose outcome is still unknown";
        skipped_committed_transactions: Family<SourceLabel, Gauge>, "Skipped transactions that turned out to be committed, as discovered in the last 24 hours";
        excluded_commits: Gauge, "Committed Kafka transactions that forced moves excluded. One node of each stream's home counts them, for \
         24 hours after the move or its late events, and stops after 10,000 per stream";
        tenant_out_of_sync: GaugeSet<TenantLabel, u64>, "1 if a tenant that must survive the loss of a region cannot fail over, otherwise 0. \
         Reported by every node";
        stray_events: OptionalGauge, "Events that this region accepted after their stream was deleted, and that await an operator's \
         decision; absent if unknown";

        raft_leader_known: Family<GroupLabel, Gauge>, "1 if this node has had contact with the Raft group's leader in the last few seconds";
        raft_elections: Family<GroupLabel, Counter>, "Elections since the Raft group was bootstrapped (its current term)";
        raft_unapplied_entries: Family<GroupLabel, Gauge>, "Raft log entries that this node has stored but not yet applied";

        disk_size_bytes: OptionalGauge, "Size in bytes of the file system that holds the data directory";
        disk_free_bytes: OptionalGauge, "Free bytes on the file system that holds the data directory";
        disk_full: Gauge, "1 while the disk is too full to accept publishes";
        stored_bytes: Gauge, "Bytes of batches stored on this node, from all regions";
        dropped_events: Counter, "Events removed from this node by retention, trimming or stream deletion";
        dropped_bytes: Counter, "Bytes removed from this node by retention, trimming or stream deletion";
        held_bytes: Gauge, "Bytes of expired events and replaced group state that are retained because another region has not mirrored them yet";
        held_limit_bytes: Gauge, "Limit for held_bytes, set by `storage.held_for_regions`";
        dropped_early_events: Counter, "Events removed before their retention limit because the disk was full; included in dropped_events";
        log_compaction_runs: Counter, "Times that this node has compacted a stream up to its horizon";
        log_compaction_removed_bytes: Counter, "Bytes removed from this node by log compaction";
        log_compaction_failing_streams: Gauge, "Streams whose last log compaction on this node failed";
        log_compaction_paused: GaugeSet<StreamReasonLabel, u64>, "1 if a stream's log compaction or tombstone purge is due, but must wait. \
         The coordinator reports up to 100 streams";
        log_compaction_overdue_seconds: GaugeSet<StreamLabel, u64>, "Seconds by which a stream's oldest uncompacted event on this node exceeds \
         `max.compaction.lag.ms`, for the 100 most overdue streams";
        tier_store_usable: OptionalGauge, "1 if this node can use its region's bucket, and 0 if it cannot. Absent without a bucket";
        tier_stored_bytes: Gauge, "Size of the segments in the region's bucket. Every node of the region reports the same value";
        tier_requests: Family<OperationLabel, Counter>, "Requests from this node to the bucket";
        tier_request_errors: Family<OperationReasonLabel, Counter>, "Failed requests to the bucket; included in tier_requests";
        tier_transferred_bytes: Family<OperationLabel, Counter>, "Bytes that this node sent to the bucket or received from it";
        tier_read_bytes: Counter, "Bytes of events that this node read from segments";
        tier_uploaded_bytes: Counter, "Bytes of segments that this node uploaded";
        tier_filled_bytes: Counter, "Bytes of events that this node copied from other regions into the bucket";
        tier_evicted_events: Counter, "Events that were removed from this node's disk, and remain in the bucket";
        tier_evicted_bytes: Counter, "Bytes that were removed from this node's disk, and remain in the bucket";
        tier_commits: Counter, "Manifests that this node committed to the catalog";
        tier_repaired_objects: Counter, "Lost or damaged objects that this node replaced";
        tier_deleted_objects: Counter, "Objects that this node deleted from the bucket";
        tier_diverged_lanes: Counter, "Times that a lane's uploaded events differed from its current history";
        tier_upload_backlog_bytes: Gauge, "Estimated bytes that this node has yet to upload";
        tier_upload_lag_seconds: GaugeSet<StreamLabel, u64>, "Seconds by which the upload of a stream's events is overdue";
        tier_failing_streams: GaugeSet<StreamReasonLabel, u64>, "1 if this node's last attempt to update a stream's segments failed";
        tier_damaged_objects: GaugeSet<StreamLabel, u64>, "Lost or damaged objects of a stream that have not been repaired";
        tier_erasure_overdue_seconds: GaugeSet<StreamLabel, u64>, "Seconds by which the erasure of a stream's deleted events from the bucket is overdue";
        tier_old_keys: Gauge, "Tenant keys in the region that a rotation has yet to delete";
        settled_files: Counter, "Volume files that were emptied to reclaim their disk space";
        volume_size_bytes: Gauge, "Bytes in the volume's files, excluding preallocated files";
        volume_dead_bytes: Gauge, "Reclaimable part of volume_size_bytes: data that was deleted or rewritten elsewhere";
        volume_dead_age_seconds: Gauge, "Seconds for which the oldest deleted data has been in the volume's files; 0 if there is none";
        volume_dead_age_limit_seconds: OptionalGauge, "Configured seconds after which deleted data is removed from the volume's files (`storage.dropped_leaves_within`)";
        retention_events_ahead_seconds: OptionalGauge, "Seconds by which the latest receive time of a stored event is ahead of this node's clock, among streams with a time limit; 0 up to a minute";
        retention_clock_lag_seconds: OptionalGauge, "Seconds by which the time that the last retention check used is behind this node's clock; 0 if no stream has a time limit";
        volume_written_bytes: Counter, "Bytes written to the volume, including rewritten data";
        volume_reused_files: Counter, "Volume files that were emptied and reused";
        volume_round_seconds: Histogram = duration_histogram(0.000_05), "Seconds to write and sync one group commit to the volume";
        volume_sync_seconds: Histogram = duration_histogram(0.000_05), "Seconds to sync one group commit, excluding the write";

        unreached_addresses: Family<AddressLabel, Gauge>, "1 if a running node is unreachable at its advertised address";
        certificate_expires_seconds: Family<CertificateLabel, Gauge>, "Seconds until the certificate expires, negative once expired; certificate=\"ca\" is the CA that \
         expires last";
        tls_cas_without_crl: Family<ListenerLabel, Gauge>, "Trusted CAs that have no revocation list in the listener's CRL file; 0 if there is no such file";
        tls_reloads: Family<ListenerLabel, Counter>, "Successful reloads of changed certificates";
        tls_failed_reloads: Family<ListenerLabel, Counter>, "Failed reloads of changed certificates; the previous certificates stayed in use";
        tls_handshakes: Family<ListenerLabel, Counter>, "Completed TLS handshakes";
        tls_refused_handshakes: Family<ListenerLabel, Counter>, "Connections rejected because of their certificate, or because only one side used TLS";

        memory_bound_bytes: Gauge, "Upper bound on the process's memory in bytes, computed from the configured limits and the size of the ledger";
        process_cpu_seconds: Counter<f64, AtomicU64>, "User and system CPU time used by the process, in seconds";
        process_resident_memory_bytes: OptionalGauge, "Resident memory of the process in bytes";
        process_virtual_memory_bytes: OptionalGauge, "Virtual memory of the process in bytes";
        process_open_fds: OptionalGauge, "Open file descriptors (files and connections)";
        process_max_fds: OptionalGauge, "Maximum number of open file descriptors";
        process_start_time_seconds: OptionalGauge, "Start time of the process in seconds since the Unix epoch";
    }
    old {
        request_bytes_in_hand: Gauge, requests_in_hand_bytes;
        link_backlog_ms: Family<SourceLabel, Gauge>, link_backlog_seconds;
        link_stalls: Family<SourceLabel, Gauge>, link_stalled_connections;
        link_stalled_ms: Family<SourceLabel, Gauge>, link_stalled_seconds;
        at_risk_ms: Family<RegionLabel, Gauge>, at_risk_seconds;
        repaired_frames: Gauge, frame_repairs;
        certificate_reloads: Family<ListenerLabel, Gauge>, tls_reloads;
        certificate_failed_reloads: Family<ListenerLabel, Gauge>, tls_failed_reloads;
        handshakes: Family<ListenerLabel, Gauge>, tls_handshakes;
        refused_handshakes: Family<ListenerLabel, Gauge>, tls_refused_handshakes;
    }
}

impl Metrics {
    /// Encodes the metrics in the OpenMetrics text format.
    pub fn encode(&self) -> String {
        let (mut registry, mut text) = (Registry::default(), String::new());
        self.register(&mut registry);
        // Writing to a string does not fail.
        let _ = encode(&mut text, &registry);
        text
    }
}

fn build_info() -> Family<BuildLabel, Gauge> {
    let build_info_gauge = Family::<BuildLabel, Gauge>::default();
    build_info_gauge.get_or_create(&BuildLabel { version: env!("CARGO_PKG_VERSION") }).set(1);
    build_info_gauge
}

/// Returns 18 histogram bucket bounds in seconds, starting at `min_seconds` and doubling each time.
fn histogram_bucket_bounds(min_seconds: f64) -> impl Iterator<Item = f64> {
    exponential_buckets(min_seconds, 2.0, 18)
}

fn duration_histogram(min_seconds: f64) -> Histogram {
    Histogram::new(histogram_bucket_bounds(min_seconds))
}

/// Adds the `meridian_` prefix, except to Prometheus's standard `process_` metrics.
fn prefixed_metric_name(name: &str) -> String {
    if name.starts_with("process_") { name.to_owned() } else { format!("meridian_{name}") }
}

fn register(registry: &mut Registry, name: &str, help: &'static str, metric: &(impl Metric + Clone)) {
    let (name, metric) = (prefixed_metric_name(name), metric.clone());
    // Strip the unit suffix, because the registry appends the unit to the name itself.
    if let Some(name) = name.strip_suffix("_bytes") {
        registry.register_with_unit(name, help, Unit::Bytes, metric);
    } else if let Some(name) = name.strip_suffix("_seconds") {
        registry.register_with_unit(name, help, Unit::Seconds, metric);
    } else {
        registry.register(name, help, metric);
    }
}

/// A metric type that declares the label names of its series.
trait LabelledMetric: TypedMetric {
    const LABEL_NAMES: &'static [&'static str] = &[];
}

impl<N, A> LabelledMetric for Counter<N, A> {}
impl<N, A> LabelledMetric for Gauge<N, A> {}
impl LabelledMetric for Histogram {}
impl<S> LabelledMetric for HistogramWithExemplars<S> {}
impl LabelledMetric for OptionalGauge {}
impl<L: Labels, N> LabelledMetric for GaugeSet<L, N> {
    const LABEL_NAMES: &'static [&'static str] = L::NAMES;
}
impl<L: Labels, M: TypedMetric> LabelledMetric for Family<L, M> {
    const LABEL_NAMES: &'static [&'static str] = L::NAMES;
}

fn describe_metric<S: LabelledMetric>(name: &str, help: &'static str) -> MetricDescription {
    let kind = S::TYPE.as_str().to_owned();
    let suffix = if kind == "counter" { "_total" } else { "" };
    MetricDescription {
        name: prefixed_metric_name(name) + suffix,
        kind,
        label_names: S::LABEL_NAMES,
        help,
        replacement_name: None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_follow_prometheus_conventions() {
        let metric_rows = list_metrics();
        let names: BTreeSet<&str> = metric_rows.iter().map(|row| row.name.as_str()).collect();
        assert_eq!(names.len(), metric_rows.len(), "each once");
        for row in metric_rows.iter().filter(|row| row.replacement_name.is_none()) {
            let MetricDescription { name, kind, help, .. } = row;
            assert!(help.len() > 1 && !help.ends_with('.'), "{name}: the encoder ends each text with a stop");
            assert_eq!(kind == "counter", name.ends_with("_total"), "{name}");
            for unit in ["_ms", "_millis", "_us_", "_kb", "_percent"] {
                assert!(!name.contains(unit), "{name}: seconds and bytes");
            }
            let unit_in_name = ["bytes", "seconds"].iter().find(|unit| name.contains(**unit));
            let base_name = name.trim_end_matches("_total");
            assert!(unit_in_name.is_none_or(|unit| base_name.ends_with(unit)), "{name}: the unit comes last");
        }
        // In OpenMetrics the `_total` suffix is not part of a counter's name.
        let base_names: BTreeSet<&str> = names.iter().map(|name| name.trim_end_matches("_total")).collect();
        assert_eq!(base_names.len(), metric_rows.len());
    }

    #[test]
    fn exemplar_contains_trace_id() {
        let metrics = Metrics::default();
        let trace = TraceLabel { trace_id: "4bf92f3577b34da6a3ce929d0e0e4736".to_owned() };
        metrics.publish_seconds.observe(0.003, None, None);
        metrics.publish_seconds.observe(0.003, Some(trace), None);
        let expected_line = "meridian_publish_seconds_bucket{le=\"0.0032\"} 2 # {trace_id=\"4bf92f3577b34da6a3ce929d0e0e4736\"} 0.003";
        let text = metrics.encode();
        assert!(text.lines().any(|actual| actual.starts_with(expected_line)), "{text}");
    }

    #[test]
    fn table_matches_encoded_metrics() {
        let metrics = Metrics::default();
        metrics.handshakes.get_or_create(&ListenerLabel { listener: "peer" }).set(7);
        metrics.link_stalled_seconds.get_or_create(&SourceLabel { source: "eu".into() }).inc_by(0.5);
        let text = metrics.encode();
        for line in [
            concat!("meridian_build_info{version=\"", env!("CARGO_PKG_VERSION"), "\"} 1"),
            "# UNIT meridian_published_bytes bytes",
            "meridian_published_bytes_total 0",
            "meridian_link_stalled_seconds_total{source=\"eu\"} 0.5",
            "process_cpu_seconds_total 0.0",
            "# HELP meridian_handshakes Old name of meridian_tls_handshakes.",
            "meridian_handshakes{listener=\"peer\"} 7",
        ] {
            assert!(text.lines().any(|actual| actual == line), "{line} is not in\n{text}");
        }
        let metric_rows = list_metrics();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let name = line.split(['{', ' ']).next().unwrap_or_default();
            let matches_row = |row: &MetricDescription| {
                name == row.name || row.kind == "histogram" && name.starts_with(&row.name)
            };
            assert!(metric_rows.iter().any(matches_row), "{line}");
        }
        let replacement_name = metric_rows
            .iter()
            .find(|row| row.name == "meridian_handshakes")
            .and_then(|row| row.replacement_name.clone());
        assert_eq!(replacement_name.as_deref(), Some("meridian_tls_handshakes_total"));
        let labels_of =
            |name: &str| metric_rows.iter().find(|row| row.name == name).map(|row| row.label_names);
        assert_eq!(labels_of("meridian_unreached_addresses"), Some(&["node", "listener"][..]));
        assert_eq!(labels_of("meridian_publish_seconds"), Some(&[][..]));
    }
}
