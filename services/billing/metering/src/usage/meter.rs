//! Defines `UsageMeter`, the state of the metering service. Most of its methods are in the sibling modules.

use std::ops::Deref;
use std::path::PathBuf;

use meridian_gateway::Gateway;
use meridian_reads::context::NodeContext;
use meridian_reads::erased_arc::ErasedArc;
use meridian_reads::reads::Reads;

use super::ledger_state::LedgerState;

/// Writes this node's usage to `system/usage`, and reads that stream into the ledger. Cheap to clone.
#[derive(Clone)]
pub struct UsageMeter {
    gateway: Gateway,
    ledger_state: ErasedArc<LedgerState>,
}

impl UsageMeter {
    pub fn new(gateway: Gateway, data_dir: PathBuf) -> Self {
        Self { gateway, ledger_state: ErasedArc::new(LedgerState { data_dir, ..LedgerState::default() }) }
    }

    /// Returns the same service, acting for the caller of `gateway`.
    pub fn with_gateway(&self, gateway: Gateway) -> Self {
        Self { gateway, ledger_state: self.ledger_state.clone() }
    }

    pub fn gateway(&self) -> &Gateway {
        &self.gateway
    }

    pub fn reads(&self) -> &Reads {
        self.gateway().reads()
    }

    pub fn ledger_state(&self) -> &LedgerState {
        &self.ledger_state
    }
}

impl Deref for UsageMeter {
    type Target = NodeContext;

    fn deref(&self) -> &NodeContext {
        self.gateway()
    }
}
