//! Exports the Prometheus gauges for billing: budget spending, organisations whose usage cannot be priced, and
//! differences found by reconciliation.
//!
//! Each region's usage writer exports them, because it already has the ledger loaded.

use std::time::Duration;

use meridian_ledger::Ledger;
use meridian_rating::Month;
use meridian_types::Timestamp;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use crate::billing::state::BillingManager;
use meridian_transport::metrics::{BudgetLabel, CheckLabel};

/// Interval at which a node checks whether it is the usage writer.
const USAGE_WRITER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The gauges are refreshed once per metering window, and at least this often.
const MAX_GAUGE_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// The delay between gauge refreshes is at least this multiple of the last refresh's duration, to limit the load that
/// refreshes cause. `MAX_GAUGE_REFRESH_BACKOFF` caps the delay, because a slow refresh may have spent most of its time
/// waiting rather than working.
const GAUGE_REFRESH_BACKOFF_FACTOR: u32 = 20;
const MAX_GAUGE_REFRESH_BACKOFF: Duration = Duration::from_secs(600);
/// Maximum number of budgets that get their own metric series.
const MAX_BUDGETS_WITH_METRICS: usize = 1000;
/// Number of organisations whose usage is priced each time the ledger's read lock is taken.
const MAX_ORGANISATIONS_PER_LOCK_HOLD: usize = 200;
const DAY_MS: u64 = 24 * 3600 * 1000;
/// The names of the reconciliation checks. A metric series is exported for every check, even if the check found no
/// differences.
const RECONCILIATION_CHECKS: [&str; 4] = ["gateways", "regions", "reports", "invoices"];

/// The values of the billing gauges. The default exports no series.
#[derive(Default)]
struct BillingGauges {
    /// For each budget, the fraction spent and the highest alert threshold reached.
    budget_spend_and_threshold_ratios: Vec<(BudgetLabel, f64, f64)>,
    unpriced_organisation_count: Option<u64>,
    unexplained_difference_counts: Vec<(CheckLabel, u64)>,
}

/// Returns the budgets that have spent the largest fraction of their amount, each with that fraction and its reached
/// threshold. The values are floats because they are used only for gauges.
fn highest_budget_spend_ratios(statuses: Vec<v1::BudgetStanding>) -> Vec<(BudgetLabel, f64, f64)> {
    let budget_ratios = statuses.into_iter().filter_map(|status| {
        let v1::Budget { organisation, name, amount, .. } = status.budget?;
        let spent_ratio = status.spent.parse::<f64>().ok()? / amount.parse::<f64>().ok()?;
        Some((BudgetLabel { organisation, budget: name }, spent_ratio, f64::from(status.reached) / 100.0))
    });
    let mut budget_ratios: Vec<_> = budget_ratios.collect();
    budget_ratios.sort_by(|a, b| b.1.total_cmp(&a.1));
    budget_ratios.truncate(MAX_BUDGETS_WITH_METRICS);
    budget_ratios
}

/// Counts unexplained usage differences per reconciliation check. Includes the previous month, because a month's
/// invoices are usually sealed after it ends.
fn count_unexplained_differences(ledger: &Ledger, now: Timestamp) -> Vec<(CheckLabel, u64)> {
    let mut alarms = ledger.unexplained_difference_counts(Timestamp(now.0.saturating_sub(DAY_MS)));
    for month in [Month::of(now).previous(), Month::of(now)] {
        let mut report = v1::GetReconciliationResponse::default();
        meridian_invoice::reconcile_usage_with_invoices(ledger, month, &mut report);
        for difference in report.differences.into_iter().filter(|difference| difference.alarm) {
            *alarms.entry(difference.check).or_default() += 1;
        }
    }
    let to_sample =
        |check: &str| (CheckLabel { check: check.to_owned() }, alarms.get(check).copied().unwrap_or(0));
    RECONCILIATION_CHECKS.map(to_sample).into()
}

