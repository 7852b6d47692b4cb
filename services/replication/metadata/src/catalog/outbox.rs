//! Buffers billing facts (records of billing changes) until they are durable in the usage stream.

use std::sync::Arc;

use meridian_types::Timestamp;
use meridian_wire::v1;
use meridian_wire::v1::billing_fact::Fact;
use prost::Message as _;
use rpds::RedBlackTreeMapSync;

use super::error::{CatalogError, CatalogErrorCode as Code, catalog_error};

/// Once this many bytes of billing facts are pending, creating objects is rejected, because every node keeps the facts
/// in memory.
const MAX_PENDING_FACT_BYTES: usize = 64 * 1024 * 1024;
/// Estimated memory overhead of a pending billing fact, on top of its encoded size.
const FACT_OVERHEAD_BYTES: usize = 256;

/// Billing facts that are not yet durable in the usage stream, numbered from 1 without gaps.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct BillingFactOutbox {
    pending_facts: RedBlackTreeMapSync<u64, Arc<v1::BillingFact>>,
    last_fact_number: u64,
    pending_bytes: usize,
}

fn fact_memory_bytes(fact: &v1::BillingFact) -> usize {
    fact.encoded_len() + FACT_OVERHEAD_BYTES
}

impl BillingFactOutbox {
    /// Rebuilds the outbox from a snapshot.
    pub fn from_rows(last_fact_number: u64, pending: Vec<v1::BillingFact>) -> Self {
        let pending_bytes = pending.iter().map(fact_memory_bytes).sum();
        Self {
            pending_facts: pending.into_iter().map(|fact| (fact.number, Arc::new(fact))).collect(),
            last_fact_number,
            pending_bytes,
        }
    }

    /// The number of the newest billing fact, or 0 if there is none.
    pub fn last_fact_number(&self) -> u64 {
        self.last_fact_number
    }

    /// Iterates over the unpublished billing facts, oldest first.
    pub fn pending_facts(&self) -> impl Iterator<Item = &Arc<v1::BillingFact>> {
        self.pending_facts.values()
    }

    /// Fails if the outbox is full. Deletions skip this check: they may be needed to free disk space, and are bounded
    /// by the number of existing objects.
    pub fn check_capacity(&self) -> Result<(), CatalogError> {
        if self.pending_bytes < MAX_PENDING_FACT_BYTES {
            return Ok(());
        }
        let message = format!(
            "cannot accept billing changes: {} earlier changes are still waiting to be written to \
             system/usage. Run `meridian check` to find the cause, then try again",
            self.pending_facts.size()
        );
        Err(catalog_error(Code::FactsFull, message))
    }

    /// Appends a billing fact and gives it the next sequence number.
    pub fn push(&mut self, fact: Fact, now: Timestamp) {
        self.last_fact_number += 1;
        let fact = v1::BillingFact { number: self.last_fact_number, at_ms: now.0, fact: Some(fact) };
        self.pending_bytes += fact_memory_bytes(&fact);
        self.pending_facts.insert_mut(self.last_fact_number, Arc::new(fact));
    }

    /// Removes the billing facts numbered up to and including `last_published`. Returns false if there were none.
    pub fn remove_published_facts(&mut self, last_published: u64) -> bool {
        let facts_before = self.pending_facts.clone();
        for (number, fact) in facts_before.range(..=last_published) {
            self.pending_bytes -= fact_memory_bytes(fact);
            self.pending_facts.remove_mut(number);
        }
        self.pending_facts.size() < facts_before.size()
    }
}
