//! Defines `UsageMeteringService`, the state of the metering service. Most of its methods are in the sibling modules.

use std::ops::Deref;
use std::path::PathBuf;

use meridian_gateway::Gateway;
use meridian_reads::context::NodeContext;
use meridian_reads::erased_arc::ErasedArc;
use meridian_reads::reads::ReadRouter;

use super::ledger_state::SharedLedgerState;

/// Writes this node's usage to `system/usage`, and reads that stream into the ledger. Cheap to clone.
#[derive(Clone)]
pub struct UsageMeteringService {
    gateway: Gateway,
    ledger_state: ErasedArc<SharedLedgerState>,
}

impl UsageMeteringService {
    pub fn new(gateway: Gateway, data_dir: PathBuf) -> Self {
        Self {
            gateway,
            ledger_state: ErasedArc::new(SharedLedgerState { data_dir, ..SharedLedgerState::default() }),
        }
    }

    /// Returns the same service, acting for the caller of `gateway`.
    pub fn with_gateway(&self, gateway: Gateway) -> Self {
        Self { gateway, ledger_state: self.ledger_state.clone() }
    }

    pub fn gateway(&self) -> &Gateway {
        &self.gateway
    }

    pub fn lane_reader(&self) -> &ReadRouter {
        self.gateway().reads()
    }

    pub fn ledger_state(&self) -> &SharedLedgerState {
        &self.ledger_state
    }
}

impl Deref for UsageMeteringService {
    type Target = NodeContext;

    fn deref(&self) -> &NodeContext {
        self.gateway()
    }
}
