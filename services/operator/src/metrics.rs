//! The operator's Prometheus metrics.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

type Labels<const N: usize> = [(&'static str, String); N];

pub struct Metrics {
    registry: Registry,
    is_leader: Gauge,
    api_server_outage_seconds: Gauge,
    reconciliations: Family<Labels<2>, Counter>,
    reconcile_duration_seconds: Family<Labels<1>, Histogram>,
    resource_counts: Family<Labels<2>, Gauge>,
    drift_repairs: Family<Labels<1>, Counter>,
    region_ready: Family<Labels<2>, Gauge>,
    region_node_counts: Family<Labels<3>, Gauge>,
    certificate_expiry_timestamp: Family<Labels<2>, Gauge>,
}

/// The gauges of one MeridianRegion.
#[derive(Clone, Copy, Debug, Default)]
pub struct RegionGauges {
    pub is_ready: bool,
    pub desired_nodes: i64,
    pub ready_nodes: i64,
    /// Expiry time of the nodes' certificate, in seconds since the Unix epoch.
    pub certificate_expires_at_secs: Option<i64>,
}

impl Default for Metrics {
    fn default() -> Self {
        let mut metrics = Self {
            registry: Registry::with_prefix("meridian_operator"),
            is_leader: Gauge::default(),
            api_server_outage_seconds: Gauge::default(),
            reconciliations: Family::default(),
            reconcile_duration_seconds: Family::new_with_constructor(latency_histogram as fn() -> Histogram),
            resource_counts: Family::default(),
            drift_repairs: Family::default(),
            region_ready: Family::default(),
            region_node_counts: Family::default(),
            certificate_expiry_timestamp: Family::default(),
        };
        let registry = &mut metrics.registry;
        registry.register("leader", "1 if this process holds the lease", metrics.is_leader.clone());
        registry.register(
            "api_server_outage_seconds",
            "Time for which the API server has been unavailable to this process, or 0",
            metrics.api_server_outage_seconds.clone(),
        );
        registry.register("reconciliations", "Reconciliations by result", metrics.reconciliations.clone());
        registry.register(
            "reconcile_seconds",
            "Duration of a reconciliation",
            metrics.reconcile_duration_seconds.clone(),
        );
        registry.register("resources", "Application resources by readiness", metrics.resource_counts.clone());
        registry.register(
            "drift_repairs",
            "Reverted changes made outside Kubernetes",
            metrics.drift_repairs.clone(),
        );
        registry.register("region_ready", "1 if the region is ready", metrics.region_ready.clone());
        registry.register(
            "region_nodes",
            "Desired and ready nodes of a region",
            metrics.region_node_counts.clone(),
        );
        registry.register(
            "certificate_expiry_timestamp_seconds",
            "Expiry time of a region's node certificate",
            metrics.certificate_expiry_timestamp.clone(),
        );
        metrics
    }
}

impl Metrics {
    /// Records one reconciliation of a resource. `kind` is its Kubernetes kind.
    pub fn record_reconciliation(&self, kind: &str, has_succeeded: bool, duration: Duration) {
        let result = if has_succeeded { "success" } else { "error" };
        self.reconciliations.get_or_create(&[("kind", kind.to_owned()), ("result", result.to_owned())]).inc();
        self.reconcile_duration_seconds
            .get_or_create(&[("kind", kind.to_owned())])
            .observe(duration.as_secs_f64());
    }

    pub fn record_drift_repair(&self, kind: &str) {
        self.drift_repairs.get_or_create(&[("kind", kind.to_owned())]).inc();
    }

    pub fn set_resource_counts(&self, kind: &str, ready: usize, not_ready: usize) {
        for (value, count) in [("true", ready), ("false", not_ready)] {
            let labels = [("kind", kind.to_owned()), ("ready", value.to_owned())];
            self.resource_counts.get_or_create(&labels).set(i64::try_from(count).unwrap_or(i64::MAX));
        }
    }

    pub fn set_region_gauges(&self, namespace: &str, name: &str, gauges: RegionGauges) {
        let labels = region_labels(namespace, name);
        self.region_ready.get_or_create(&labels).set(i64::from(gauges.is_ready));
        self.region_node_counts
            .get_or_create(&node_labels(namespace, name, "desired"))
            .set(gauges.desired_nodes);
        self.region_node_counts.get_or_create(&node_labels(namespace, name, "ready")).set(gauges.ready_nodes);
        if let Some(expiry) = gauges.certificate_expires_at_secs {
            self.certificate_expiry_timestamp.get_or_create(&labels).set(expiry);
        }
    }

    /// Removes the gauges of a deleted region.
    pub fn remove_region(&self, namespace: &str, name: &str) {
        let labels = region_labels(namespace, name);
        self.region_ready.remove(&labels);
        self.certificate_expiry_timestamp.remove(&labels);
        for state in ["desired", "ready"] {
            self.region_node_counts.remove(&node_labels(namespace, name, state));
        }
    }

    /// Only the leader reports the state of resources, so losing the lease also clears those gauges.
    pub fn set_leader(&self, is_leader: bool) {
        self.is_leader.set(i64::from(is_leader));
        if !is_leader {
            self.resource_counts.clear();
            self.region_ready.clear();
            self.region_node_counts.clear();
            self.certificate_expiry_timestamp.clear();
        }
    }

    pub fn set_api_server_outage(&self, duration: Duration) {
        self.api_server_outage_seconds.set(i64::try_from(duration.as_secs()).unwrap_or(i64::MAX));
    }

    /// Returns all metrics in the OpenMetrics text format.
    pub fn encode(&self) -> String {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry)
            .expect("writing to a string cannot fail");
        text
    }
}

fn latency_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.005, 3.0, 9))
}

// Use `region_namespace`, because Prometheus sets the label `namespace` to the namespace of the operator's pod.
fn region_labels(namespace: &str, name: &str) -> Labels<2> {
    [("region_namespace", namespace.to_owned()), ("region", name.to_owned())]
}

fn node_labels(namespace: &str, name: &str, state: &str) -> Labels<3> {
    let [namespace, name] = region_labels(namespace, name);
    [namespace, name, ("state", state.to_owned())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn region_gauges_end_with_the_region_or_the_lease() {
        let metrics = Metrics::default();
        let gauges = RegionGauges {
            is_ready: true,
            desired_nodes: 3,
            ready_nodes: 2,
            certificate_expires_at_secs: Some(9),
        };
        metrics.set_region_gauges("bus", "eu", gauges);
        metrics.set_region_gauges("bus", "us", gauges);
        metrics.remove_region("bus", "us");
        let text = metrics.encode();
        assert!(text.contains(
            r#"meridian_operator_region_nodes{region_namespace="bus",region="eu",state="ready"} 2"#
        ));
        assert!(!text.contains(r#"region="us""#), "{text}");

        metrics.set_leader(false);
        assert!(!metrics.encode().contains(r#"region="eu""#));
    }
}
