//! Implements the billing API's RPCs for budgets.

use meridian_metadata::catalog::BillingChange;
use meridian_rating::{Decimal, parse_amount};
use meridian_wire::{ApiError, v1};

use super::requests::{MAX_PAGE_SIZE, invalid_argument, invalid_page_token, paginate, require_field};
use crate::billing::state::BillingManager;
use crate::billing::visibility::billing_view;

/// Number of budgets evaluated each time the ledger's read lock is taken. Limited because the lock blocks ledger
/// updates.
const MAX_BUDGETS_PER_LOCK_HOLD: usize = 100;

impl BillingManager {
    pub(super) async fn put_budget(
        &self,
        request: v1::PutBudgetRequest,
    ) -> Result<v1::PutBudgetResponse, ApiError> {
        let budget = require_field(request.budget, "budget")?;
        self.gateway().authorize_org_owner(&self.catalog().state(), &budget.organisation)?;
        let amount = parse_amount(&budget.amount)
            .map_err(|error| invalid_argument(format!("invalid budget amount: {error}")))?;
        if amount <= Decimal::ZERO {
            return Err(invalid_argument(format!(
                "invalid budget amount {amount}: expected a value above 0"
            )));
        }
        let outcome = self.commit_billing_change(BillingChange::PutBudget(budget.clone()), None).await?;
        Ok(v1::PutBudgetResponse { budget: Some(budget), changed: outcome.has_changed_catalog })
    }

    pub(super) async fn list_budgets(
        &self,
        request: v1::ListBudgetsRequest,
    ) -> Result<v1::ListBudgetsResponse, ApiError> {
        let start_key = match request.page_token.as_str() {
            "" => ("", ""),
            page_token => page_token.split_once('/').ok_or_else(invalid_page_token)?,
        };
        let view = billing_view(self)?;
        let rows =
            view.visible_organisations(start_key.0, &request.organisation).flat_map(|row| row.budgets());
        let rows = rows.skip_while(|budget| (budget.organisation.as_str(), budget.name.as_str()) < start_key);
        let page_token_of = |budget: &v1::Budget| format!("{}/{}", budget.organisation, budget.name);
        let (rows, next_page_token) = paginate(
            rows.map(|budget| v1::Budget::clone(budget)),
            (request.page_size, MAX_PAGE_SIZE),
            page_token_of,
        );
        // The ledger does not know the organisations of a dry run.
        let budgets = if request.without_spend || self.gateway().dry_run().is_some() {
            let month = self.current_month();
            let status_without_spend = |budget| v1::BudgetStanding {
                budget: Some(budget),
                month: month.to_string(),
                ..Default::default()
            };
            rows.into_iter().map(status_without_spend).collect()
        } else {
            let billing = view.catalog.billing();
            let with_organisation_id = |budget: v1::Budget| {
                Some((billing.organisation(&budget.organisation)?.organisation.id, budget))
            };
            self.budget_statuses(rows.into_iter().filter_map(with_organisation_id).collect()).await?
        };
        Ok(v1::ListBudgetsResponse { budgets, next_page_token })
    }

    /// Computes the current spend of each budget. `budgets` holds pairs of an organisation id and a budget.
    pub(super) async fn budget_statuses(
        &self,
        budgets: Vec<(u64, v1::Budget)>,
    ) -> Result<Vec<v1::BudgetStanding>, ApiError> {
        let (now, mut statuses) = (self.clock().now(), Vec::new());
        for chunk in budgets.chunks(MAX_BUDGETS_PER_LOCK_HOLD) {
            let chunk = chunk.to_vec();
            let chunk_statuses = self.metering_service().with_fresh_ledger(move |ledger| {
                chunk
                    .iter()
                    .map(|(id, budget)| meridian_invoice::budget_status(ledger, *id, budget, now))
                    .collect::<Vec<_>>()
            });
            statuses.extend(chunk_statuses.await?);
        }
        Ok(statuses)
    }

    pub(super) async fn delete_budget(
        &self,
        request: v1::DeleteBudgetRequest,
    ) -> Result<v1::DeleteBudgetResponse, ApiError> {
        let v1::DeleteBudgetRequest { organisation, name } = request;
        self.gateway().authorize_org_owner(&self.catalog().state(), &organisation)?;
        let budget = v1::Budget { organisation, name, ..Default::default() };
        let was_deleted = self.commit_billing_delete(BillingChange::DeleteBudget(budget)).await?;
        Ok(v1::DeleteBudgetResponse { deleted: was_deleted })
    }
}
