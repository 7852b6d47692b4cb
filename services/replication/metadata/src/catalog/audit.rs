//! The audit stream, and the audit events that are buffered in the catalog because their region cannot publish them.
//!
//! Buffering an event needs a majority of the catalog's voters, like any other change. So every catalog change can be
//! audited, whatever state the region is in.

use bytes::Bytes;
use meridian_access::AUDIT_STREAM;
use meridian_types::Timestamp;

use super::command::AuditChange;
use super::refusal::{Refusal, RefusalCode as Code, refuse};
use super::reply::{Outcome, Reply};
use super::rows::StreamSettings;
use super::state::Catalog;

/// Pending events are limited in number and size, because every node holds them in memory.
const WAITING: usize = 1000;
const EVENT_BYTES: usize = 16 * 1024;

pub(super) fn change_audit(catalog: &mut Catalog, change: AuditChange, at: Timestamp) -> Reply {
    match change {
        AuditChange::Open => return open_audit(catalog, at),
        AuditChange::Keep(event) => {
            check_event(&event, catalog.audit_waiting.size())?;
            // Every successful command has its own revision, so the key is unique.
            catalog.audit_waiting.insert_mut(catalog.revision + 1, event);
        }
        AuditChange::Published(numbers) => {
            for number in numbers {
                catalog.audit_waiting.remove_mut(&number);
            }
        }
    }
    Ok(Outcome::AuditNoted)
}

fn open_audit(catalog: &mut Catalog, at: Timestamp) -> Reply {
    if let Some(stream) = catalog.audit_stream() {
        return Ok(Outcome::StreamCreated { stream: stream.clone(), created: false });
    }
    catalog.make_own_stream(AUDIT_STREAM, StreamSettings::default(), at)
}

fn check_event(event: &Bytes, waiting: usize) -> Result<(), Refusal> {
    if event.len() > EVENT_BYTES {
        let message = format!("the audit event has {} bytes; the maximum is {EVENT_BYTES}", event.len());
        return Err(refuse(Code::Malformed, message));
    }
    if waiting >= WAITING {
        let message = format!(
            "{WAITING} audit events are already pending, and no region is available to publish them; \
             bring a region back online, then try again"
        );
        return Err(refuse(Code::AuditFull, message));
    }
    Ok(())
}
