//! How a region's nodes share a rate. A node's demand is what it owes: it wants to have paid for that soon. Each node computes its own share
//! from all demands, max-min fair, so nobody leads and nothing is agreed. Who says nothing wants nothing.

use std::time::Duration;

/// A region lets so much of its limit through at once.
pub const BURST: Duration = Duration::from_secs(1);
/// How often nodes tell each other what they owe, and compute their shares.
pub const TELL_EVERY: Duration = Duration::from_millis(200);
/// How long that holds.
pub const TOLD_FOR: Duration = Duration::from_secs(1);
/// Longer than [`TELL_EVERY`]: else a node would be given more than it owes, which those lack that wait.
const PAID_WITHIN: Duration = Duration::from_millis(300);

/// A node's part of a limit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Share {
    /// What is paid for in a second.
    pub(crate) per_second: f64,
    /// What may be owed.
    pub(crate) burst: f64,
    /// What each node gets in a second if all want more.
    pub(crate) equal: f64,
}

impl Share {
    /// That of a node which owes `own`, among `nodes` that are there, itself included, of which some have said that they owe `others`.
    pub fn of(limit: u64, own: f64, others: &[f64], nodes: usize) -> Self {
        let (limit, nodes) = (limit as f64, nodes.max(others.len() + 1) as f64);
        // They come from elsewhere.
        let others = || others.iter().copied().filter(|owed| owed.is_finite() && *owed > 0.0);
        let demand = |owed: f64| owed / PAID_WITHIN.as_secs_f64();
        let mut demands: Vec<f64> = others().chain([own]).map(demand).collect();
        let spare = limit - demands.iter().sum::<f64>();
        let per_second = match spare >= 0.0 {
            true => (demand(own) + spare / nodes).min(limit),
            false => demand(own).min(level(limit, &mut demands)),
        };
        let burst = limit * BURST.as_secs_f64();
        // The burst is the region's too. A part of it is always left, or a node would never come to owe anything.
        let burst = (burst - others().sum::<f64>()).max(burst / nodes);
        Self { per_second, burst, equal: limit / nodes }
    }
}

/// The most that anybody gets, if those that want less get what they want.
fn level(limit: f64, demands: &mut [f64]) -> f64 {
    demands.sort_by(f64::total_cmp);
    let mut left = limit;
    for (served, demand) in demands.iter().enumerate() {
        let equal = left / (demands.len() - served) as f64;
        if *demand >= equal {
            return equal;
        }
        left -= demand;
    }
    limit
}
