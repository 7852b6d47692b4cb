//! Buffers billing facts until they are durable in the usage stream.

use std::sync::Arc;

use meridian_types::Timestamp;
use meridian_wire::v1;
use meridian_wire::v1::billing_fact::Fact;
use prost::Message as _;
use rpds::RedBlackTreeMapSync;

use super::refusal::{Refusal, RefusalCode as Code, refuse};

/// Creations that would add facts are rejected once this many bytes are pending, because every node holds them in
/// memory.
const WAITING_BYTES: usize = 64 * 1024 * 1024;
/// Estimated memory overhead of a fact, on top of its encoded size.
const FACT_OVERHEAD: usize = 256;

/// Pending billing facts, numbered from 1 without gaps.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Outbox {
    waiting: RedBlackTreeMapSync<u64, Arc<v1::BillingFact>>,
    last: u64,
    bytes: usize,
}

fn size(fact: &v1::BillingFact) -> usize {
    fact.encoded_len() + FACT_OVERHEAD
}

impl Outbox {
    /// Rebuilds the outbox from a snapshot.
    pub fn of_rows(last: u64, waiting: Vec<v1::BillingFact>) -> Self {
        let bytes = waiting.iter().map(size).sum();
        Self { waiting: waiting.into_iter().map(|fact| (fact.number, Arc::new(fact))).collect(), last, bytes }
    }

    /// The last number assigned to a fact.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Iterates over the pending facts, oldest first.
    pub fn waiting(&self) -> impl Iterator<Item = &Arc<v1::BillingFact>> {
        self.waiting.values()
    }

    /// Fails if the outbox is full. Deletions skip this check: they may be needed to free disk space, and are bounded
    /// by the number of existing objects.
    pub fn check_room(&self) -> Result<(), Refusal> {
        if self.bytes < WAITING_BYTES {
            return Ok(());
        }
        let message = format!(
            "cannot accept billing changes: {} earlier changes are still waiting to be written to \
             system/usage. Run `meridian check` to find the cause, then try again",
            self.waiting.size()
        );
        Err(refuse(Code::FactsFull, message))
    }

    /// Appends a fact with the next number.
    pub fn put(&mut self, fact: Fact, at: Timestamp) {
        self.last += 1;
        let fact = v1::BillingFact { number: self.last, at_ms: at.0, fact: Some(fact) };
        self.bytes += size(&fact);
        self.waiting.insert_mut(self.last, Arc::new(fact));
    }

    /// Removes the facts numbered up to and including `through`. Returns false if there were none.
    pub fn forget(&mut self, through: u64) -> bool {
        let before = self.waiting.clone();
        for (number, fact) in before.range(..=through) {
            self.bytes -= size(fact);
            self.waiting.remove_mut(number);
        }
        self.waiting.size() < before.size()
    }
}
