//! The node's metrics, for Prometheus.
//!
//! Flows in: what others count and set. Flows out: the text that Prometheus reads, and the table behind it for the manual and for the
//! tests of dashboards and alert rules. Must never look anything up: what is only known when somebody asks is set by whoever knows it.

pub mod gauge_set;
pub mod labels;
pub mod maybe_gauge;
pub mod set_counter;
pub mod table;

use meridian_wire::ApiError;

pub use labels::{
    AddressLabel, BudgetLabel, CertificateLabel, CheckLabel, GroupLabel, ListenerLabel, NodeLabel,
    QuotaLabel, ReasonLabel, RegionLabel, SourceLabel, StreamGroupLabel, StreamLabel, TraceLabel,
};
pub use set_counter::SetCounter;
pub use table::{MetricRow, Metrics, list_metrics};

impl Metrics {
    /// Counts a refusal.
    pub fn count_refusal(&self, error: &ApiError) {
        let label = ReasonLabel { reason: error.reason.as_str().to_owned() };
        self.refused_requests.get_or_create(&label).inc();
    }
}