/// Refreshes the billing gauges for as long as the node runs.
pub async fn run_billing_gauge_updates(billing: BillingManager) {
    let mut next_refresh = Instant::now();
    loop {
        tokio::time::sleep(USAGE_WRITER_CHECK_INTERVAL).await;
        let window_ms =
            billing.catalog().state().billing().metering_settings().map(|metering| metering.window_ms);
        let started = Instant::now();
        let Some(window_ms) = window_ms.filter(|_| billing.metering_service().is_usage_writer()) else {
            set_billing_gauges(&billing, BillingGauges::default());
            next_refresh = started;
            continue;
        };
        if started < next_refresh {
            continue;
        }
        // Keep the last values if the ledger is unreadable, so that a firing alert does not resolve.
        match compute_billing_gauges(&billing).await {
            Ok(gauges) => {
                set_billing_gauges(&billing, gauges);
                let backoff =
                    (started.elapsed() * GAUGE_REFRESH_BACKOFF_FACTOR).min(MAX_GAUGE_REFRESH_BACKOFF);
                next_refresh =
                    started + Duration::from_millis(window_ms).min(MAX_GAUGE_REFRESH_INTERVAL).max(backoff);
            }
            Err(error) => tracing::debug!(%error, "failed to compute budgets"),
        }
    }
}

async fn compute_billing_gauges(billing: &BillingManager) -> Result<BillingGauges, ApiError> {
    let (state, now) = (billing.catalog().state(), billing.clock().now());
    let unexplained_difference_counts = billing
        .metering_service()
        .with_fresh_ledger(move |ledger| count_unexplained_differences(ledger, now))
        .await?;
    let (mut priced_ids, mut budgets) = (Vec::new(), Vec::new());
    for row in state.billing().organisations().filter(|row| !row.organisation.rate_card.is_empty()) {
        let id = row.organisation.id;
        priced_ids.push(id);
        budgets.extend(row.budgets().map(|budget| (id, v1::Budget::clone(budget))));
    }
    let mut unpriced_count = 0;
    for chunk in priced_ids.chunks(MAX_ORGANISATIONS_PER_LOCK_HOLD) {
        let chunk = chunk.to_vec();
        let unpriced_in_chunk = billing.metering_service().with_fresh_ledger(move |ledger| {
            let draft_invoices =
                chunk.iter().map(|id| meridian_invoice::draft_invoice(ledger, *id, Month::of(now)));
            draft_invoices.filter_map(Result::err).filter(|error| error.reason == Reason::BadRateCard).count()
        });
        unpriced_count += unpriced_in_chunk.await? as u64;
    }
    Ok(BillingGauges {
        budget_spend_and_threshold_ratios: highest_budget_spend_ratios(
            billing.budget_statuses(budgets).await?,
        ),
        unpriced_organisation_count: Some(unpriced_count),
        unexplained_difference_counts,
    })
}

fn set_billing_gauges(billing: &BillingManager, gauges: BillingGauges) {
    let metrics = billing.metrics();
    let samples = gauges
        .budget_spend_and_threshold_ratios
        .into_iter()
        .map(|(label, spent, reached)| ((label.clone(), spent), (label, reached)));
    let (spent, reached) = samples.unzip();
    metrics.budget_spent_ratio.replace_series(spent);
    metrics.budget_reached_ratio.replace_series(reached);
    metrics.usage_unpriced_organisations.set(gauges.unpriced_organisation_count);
    metrics.usage_differences.replace_series(gauges.unexplained_difference_counts);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exports_budgets_with_highest_spend_ratio() {
        let status = |spent: String| v1::BudgetStanding {
            budget: Some(v1::Budget { name: spent.clone(), amount: "1000.00".into(), ..Default::default() }),
            spent,
            reached: 80,
            ..Default::default()
        };
        let spent_amounts = (0..=1500).map(|spent| spent.to_string()).chain([String::new()]);
        let top_series = highest_budget_spend_ratios(spent_amounts.map(status).collect());
        assert_eq!(top_series.len(), MAX_BUDGETS_WITH_METRICS);
        assert_eq!((top_series[0].0.budget.as_str(), top_series[0].1, top_series[0].2), ("1500", 1.5, 0.8));
        assert_eq!(top_series[MAX_BUDGETS_WITH_METRICS - 1].0.budget, "501");
    }
}
