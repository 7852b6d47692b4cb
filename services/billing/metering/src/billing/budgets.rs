//! Budget RPCs.

use meridian_metadata::catalog::BillingChange;
use meridian_rating::{Decimal, parse_amount};
use meridian_wire::{ApiError, v1};

use super::requests::{PAGE, bad_token, given, invalid, page};
use crate::billing::sight::sight;
use crate::billing::state::Billing;

/// Number of budgets evaluated per ledger read lock, which blocks ledger updates.
const AT_ONCE: usize = 100;

impl Billing {
    pub(super) async fn put_budget(
        &self,
        request: v1::PutBudgetRequest,
    ) -> Result<v1::PutBudgetResponse, ApiError> {
        let budget = given(request.budget, "budget")?;
        self.gateway().may_as_owner(&self.catalog().state(), &budget.organisation)?;
        let amount = parse_amount(&budget.amount)
            .map_err(|error| invalid(format!("invalid budget amount: {error}")))?;
        if amount <= Decimal::ZERO {
            return Err(invalid(format!("invalid budget amount {amount}: expected a value above 0")));
        }
        let done = self.change_billing(BillingChange::PutBudget(budget.clone()), None).await?;
        Ok(v1::PutBudgetResponse { budget: Some(budget), changed: done.changed })
    }

    pub(super) async fn list_budgets(
        &self,
        request: v1::ListBudgetsRequest,
    ) -> Result<v1::ListBudgetsResponse, ApiError> {
        let from = match request.page_token.as_str() {
            "" => ("", ""),
            token => token.split_once('/').ok_or_else(bad_token)?,
        };
        let sight = sight(self)?;
        let rows = sight.organisations(from.0, &request.organisation).flat_map(|row| row.budgets());
        let rows = rows.skip_while(|budget| (budget.organisation.as_str(), budget.name.as_str()) < from);
        let token = |budget: &v1::Budget| format!("{}/{}", budget.organisation, budget.name);
        let (rows, next_page_token) =
            page(rows.map(|budget| v1::Budget::clone(budget)), (request.page_size, PAGE), token);
        let budgets = if request.without_spend {
            let month = self.present_month();
            let bare = |budget| v1::BudgetStanding {
                budget: Some(budget),
                month: month.to_string(),
                ..Default::default()
            };
            rows.into_iter().map(bare).collect()
        } else {
            let billing = sight.state.billing();
            let with_id = |budget: v1::Budget| {
                Some((billing.organisation(&budget.organisation)?.organisation.id, budget))
            };
            self.standings(rows.into_iter().filter_map(with_id).collect()).await?
        };
        Ok(v1::ListBudgetsResponse { budgets, next_page_token })
    }

    /// Computes the current spend of each budget. Each budget is paired with its organisation's id.
    pub(super) async fn standings(
        &self,
        budgets: Vec<(u64, v1::Budget)>,
    ) -> Result<Vec<v1::BudgetStanding>, ApiError> {
        let (now, mut all) = (self.clock().now(), Vec::new());
        for some in budgets.chunks(AT_ONCE) {
            let some = some.to_vec();
            let standings = self.meter().with_books(move |books| {
                some.iter()
                    .map(|(id, budget)| meridian_invoice::standing(books, *id, budget, now))
                    .collect::<Vec<_>>()
            });
            all.extend(standings.await?);
        }
        Ok(all)
    }

    pub(super) async fn delete_budget(
        &self,
        request: v1::DeleteBudgetRequest,
    ) -> Result<v1::DeleteBudgetResponse, ApiError> {
        let v1::DeleteBudgetRequest { organisation, name } = request;
        self.gateway().may_as_owner(&self.catalog().state(), &organisation)?;
        let budget = v1::Budget { organisation, name, ..Default::default() };
        let deleted = self.drop_billing(BillingChange::DeleteBudget(budget)).await?;
        Ok(v1::DeleteBudgetResponse { deleted })
    }
}
