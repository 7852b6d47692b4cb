//! Defines `Billing`, the state of the billing service. Its RPC methods are in the sibling modules.

use std::ops::Deref;

use meridian_gateway::Gateway;
use meridian_reads::context::NodeContext;
use meridian_reads::reads::Reads;

use crate::usage::meter::UsageMeter;

/// Manages organisations, rate cards, quotas, budgets and invoices. Cheap to clone.
#[derive(Clone)]
pub struct Billing {
    meter: UsageMeter,
}

impl Billing {
    pub fn new(meter: UsageMeter) -> Self {
        Self { meter }
    }

    /// Returns the same service, acting for the caller of `gateway`.
    pub fn with_gateway(&self, gateway: Gateway) -> Self {
        Self { meter: self.meter.with_gateway(gateway) }
    }

    pub fn gateway(&self) -> &Gateway {
        self.meter.gateway()
    }

    pub fn reads(&self) -> &Reads {
        self.gateway().reads()
    }

    pub fn meter(&self) -> &UsageMeter {
        &self.meter
    }
}

impl Deref for Billing {
    type Target = NodeContext;

    fn deref(&self) -> &NodeContext {
        self.gateway()
    }
}
