//! The node's Prometheus metrics, and the table of them that the manual and the tests of dashboards and alert rules
//! use.
//!
//! This module looks nothing up. Values that are computed at scrape time are set by the module that owns them.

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
pub use table::{MetricDescription, Metrics, list_metrics};

impl Metrics {
    /// Counts a rejected request by its reason.
    pub fn count_rejection(&self, error: &ApiError) {
        let label = ReasonLabel { reason: error.reason.as_str().to_owned() };
        self.refused_requests.get_or_create(&label).inc();
    }
}
