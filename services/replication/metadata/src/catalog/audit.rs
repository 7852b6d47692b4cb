//! The audit stream, and the events that wait to get there because their region cannot publish them.
//!
//! A change of the catalog needs a majority of its voters, and so does keeping an event here: whoever can make such a change can
//! record it, whatever state the region is in.

use std::sync::Arc;

use bytes::Bytes;
use meridian_access::AUDIT_STREAM;
use meridian_types::Timestamp;

use super::command::AuditChange;
use super::refusal::{Refusal, RefusalCode as Code, refuse};
use super::reply::{Outcome, Reply};
use super::rows::{StreamRow, StreamSettings};
use super::state::Catalog;

/// The most events that wait, and the longest: they are in memory on every node.
const WAITING: usize = 1000;
const EVENT_BYTES: usize = 16 * 1024;

impl Catalog {
    /// The audit stream, once it was opened.
    pub fn audit_stream(&self) -> Option<&Arc<StreamRow>> {
        self.own_stream(AUDIT_STREAM)
    }

    /// Its events that no region has published yet, by number, the oldest first.
    pub fn audit_waiting(&self) -> impl Iterator<Item = (u64, &Bytes)> {
        self.audit_waiting.iter().map(|(number, event)| (*number, event))
    }

    pub(super) fn change_audit(&mut self, change: AuditChange, at: Timestamp) -> Reply {
        match change {
            AuditChange::Open => return self.open_audit(at),
            AuditChange::Keep(event) => {
                check_event(&event, self.audit_waiting.size())?;
                // Each command that is done has a revision of its own.
                self.audit_waiting.insert_mut(self.revision + 1, event);
            }
            AuditChange::Published(numbers) => {
                for number in numbers {
                    self.audit_waiting.remove_mut(&number);
                }
            }
        }
        Ok(Outcome::AuditNoted)
    }

    fn open_audit(&mut self, at: Timestamp) -> Reply {
        if let Some(stream) = self.audit_stream() {
            return Ok(Outcome::StreamCreated { stream: stream.clone(), created: false });
        }
        self.make_own_stream(AUDIT_STREAM, StreamSettings::default(), at)
    }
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
