//! Divides a rate limit among a region's nodes.
//!
//! A node's *debt* is the units that it has consumed but that have not yet been refilled. Its *demand* is the refill
//! rate that would pay off the debt within a short, fixed time. Each node computes its own max-min fair share from all
//! nodes' demands, so no leader or consensus is needed. A node that sends no report has no demand.

use std::time::Duration;

/// A region's burst allowance is its limit multiplied by this duration.
pub const BURST_WINDOW: Duration = Duration::from_secs(1);
/// Interval at which nodes exchange their debts (units consumed but not yet refilled) and recompute their shares of
/// each rate limit.
pub const QUOTA_DEBT_REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node's report of its quota debt (units consumed but not yet refilled) stays valid.
pub const QUOTA_DEBT_REPORT_TTL: Duration = Duration::from_secs(1);
/// Time in which a node aims to pay off its debt (units consumed but not yet refilled). This window must exceed
/// [`QUOTA_DEBT_REPORT_INTERVAL`]. Otherwise a node would receive more units than it owes before the next report, while other
/// nodes wait.
const QUOTA_DEBT_REPAYMENT_WINDOW: Duration = Duration::from_millis(300);

/// A node's share of a region's rate limit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NodeRateShare {
    /// Units refilled per second.
    pub(crate) units_per_second: f64,
    /// The debt (units consumed but not yet refilled) at which throttling starts.
    pub(crate) burst_units: f64,
    /// The rate, in units per second, that each node gets when the limit is split equally.
    pub(crate) equal_share_per_second: f64,
}

impl NodeRateShare {
    /// Computes the local node's share. `node_count` counts the live nodes including this one, and `peer_debts` holds
    /// the reports received from the others.
    pub fn from_debts(region_limit: u64, local_debt: f64, peer_debts: &[f64], node_count: usize) -> Self {
        let (region_limit, node_count) = (region_limit as f64, node_count.max(peer_debts.len() + 1) as f64);
        // The debts come from other nodes, so ignore any that are not finite and positive.
        let positive_peer_debts =
            || peer_debts.iter().copied().filter(|debt| debt.is_finite() && *debt > 0.0);
        let demand_for_debt = |debt: f64| debt / QUOTA_DEBT_REPAYMENT_WINDOW.as_secs_f64();
        let mut demands: Vec<f64> = positive_peer_debts().chain([local_debt]).map(demand_for_debt).collect();
        let spare_rate = region_limit - demands.iter().sum::<f64>();
        let units_per_second = match spare_rate >= 0.0 {
            true => (demand_for_debt(local_debt) + spare_rate / node_count).min(region_limit),
            false => demand_for_debt(local_debt).min(max_fair_rate(region_limit, &mut demands)),
        };
        let burst_units = region_limit * BURST_WINDOW.as_secs_f64();
        // The region's nodes also share the burst allowance, so subtract the part that peers have used. Always keep at
        // least an equal share: a node signals its demand by using burst allowance, and could not do so without any.
        let burst_units = (burst_units - positive_peer_debts().sum::<f64>()).max(burst_units / node_count);
        Self { units_per_second, burst_units, equal_share_per_second: region_limit / node_count }
    }
}

/// Returns the per-node rate cap that shares `limit` fairly (max-min fairness). Nodes that demand less than the cap get
/// their full demand, and the other nodes share the remainder equally.
fn max_fair_rate(limit: f64, demands: &mut [f64]) -> f64 {
    demands.sort_by(f64::total_cmp);
    let mut remaining_rate = limit;
    for (served_nodes, demand_for_debt) in demands.iter().enumerate() {
        let equal_share = remaining_rate / (demands.len() - served_nodes) as f64;
        if *demand_for_debt >= equal_share {
            return equal_share;
        }
        remaining_rate -= demand_for_debt;
    }
    limit
}
