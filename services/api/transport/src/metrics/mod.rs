//! The node's Prometheus metrics, and a table that describes them. The manual and the tests of dashboards and alert
//! rules use that table.
//!
//! This module does not query other components. A metric that is computed at scrape time is set by the module that owns
//! the value.

pub mod gauge_set;
pub mod labels;
pub mod maybe_gauge;
pub mod set_counter;
pub mod table;

use meridian_wire::ApiError;

pub use labels::{
    AddressLabel, BudgetLabel, CertificateLabel, CheckLabel, GroupLabel, ListenerLabel, NodeLabel,
    OperationLabel, OperationReasonLabel, QuotaLabel, ReasonLabel, RegionLabel, SourceLabel,
    StreamGroupLabel, StreamLabel, StreamReasonLabel, TenantLabel, TraceLabel,
};
pub use set_counter::SettableCounter;
pub use table::{MetricDescription, Metrics, list_metrics};

impl Metrics {
    /// Counts a rejected request by its reason.
    pub fn count_rejection(&self, error: &ApiError) {
        let label = ReasonLabel { reason: error.reason.as_str().to_owned() };
        self.refused_requests.get_or_create(&label).inc();
    }
}
