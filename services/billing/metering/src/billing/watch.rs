//! Exports gauges for budgets, unpriced organisations and reconciliation differences.
//!
//! Each region's usage writer exports them, because it already has the ledger loaded.

use std::time::Duration;

use meridian_ledger::Books;
use meridian_rating::Month;
use meridian_types::Timestamp;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use crate::billing::state::Billing;
use meridian_transport::metrics::{BudgetLabel, CheckLabel};

/// Interval at which a node checks whether it is the usage writer.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The gauges are refreshed once per metering window, and at least this often.
const COMPUTE_EVERY: Duration = Duration::from_secs(60);
/// The refresh interval is at least this multiple of the last computation's duration. The result is capped by
/// `MAX_BACKOFF`, as most of that duration may have been waiting.
const REST: u32 = 20;
const LONGEST_REST: Duration = Duration::from_secs(600);
/// Maximum number of budgets that get their own metric series.
const BUDGETS: usize = 1000;
/// Number of organisations rated per ledger read lock.
const AT_ONCE: usize = 200;
const DAY_MS: u64 = 24 * 3600 * 1000;
/// Reconciliation checks. Each always has a series, even with no differences.
const CHECKS: [&str; 4] = ["gateways", "regions", "reports", "invoices"];

/// The values of the billing gauges. The default exports no series.
#[derive(Default)]
struct Gauges {
    /// For each budget, the spent ratio and the threshold reached.
    budgets: Vec<(BudgetLabel, f64, f64)>,
    unpriced: Option<u64>,
    differences: Vec<(CheckLabel, u64)>,
}

/// Returns the budgets with the highest spent ratio. Floats are used only for gauges.
fn nearest(standings: Vec<v1::BudgetStanding>) -> Vec<(BudgetLabel, f64, f64)> {
    let ratios = standings.into_iter().filter_map(|standing| {
        let v1::Budget { organisation, name, amount, .. } = standing.budget?;
        let spent = standing.spent.parse::<f64>().ok()? / amount.parse::<f64>().ok()?;
        Some((BudgetLabel { organisation, budget: name }, spent, f64::from(standing.reached) / 100.0))
    });
    let mut ratios: Vec<_> = ratios.collect();
    ratios.sort_by(|one, other| other.1.total_cmp(&one.1));
    ratios.truncate(BUDGETS);
    ratios
}

/// Counts alarms per check. Includes the previous month, because invoices are usually sealed in the following month.
fn differences(books: &Books, now: Timestamp) -> Vec<(CheckLabel, u64)> {
    let mut alarms = books.alarms(Timestamp(now.0.saturating_sub(DAY_MS)));
    for month in [Month::of(now).previous(), Month::of(now)] {
        let mut found = v1::GetReconciliationResponse::default();
        meridian_invoice::reconcile(books, month, &mut found);
        for difference in found.differences.into_iter().filter(|difference| difference.alarm) {
            *alarms.entry(difference.check).or_default() += 1;
        }
    }
    let of = |check: &str| (CheckLabel { check: check.to_owned() }, alarms.get(check).copied().unwrap_or(0));
    CHECKS.map(of).into()
}

/// Refreshes the billing gauges for as long as the node runs.
pub async fn keep_watching_budgets(billing: Billing) {
    let mut due = Instant::now();
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let window = billing.catalog().state().billing().metering().map(|metering| metering.window_ms);
        let began = Instant::now();
        let Some(window) = window.filter(|_| billing.meter().is_clerk()) else {
            show_billing(&billing, Gauges::default());
            due = began;
            continue;
        };
        if began < due {
            continue;
        }
        // Keep the last values if the ledger is unreadable, so that a firing alert does not resolve.
        match billing_gauges(&billing).await {
            Ok(gauges) => {
                show_billing(&billing, gauges);
                let rest = (began.elapsed() * REST).min(LONGEST_REST);
                due = began + Duration::from_millis(window).min(COMPUTE_EVERY).max(rest);
            }
            Err(error) => tracing::debug!(%error, "failed to compute budgets"),
        }
    }
}

async fn billing_gauges(billing: &Billing) -> Result<Gauges, ApiError> {
    let (state, now) = (billing.catalog().state(), billing.clock().now());
    let differences = billing.meter().with_books(move |books| differences(books, now)).await?;
    let (mut priced, mut budgets) = (Vec::new(), Vec::new());
    for row in state.billing().organisations().filter(|row| !row.organisation.rate_card.is_empty()) {
        let id = row.organisation.id;
        priced.push(id);
        budgets.extend(row.budgets().map(|budget| (id, v1::Budget::clone(budget))));
    }
    let mut unpriced = 0;
    for some in priced.chunks(AT_ONCE) {
        let some = some.to_vec();
        let count = billing.meter().with_books(move |books| {
            let drafts = some.iter().map(|id| meridian_invoice::draft(books, *id, Month::of(now)));
            drafts.filter_map(Result::err).filter(|error| error.reason == Reason::BadRateCard).count()
        });
        unpriced += count.await? as u64;
    }
    Ok(Gauges { budgets: nearest(billing.standings(budgets).await?), unpriced: Some(unpriced), differences })
}

fn show_billing(billing: &Billing, gauges: Gauges) {
    let metrics = billing.metrics();
    let both =
        gauges.budgets.into_iter().map(|(label, spent, reached)| ((label.clone(), spent), (label, reached)));
    let (spent, reached) = both.unzip();
    metrics.budget_spent_ratio.set(spent);
    metrics.budget_reached_ratio.set(reached);
    metrics.usage_unpriced_organisations.set(gauges.unpriced);
    metrics.usage_differences.set(gauges.differences);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budgets_that_are_nearest_to_their_amounts_have_series() {
        let standing = |spent: String| v1::BudgetStanding {
            budget: Some(v1::Budget { name: spent.clone(), amount: "1000.00".into(), ..Default::default() }),
            spent,
            reached: 80,
            ..Default::default()
        };
        let spent = (0..=1500).map(|spent| spent.to_string()).chain([String::new()]);
        let shown = nearest(spent.map(standing).collect());
        assert_eq!(shown.len(), BUDGETS);
        assert_eq!((shown[0].0.budget.as_str(), shown[0].1, shown[0].2), ("1500", 1.5, 0.8));
        assert_eq!(shown[BUDGETS - 1].0.budget, "501");
    }
}
