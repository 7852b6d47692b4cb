//! Starts metering, creates the usage stream, and records tenant and stream facts for it.

use std::sync::Arc;

use meridian_access::USAGE_STREAM;
use meridian_types::settings::{MaxMessageBytes, MeteringWindow, Setting};
use meridian_types::{StreamId, TenantId, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::billing_fact::Fact;

use super::MAX_BILLING_COMMAND_BYTES;
use super::billing::{Billing, MeteringStart};
use super::error::{CatalogError, malformed_error};
use super::rows::{StreamRow, StreamSettings, TenantRow};
use super::state::Catalog;

/// The default and maximum length of a usage window.
pub const HOUR_MS: u64 = 3_600_000;

/// Size limit of a usage stream event: one billing command plus its envelope.
const MAX_USAGE_EVENT_BYTES: usize = MAX_BILLING_COMMAND_BYTES + 1024 * 1024;

/// Creates the usage stream and records the existing regions, tenants, streams and rate cards in it. Returns false if
/// metering had already started.
pub(super) fn start_metering(
    catalog: &mut Catalog,
    window_ms: u64,
    now: Timestamp,
) -> Result<bool, CatalogError> {
    let window = MeteringWindow::from_millis(window_ms)
        .map_err(|expected| malformed_error(format!("invalid usage window of {window_ms} ms: {expected}")))?;
    if catalog.billing.metering_start.is_some() {
        return Ok(false);
    }
    let mut settings = StreamSettings::default();
    MaxMessageBytes(MAX_USAGE_EVENT_BYTES as u64).set(&mut settings.labels);
    // Store the metering window's length as a stream label. Backups can then read it without calling `GetMetering`,
    // which makes a node read all usage.
    window.set(&mut settings.labels);
    catalog.create_system_stream(USAGE_STREAM, settings, now)?;
    let metering = v1::Metering { since_ms: now.0, window_ms };
    let initial_incarnations = catalog.regions().map(|region| (region.id, region.incarnation)).collect();
    let first_metered_stream = StreamId(catalog.next_stream_id);
    catalog.billing.metering_start =
        Some(Arc::new(MeteringStart { metering, first_metered_stream, initial_incarnations }));

    catalog.billing.record_fact(Fact::Metering(metering), now);
    for region in catalog.regions.values() {
        let fact = v1::RegionFact { id: region.id.0.into(), name: region.name.to_string() };
        catalog.billing.record_fact(Fact::Region(fact), now);
    }
    for tenant in catalog.tenants.values() {
        catalog.billing.record_tenant(tenant, LifecycleChange::Created, now);
    }
    for stream in catalog.streams.values() {
        catalog.billing.record_stream_fact(stream, LifecycleChange::Created, now);
    }
    for row in catalog.billing.rate_cards.clone().values() {
        catalog.billing.record_fact(Fact::RateCard(v1::RateCard::clone(&row.card)), now);
    }
    Ok(true)
}

/// Whether a billing fact reports the creation or the deletion of a tenant or stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LifecycleChange {
    Created,
    Deleted,
}

/// Records the creation and deletion of tenants and streams for billing. Skips the system tenant, which is never
/// metered.
impl Billing {
    pub(super) fn record_tenant(&mut self, tenant: &TenantRow, lifecycle: LifecycleChange, now: Timestamp) {
        if tenant.id != TenantId::SYSTEM {
            let (name, deleted) = (tenant.name.to_string(), lifecycle == LifecycleChange::Deleted);
            self.record_fact(Fact::Tenant(v1::TenantFact { id: tenant.id.0, name, deleted }), now);
        }
    }

    pub(super) fn record_stream_fact(
        &mut self,
        stream: &StreamRow,
        lifecycle: LifecycleChange,
        now: Timestamp,
    ) {
        if stream.tenant != TenantId::SYSTEM {
            let (name, deleted) = (stream.name.to_string(), lifecycle == LifecycleChange::Deleted);
            let fact = v1::StreamFact { id: stream.id.0, tenant: stream.tenant.0, name, deleted };
            self.record_fact(Fact::Stream(fact), now);
        }
    }
}
