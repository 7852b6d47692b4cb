//! RPCs for metering, usage, cost and reconciliation.

use std::sync::Arc;

use meridian_ledger::Ledger;
use meridian_metadata::catalog::{BillingChange, Catalog, HOUR_MS, RegionRow};
use meridian_rating::Month;
use meridian_types::Timestamp;
use meridian_wire::{ApiError, v1};

use crate::billing::requests::{invalid_argument, parse_month};
use crate::billing::state::BillingManager;
use crate::billing::visibility::billing_view;
use crate::usage::writing::metering_not_started_error;

/// Returns the regions that seal usage windows. A region without nodes seals none and has no usage.
pub(super) fn metered_regions(state: &Catalog) -> impl Iterator<Item = &Arc<RegionRow>> {
    state.regions().filter(|region| state.nodes().any(|node| node.region == region.id))
}

fn region_watermarks(state: &Catalog, ledger: &Ledger) -> Vec<v1::RegionWatermark> {
    let to_watermark = |region: &Arc<RegionRow>| v1::RegionWatermark {
        region: region.name.to_string(),
        through_ms: ledger.watermark(region.id).0,
    };
    metered_regions(state).map(to_watermark).collect()
}

/// Runs all reconciliation checks for a month.
fn run_reconciliation(ledger: &Ledger, month: Month) -> v1::GetReconciliationResponse {
    let mut response = ledger.reconcile_month(month);
    meridian_invoice::reconcile_usage_with_invoices(ledger, month, &mut response);
    response
}

impl BillingManager {
    pub(super) fn current_month(&self) -> Month {
        Month::of(self.clock().now())
    }

    /// Parses the requested month. An empty string means the current month.
    ///
    /// # Errors
    /// NOT_METERED if metering has not started. INVALID_ARGUMENT if the month is malformed, in the future, or before
    /// metering started.
    pub(super) fn parse_metered_month(&self, state: &Catalog, text: &str) -> Result<Month, ApiError> {
        let since_ms = state.billing().metering_settings().ok_or_else(metering_not_started_error)?.since_ms;
        let first_month = Month::of(Timestamp(since_ms));
        // Never let the current month precede the first metered month. That could happen if the node that started
        // metering has a clock ahead of this node's clock.
        let current_month = self.current_month().max(first_month);
        let month = if text.is_empty() { current_month } else { parse_month(text)? };
        if month > current_month {
            return Err(invalid_argument(format!(
                "{month} has not started yet: the current month on this node's clock is {current_month}"
            )));
        }
        if month < first_month {
            return Err(invalid_argument(format!(
                "usage was not metered in {month}: metering started in {first_month}"
            )));
        }
        Ok(month)
    }

    pub(super) async fn start_metering(
        &self,
        request: v1::StartMeteringRequest,
    ) -> Result<v1::StartMeteringResponse, ApiError> {
        let window_ms = if request.window_ms == 0 { HOUR_MS } else { request.window_ms };
        let is_newly_started = self
            .commit_billing_change(BillingChange::StartMetering(window_ms), None)
            .await?
            .has_changed_catalog;
        Ok(v1::StartMeteringResponse {
            metering: self.catalog().state().billing().metering_settings().copied(),
            started: is_newly_started,
        })
    }

    pub(super) async fn get_metering(
        &self,
        _: v1::GetMeteringRequest,
    ) -> Result<v1::GetMeteringResponse, ApiError> {
        self.check_serves_reads()?;
        let state = self.catalog().state();
        let metering = state.billing().metering_settings().copied();
        let regions = match metering {
            Some(_) => {
                self.metering_service()
                    .with_fresh_ledger(move |ledger| region_watermarks(&state, ledger))
                    .await?
            }
            None => Vec::new(),
        };
        Ok(v1::GetMeteringResponse { metering, regions })
    }

    pub(super) async fn get_usage(
        &self,
        request: v1::GetUsageRequest,
    ) -> Result<v1::GetUsageResponse, ApiError> {
        let view = billing_view(self)?;
        let month = self.parse_metered_month(&view.catalog, &request.month)?;
        let read_usage = move |ledger: &Ledger| {
            let owns_tenant_day = |tenant, day| {
                ledger
                    .billing_history()
                    .billing_owner(tenant, day)
                    .is_some_and(|id| view.can_view_organisation(id))
            };
            let usage = ledger.usage(&request, month, &|tenant, day| {
                view.can_view_tenant(tenant) || owns_tenant_day(tenant, day)
            })?;
            // Compute `sealed_through` from the metered regions only. The ledger's own value would be held back by
            // regions that no longer have nodes.
            let sealed_through =
                metered_regions(&view.catalog).map(|region| ledger.usage_complete_through(region.id).0);
            Ok(v1::GetUsageResponse { sealed_through_ms: sealed_through.min().unwrap_or_default(), ..usage })
        };
        self.metering_service().with_fresh_ledger(read_usage).await?
    }

    pub(super) async fn get_cost(
        &self,
        request: v1::GetCostRequest,
    ) -> Result<v1::GetCostResponse, ApiError> {
        let view = billing_view(self)?;
        if !request.organisation.is_empty() {
            self.gateway().authorize_org_owner(&view.catalog, &request.organisation)?;
        }
        let month = self.parse_metered_month(&view.catalog, &request.month)?;
        self.metering_service()
            .with_fresh_ledger(move |ledger| {
                meridian_invoice::cost_report(ledger, &request, month, &|id| view.can_view_organisation(id))
            })
            .await?
    }

    pub(super) async fn get_reconciliation(
        &self,
        request: v1::GetReconciliationRequest,
    ) -> Result<v1::GetReconciliationResponse, ApiError> {
        self.check_serves_reads()?;
        let month = self.parse_metered_month(&self.catalog().state(), &request.month)?;
        self.metering_service().with_fresh_ledger(move |ledger| run_reconciliation(ledger, month)).await
    }
}
