//! The audit stream, and the audit events that are buffered in the catalog because their region cannot publish them.
//!
//! Buffering an event needs a majority of the catalog's voters, like any other change. So every catalog change can be
//! audited, whatever state the region is in.

use bytes::Bytes;
use meridian_access::AUDIT_STREAM;
use meridian_types::Timestamp;

use super::command::AuditChange;
use super::error::{CatalogError, CatalogErrorCode as Code, reject};
use super::reply::{Outcome, Reply};
use super::rows::StreamSettings;
use super::state::Catalog;

/// Limit on audit events buffered in the catalog, because every node keeps them in memory.
const MAX_PENDING_AUDIT_EVENTS: usize = 1000;
const MAX_AUDIT_EVENT_BYTES: usize = 16 * 1024;

pub(super) fn change_audit(catalog: &mut Catalog, change: AuditChange, now: Timestamp) -> Reply {
    match change {
        AuditChange::CreateStream => return ensure_audit_stream(catalog, now),
        AuditChange::Buffer(event) => {
            check_audit_event_limits(&event, catalog.pending_audit_events.size())?;
            // The next revision is a unique map key, because every successful command increments the revision.
            catalog.pending_audit_events.insert_mut(catalog.revision + 1, event);
        }
        AuditChange::Published(event_numbers) => {
            for number in event_numbers {
                catalog.pending_audit_events.remove_mut(&number);
            }
        }
    }
    Ok(Outcome::AuditUpdated)
}

fn ensure_audit_stream(catalog: &mut Catalog, now: Timestamp) -> Reply {
    if let Some(stream) = catalog.audit_stream() {
        return Ok(Outcome::StreamCreated { stream: stream.clone(), created: false });
    }
    catalog.create_system_stream(AUDIT_STREAM, StreamSettings::default(), now)
}

fn check_audit_event_limits(event: &Bytes, pending_count: usize) -> Result<(), CatalogError> {
    if event.len() > MAX_AUDIT_EVENT_BYTES {
        let message =
            format!("the audit event has {} bytes; the maximum is {MAX_AUDIT_EVENT_BYTES}", event.len());
        return Err(reject(Code::Malformed, message));
    }
    if pending_count >= MAX_PENDING_AUDIT_EVENTS {
        let message = format!(
            "cannot record the audit event: {MAX_PENDING_AUDIT_EVENTS} audit events are already pending, \
             and no region is available to store them; bring a region back online, then try again"
        );
        return Err(reject(Code::AuditFull, message));
    }
    Ok(())
}
