//! Starts metering, creates the usage stream, and records tenant and stream facts for it.

use std::sync::Arc;

use meridian_access::USAGE_STREAM;
use meridian_types::settings::{MaxMessageBytes, MeteringWindow, Setting};
use meridian_types::{StreamId, TenantId, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::billing_fact::Fact;

use super::BILLING_COMMAND_BYTES;
use super::billing::{Billing, Started};
use super::refusal::{Refusal, malformed};
use super::rows::{StreamRow, StreamSettings, TenantRow};
use super::state::Catalog;

/// The default and maximum length of a usage window.
pub const HOUR_MS: u64 = 3_600_000;

/// Size limit of a usage stream event: one billing command plus its envelope.
const EVENT_BYTES: usize = BILLING_COMMAND_BYTES + 1024 * 1024;

/// Returns false if metering had already started.
pub(super) fn start_metering(catalog: &mut Catalog, window_ms: u64, at: Timestamp) -> Result<bool, Refusal> {
    let window = MeteringWindow::from_millis(window_ms)
        .map_err(|expected| malformed(format!("invalid usage window of {window_ms} ms: {expected}")))?;
    if catalog.billing.started.is_some() {
        return Ok(false);
    }
    let mut settings = StreamSettings::default();
    MaxMessageBytes(EVENT_BYTES as u64).set(&mut settings.labels);
    // Backups read the window from the stream, because GetMetering makes a node read all usage.
    window.set(&mut settings.labels);
    catalog.make_own_stream(USAGE_STREAM, settings, at)?;
    let metering = v1::Metering { since_ms: at.0, window_ms };
    let incarnations = catalog.regions().map(|region| (region.id, region.incarnation)).collect();
    let next_stream = StreamId(catalog.next_stream);
    catalog.billing.started = Some(Arc::new(Started { metering, next_stream, incarnations }));

    catalog.billing.note(Fact::Metering(metering), at);
    for region in catalog.regions.values() {
        let fact = v1::RegionFact { id: region.id.0.into(), name: region.name.to_string() };
        catalog.billing.note(Fact::Region(fact), at);
    }
    for tenant in catalog.tenants.values() {
        catalog.billing.note_tenant(tenant, Life::Begins, at);
    }
    for stream in catalog.streams.values() {
        catalog.billing.note_stream(stream, Life::Begins, at);
    }
    for row in catalog.billing.cards.clone().values() {
        catalog.billing.note(Fact::RateCard(v1::RateCard::clone(&row.card)), at);
    }
    Ok(true)
}

/// Whether a fact reports the creation or the deletion of a tenant or stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Life {
    Begins,
    Ends,
}

/// The system tenant is never metered, so no fact refers to it.
impl Billing {
    pub(super) fn note_tenant(&mut self, tenant: &TenantRow, life: Life, at: Timestamp) {
        if tenant.id != TenantId::SYSTEM {
            let (name, deleted) = (tenant.name.to_string(), life == Life::Ends);
            self.note(Fact::Tenant(v1::TenantFact { id: tenant.id.0, name, deleted }), at);
        }
    }

    pub(super) fn note_stream(&mut self, stream: &StreamRow, life: Life, at: Timestamp) {
        if stream.tenant != TenantId::SYSTEM {
            let (name, deleted) = (stream.name.to_string(), life == Life::Ends);
            let fact = v1::StreamFact { id: stream.id.0, tenant: stream.tenant.0, name, deleted };
            self.note(Fact::Stream(fact), at);
        }
    }
}
