//! RPCs for metering, usage, cost and reconciliation.

use std::sync::Arc;

use meridian_ledger::Books;
use meridian_metadata::catalog::{BillingChange, Catalog, HOUR_MS, RegionRow};
use meridian_rating::Month;
use meridian_types::Timestamp;
use meridian_wire::{ApiError, v1};

use crate::billing::requests::{invalid, read_month};
use crate::billing::sight::sight;
use crate::billing::state::Billing;
use crate::usage::writing::not_metered;

/// Returns the regions that seal usage windows. A region without nodes seals none and has no usage.
pub(super) fn metered_regions(state: &Catalog) -> impl Iterator<Item = &Arc<RegionRow>> {
    state.regions().filter(|region| state.nodes().any(|node| node.region == region.id))
}

fn watermarks(state: &Catalog, books: &Books) -> Vec<v1::RegionWatermark> {
    let of = |region: &Arc<RegionRow>| v1::RegionWatermark {
        region: region.name.to_string(),
        through_ms: books.watermark(region.id).0,
    };
    metered_regions(state).map(of).collect()
}

/// Runs all reconciliation checks for a month.
fn reconciliation(books: &Books, month: Month) -> v1::GetReconciliationResponse {
    let mut found = books.reconciliation(month);
    meridian_invoice::reconcile(books, month, &mut found);
    found
}

impl Billing {
    pub(super) fn present_month(&self) -> Month {
        Month::of(self.clock().now())
    }

    /// Parses the requested month. An empty string means the current month.
    ///
    /// # Errors
    /// NOT_METERED. INVALID_ARGUMENT if the month is malformed, in the future, or before metering started.
    pub(super) fn metered_month(&self, state: &Catalog, text: &str) -> Result<Month, ApiError> {
        let since = state.billing().metering().ok_or_else(not_metered)?.since_ms;
        let first = Month::of(Timestamp(since));
        // The node that started metering may have a clock that is ahead of this node's.
        let present = self.present_month().max(first);
        let month = if text.is_empty() { present } else { read_month(text)? };
        if month > present {
            return Err(invalid(format!(
                "{month} has not started yet: the current month on this node's clock is {present}"
            )));
        }
        if month < first {
            return Err(invalid(format!("usage was not metered in {month}: metering started in {first}")));
        }
        Ok(month)
    }

    pub(super) async fn start_metering(
        &self,
        request: v1::StartMeteringRequest,
    ) -> Result<v1::StartMeteringResponse, ApiError> {
        let window_ms = if request.window_ms == 0 { HOUR_MS } else { request.window_ms };
        let started = self.change_billing(BillingChange::StartMetering(window_ms), None).await?.changed;
        Ok(v1::StartMeteringResponse {
            metering: self.catalog().state().billing().metering().copied(),
            started,
        })
    }

    pub(super) async fn get_metering(
        &self,
        _: v1::GetMeteringRequest,
    ) -> Result<v1::GetMeteringResponse, ApiError> {
        self.check_readable()?;
        let state = self.catalog().state();
        let metering = state.billing().metering().copied();
        let regions = match metering {
            Some(_) => self.meter().with_books(move |books| watermarks(&state, books)).await?,
            None => Vec::new(),
        };
        Ok(v1::GetMeteringResponse { metering, regions })
    }

    pub(super) async fn get_usage(
        &self,
        request: v1::GetUsageRequest,
    ) -> Result<v1::GetUsageResponse, ApiError> {
        let sight = sight(self)?;
        let month = self.metered_month(&sight.state, &request.month)?;
        let usage = move |books: &Books| {
            let owns = |tenant, day| books.facts().owner(tenant, day).is_some_and(|id| sight.owns(id));
            let usage =
                books.usage(&request, month, &|tenant, day| sight.views(tenant) || owns(tenant, day))?;
            // Override the ledger's value, which would wait for regions that no longer have nodes.
            let sealed = metered_regions(&sight.state).map(|region| books.watermark(region.id).0);
            Ok(v1::GetUsageResponse { sealed_through_ms: sealed.min().unwrap_or_default(), ..usage })
        };
        self.meter().with_books(usage).await?
    }

    pub(super) async fn get_cost(
        &self,
        request: v1::GetCostRequest,
    ) -> Result<v1::GetCostResponse, ApiError> {
        let sight = sight(self)?;
        if !request.organisation.is_empty() {
            self.gateway().may_as_owner(&sight.state, &request.organisation)?;
        }
        let month = self.metered_month(&sight.state, &request.month)?;
        self.meter()
            .with_books(move |books| meridian_invoice::cost(books, &request, month, &|id| sight.owns(id)))
            .await?
    }

    pub(super) async fn get_reconciliation(
        &self,
        request: v1::GetReconciliationRequest,
    ) -> Result<v1::GetReconciliationResponse, ApiError> {
        self.check_readable()?;
        let month = self.metered_month(&self.catalog().state(), &request.month)?;
        self.meter().with_books(move |books| reconciliation(books, month)).await
    }
}
