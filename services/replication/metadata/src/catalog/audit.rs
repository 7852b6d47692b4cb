//! The catalog's part of audit logging: it creates the audit stream, and buffers audit events that a region cannot
//! publish.
//!
//! Buffering an event needs only a majority of the catalog's voters, as any catalog change does. Whenever the catalog
//! can be changed, the change can therefore be audited, whatever state the region is in.

use bytes::Bytes;
use meridian_access::{AUDIT_STREAM_NAME, RESTORED_AUDIT_STREAM_NAME};
use meridian_types::Timestamp;

use super::command::AuditChange;
use super::error::{CatalogError, CatalogErrorCode as Code, catalog_error};
use super::reply::{CommandOutcome, Reply};
use super::rows::StreamSettings;
use super::state::Catalog;

/// Limit on audit events buffered in the catalog, because every node keeps them in memory.
const MAX_PENDING_AUDIT_EVENTS: usize = 1000;
const MAX_AUDIT_EVENT_BYTES: usize = 16 * 1024;

pub(super) fn apply_audit_change(catalog: &mut Catalog, change: AuditChange, now: Timestamp) -> Reply {
    match change {
        AuditChange::CreateStream => return ensure_audit_stream(catalog, AUDIT_STREAM_NAME, now),
        AuditChange::CreateRestoredStream => {
            return ensure_audit_stream(catalog, RESTORED_AUDIT_STREAM_NAME, now);
        }
        AuditChange::BufferEvent(event) => {
            check_audit_event_limits(&event, catalog.pending_audit_events.size())?;
            // Key the pending event by the catalog's next revision. The key is unique, because every successful
            // command increments the revision.
            catalog.pending_audit_events.insert_mut(catalog.revision + 1, event);
        }
        AuditChange::RemovePublishedEvents(event_numbers) => {
            for number in event_numbers {
                catalog.pending_audit_events.remove_mut(&number);
            }
        }
    }
    Ok(CommandOutcome::AuditUpdated)
}

fn ensure_audit_stream(catalog: &mut Catalog, name: &str, now: Timestamp) -> Reply {
    if let Some(stream) = catalog.system_stream(name) {
        return Ok(CommandOutcome::StreamCreated { stream: stream.clone(), is_new: false });
    }
    catalog.create_system_stream(name, StreamSettings::default(), now)
}

fn check_audit_event_limits(event: &Bytes, pending_count: usize) -> Result<(), CatalogError> {
    if event.len() > MAX_AUDIT_EVENT_BYTES {
        let message =
            format!("the audit event has {} bytes; the maximum is {MAX_AUDIT_EVENT_BYTES}", event.len());
        return Err(catalog_error(Code::Malformed, message));
    }
    if pending_count >= MAX_PENDING_AUDIT_EVENTS {
        let message = format!(
            "cannot record the audit event: {MAX_PENDING_AUDIT_EVENTS} audit events are already pending, \
             and no region is available to store them; bring a region back online, then try again"
        );
        return Err(catalog_error(Code::AuditFull, message));
    }
    Ok(())
}
