//! What the catalog has decided that concerns bills, until the stream of usage has it.

use std::sync::Arc;

use meridian_types::Timestamp;
use meridian_wire::v1;
use meridian_wire::v1::billing_fact::Fact;
use prost::Message as _;
use rpds::RedBlackTreeMapSync;

use super::refusal::{Refusal, RefusalCode as Code, refuse};

/// Once so many bytes wait, nothing is made that would add to them: they are in memory on every node.
const WAITING_BYTES: usize = 64 * 1024 * 1024;
/// What a fact is taken to need in memory besides its own bytes.
const FACT_OVERHEAD: usize = 256;

/// Facts, numbered from 1 without gaps.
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
    /// From what was stored.
    pub fn of_rows(last: u64, waiting: Vec<v1::BillingFact>) -> Self {
        let bytes = waiting.iter().map(size).sum();
        Self { waiting: waiting.into_iter().map(|fact| (fact.number, Arc::new(fact))).collect(), last, bytes }
    }

    /// The number that was given last.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// The oldest first.
    pub fn waiting(&self) -> impl Iterator<Item = &Arc<v1::BillingFact>> {
        self.waiting.values()
    }

    /// Deletions do not ask: they may be what makes room on a disk, and are no more than the things that there are.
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

    /// Gives a fact the next number.
    pub fn put(&mut self, fact: Fact, at: Timestamp) {
        self.last += 1;
        let fact = v1::BillingFact { number: self.last, at_ms: at.0, fact: Some(fact) };
        self.bytes += size(&fact);
        self.waiting.insert_mut(self.last, Arc::new(fact));
    }

    /// Forgets the facts up to a number. False: none of them waited.
    pub fn forget(&mut self, through: u64) -> bool {
        let before = self.waiting.clone();
        for (number, fact) in before.range(..=through) {
            self.bytes -= size(fact);
            self.waiting.remove_mut(number);
        }
        self.waiting.size() < before.size()
    }
}
