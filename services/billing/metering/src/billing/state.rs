//! Defines `BillingManager`, the state of the billing service. Its RPC methods are in the sibling modules.

use std::ops::Deref;

use meridian_gateway::Gateway;
use meridian_reads::context::NodeContext;
use meridian_reads::reads::ReadRouter;

use crate::usage::meter::UsageMeteringService;

/// Manages organisations, rate cards, quotas, budgets and invoices. Cheap to clone.
#[derive(Clone)]
pub struct BillingManager {
    metering_service: UsageMeteringService,
}

impl BillingManager {
    pub fn new(metering_service: UsageMeteringService) -> Self {
        Self { metering_service }
    }

    /// Returns the same service, acting for the caller of `gateway`.
    pub fn with_gateway(&self, gateway: Gateway) -> Self {
        Self { metering_service: self.metering_service.with_gateway(gateway) }
    }

    pub fn gateway(&self) -> &Gateway {
        self.metering_service.gateway()
    }

    pub fn lane_reader(&self) -> &ReadRouter {
        self.gateway().reads()
    }

    pub fn metering_service(&self) -> &UsageMeteringService {
        &self.metering_service
    }
}

impl Deref for BillingManager {
    type Target = NodeContext;

    fn deref(&self) -> &NodeContext {
        self.gateway()
    }
}
