//! The background task for quotas. It applies the catalog's quotas, shares them among the region's nodes, and reads
//! usage from the ledger.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_ledger::DailyUsage;
use meridian_metadata::catalog::{Catalog, RegionRow};
use meridian_quota::QUOTA_DEBT_REPORT_INTERVAL;
use meridian_rating::{Meter, Month, UsageQuantity};
use meridian_types::{NodeId, TenantId};
use meridian_wire::v1;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::usage::meter::UsageMeteringService;
use meridian_gateway::gateway::quota_table::QuotaAccounts;
use meridian_gateway::gateway::quota_table::account::QuotaAccount;
use meridian_gateway::gateway::quota_table::allowance::{PeerQuotaDemands, QuotaLimiter};
use meridian_gateway::gateway::quota_table::limit::QuotaLimitKind;
use meridian_transport::metrics::QuotaLabel;

/// How long after a joining region becomes active its transfer stays exempt from quotas, because the last history that
/// it copied is metered with a delay.
const JOINING_REGION_METERING_DELAY_MS: u64 = 3_600_000;
/// Interval at which the ledger is read and the gauges are updated.
const QUOTA_USAGE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of quota limits that export a usage gauge.
const MAX_QUOTA_LIMITS_WITH_METRICS: usize = 100;
/// Maximum number of quota demands in one report to another node. A report of this size always fits in one message,
/// even with the longest tenant and principal names.
const MAX_QUOTA_DEMANDS_PER_REPORT: usize = 20_000;

fn quota_label(allowance: &QuotaLimiter) -> QuotaLabel {
    QuotaLabel { subject: allowance.quota_holder.clone(), quota: allowance.kind.name() }
}

/// State kept between the periodic recomputations of this node's share of each quota.
#[derive(Default)]
struct QuotaSharingState {
    last_shared_at: Duration,
    /// Whether the last report to other nodes contained quota demands. If so, another report must be sent even if there
    /// is no demand now, so that those nodes clear the old demands.
    has_reported_demand: bool,
    /// The task sending a demand report to each node. There is at most one per node, so an unresponsive node blocks
    /// nothing.
    report_tasks: BTreeMap<NodeId, JoinHandle<()>>,
}

/// Keeps this node's quota table up to date. Never returns.
pub async fn run_quota_sync(usage_meter: UsageMeteringService) {
    tokio::join!(Box::pin(run_quota_sharing(&usage_meter)), Box::pin(run_quota_usage_polling(&usage_meter)));
}

async fn run_quota_sharing(usage_meter: &UsageMeteringService) {
    let (mut catalog_changes, mut applied_version, mut sharing) =
        (usage_meter.catalog().watch_applied_entry_count(), None, QuotaSharingState::default());
    let mut ticker = interval(QUOTA_DEBT_REPORT_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let state = usage_meter.catalog().state();
        let current_version = Some(state.billing().quota_version());
        if std::mem::replace(&mut applied_version, current_version) != current_version {
            apply_quotas(usage_meter, &state);
            share_quotas(usage_meter, &mut sharing);
        }
        drop(state);
        tokio::select! {
            Ok(()) = catalog_changes.changed() => {}
            _ = ticker.tick(), if !usage_meter.gateway().quota_table().is_empty() => share_quotas(usage_meter, &mut sharing),
            else => return,
        }
    }
}

/// Replaces the active quotas with those of the catalog.
fn apply_quotas(usage_meter: &UsageMeteringService, state: &Catalog) {
    let (table, metrics) = (usage_meter.gateway().quota_table(), usage_meter.metrics());
    let (previous, now) = (table.accounts(), table.rate_limiter_time());
    let build_account = |subject: &str, quota: &v1::Quota, previous: Option<&Arc<QuotaAccount>>| {
        Arc::new(QuotaAccount::new(
            subject,
            quota,
            previous.map(Arc::as_ref),
            usage_meter.gateway().memory_budgets(),
            now,
        ))
    };
    let tenants = state.billing().tenant_quotas().map(|(id, quota)| {
        (id, build_account(&format!("tenant:{}", quota.tenant), quota, previous.tenants.get(&id)))
    });
    let principals = state.billing().principal_quotas();
    let principals = principals.map(|(name, quota)| {
        (name.clone(), build_account(name.as_str(), quota, previous.principals.get(name)))
    });
    let accounts = Arc::new(QuotaAccounts { tenants: tenants.collect(), principals: principals.collect() });
    table.replace_accounts(accounts.clone());
    let retained_allowances: HashSet<*const QuotaLimiter> = accounts.limiters().map(Arc::as_ptr).collect();
    let labels: HashSet<_> =
        accounts.limiters().map(|entry| (&entry.quota_holder, entry.kind.name())).collect();
    for removed_allowance in
        previous.limiters().filter(|entry| !retained_allowances.contains(&Arc::as_ptr(entry)))
    {
        removed_allowance.mark_replaced_or_removed();
        if !labels.contains(&(&removed_allowance.quota_holder, removed_allowance.kind.name())) {
            metrics.quota_limited.remove(&quota_label(removed_allowance));
            metrics.quota_waited_seconds.remove(&quota_label(removed_allowance));
        }
    }
    // Remove the rejection counters of stream and partition limits separately, because the catalog enforces those
    // limits and they are not in this node's quota table.
    for (id, account) in &previous.tenants {
        let now = state.billing().tenant_quota(*id).map(|quota| (quota.streams, quota.partitions));
        let (streams, partitions) = now.unwrap_or_default();
        for (quota, limit) in [("streams", streams), ("partitions", partitions)] {
            if limit.is_none() {
                metrics.quota_limited.remove(&QuotaLabel { subject: account.quota_holder.clone(), quota });
            }
        }
    }
    set_quota_usage_gauges(usage_meter, &accounts);
}

/// Computes this node's share of each limit, and reports its demand to the other nodes.
fn share_quotas(usage_meter: &UsageMeteringService, sharing: &mut QuotaSharingState) {
    let (table, self_id, local_region) = (
        usage_meter.gateway().quota_table(),
        usage_meter.local_node().node,
        usage_meter.shard_host().local_origin().region,
    );
    let (accounts, peer_demands, now) = (table.accounts(), table.peer_demands(), table.rate_limiter_time());
    let elapsed = now.saturating_sub(std::mem::replace(&mut sharing.last_shared_at, now));
    let state = usage_meter.catalog().state();
    let peers = state.nodes().filter(|node| node.region == local_region).map(|node| node.id);
    let peers: Vec<NodeId> = peers.filter(|id| *id != self_id && usage_meter.region().is_live(*id)).collect();
    let mut demands_to_report = Vec::new();
    for allowance in accounts.limiters() {
        let (mut other_demands, mut local_node_index) = (Vec::new(), 0);
        for (node, reported_demands) in &peer_demands {
            let mut reported_demands = reported_demands.get(&allowance.quota_holder).into_iter().flatten();
            if let Some(demand) = reported_demands.find(|demand| demand.limit == allowance.kind as u32) {
                other_demands.push(demand);
                local_node_index += usize::from(*node < self_id);
            }
        }
        let peer_state =
            PeerQuotaDemands { demands: &other_demands, local_node_index, node_count: peers.len() + 1 };
        let update = allowance.refresh(&peer_state, now, elapsed);
        demands_to_report.extend(update.demand);
        if update.limited_request_count > 0 || !update.throttled_time.is_zero() {
            let (metrics, label) = (usage_meter.metrics(), quota_label(allowance));
            metrics.quota_limited.get_or_create(&label).inc_by(update.limited_request_count);
            metrics.quota_waited_seconds.get_or_create(&label).inc_by(update.throttled_time.as_secs_f64());
        }
    }
    if std::mem::replace(&mut sharing.has_reported_demand, !demands_to_report.is_empty())
        || sharing.has_reported_demand
    {
        broadcast_quota_demands(usage_meter, &peers, demands_to_report, sharing);
    }
}

fn broadcast_quota_demands(
    usage_meter: &UsageMeteringService,
    peers: &[NodeId],
    mut demands: Vec<v1::QuotaDemand>,
    sharing_state: &mut QuotaSharingState,
) {
    if demands.len() > MAX_QUOTA_DEMANDS_PER_REPORT {
        demands.sort_by_key(|demand| !demand.reached);
        demands.truncate(MAX_QUOTA_DEMANDS_PER_REPORT);
    }
    sharing_state.report_tasks.retain(|_, task| !task.is_finished());
    for &node in peers {
        sharing_state.report_tasks.entry(node).or_insert_with(|| {
            let (usage_meter, demands) = (usage_meter.clone(), demands.clone());
            tokio::spawn(async move {
                if let Err(error) = usage_meter.lane_reader().peers().report_quota_demand(node, demands).await
                {
                    tracing::debug!(%node, ?error, "failed to send quota usage to a node");
                }
            })
        });
    }
}

async fn run_quota_usage_polling(usage_meter: &UsageMeteringService) {
    loop {
        sleep(QUOTA_USAGE_POLL_INTERVAL).await;
        let accounts = usage_meter.gateway().quota_table().accounts();
        if !accounts.is_empty() {
            // If the ledger cannot be read, the previous usage values stay in effect.
            let _ = update_quota_usage_from_ledger(usage_meter, &accounts).await.inspect_err(|error| {
                tracing::debug!(%error, "failed to read the tenants' stored and mirrored bytes");
            });
            set_quota_usage_gauges(usage_meter, &usage_meter.gateway().quota_table().accounts());
        }
    }
}

async fn update_quota_usage_from_ledger(
    usage_meter: &UsageMeteringService,
    accounts: &QuotaAccounts,
) -> Result<(), meridian_wire::ApiError> {
    let mut allowances: Vec<(TenantId, Arc<QuotaLimiter>)> = Vec::new();
    for (tenant, account) in &accounts.tenants {
        let limits = [QuotaLimitKind::StoredBytes, QuotaLimitKind::MirroredBytes]
            .into_iter()
            .filter_map(|limit| account.limiter(limit));
        allowances.extend(limits.map(|allowance| (*tenant, allowance.clone())));
    }
    if allowances.is_empty() {
        return Ok(());
    }
    let (region, month) =
        (usage_meter.shard_host().local_origin().region, Month::of(usage_meter.clock().now()));
    let catalog = usage_meter.catalog().state();
    usage_meter
        .with_fresh_ledger(move |ledger| {
            for (tenant, allowance) in allowances {
                allowance.set_stored_or_mirrored_bytes(match allowance.kind {
                    QuotaLimitKind::StoredBytes => ledger.stored_bytes(tenant, region),
                    _ => {
                        let rows = ledger.daily_usage(tenant, month);
                        let exempt = rows.iter().filter_map(|row| {
                            Some(transfer_bytes_while_joining(catalog.region(row.region)?, month, row))
                        });
                        let bytes = ledger.transferred_bytes(tenant, month).saturating_sub(exempt.sum());
                        u64::try_from(bytes).unwrap_or(u64::MAX)
                    }
                });
            }
        })
        .await
}

/// Returns the transfer bytes in `usage` that are exempt from quotas, because `region` was joining and may have been
/// copying history. Otherwise adding a region could stop a tenant's publishers. The ledger sums whole days, so all
/// transfer is exempt up to the end of the day on which the region became active.
fn transfer_bytes_while_joining(region: &RegionRow, month: Month, usage: &DailyUsage) -> UsageQuantity {
    if usage.meter != Meter::Transfer || region.added_at.is_none() {
        return 0;
    }
    let end_ms =
        region.activated_at.map_or(u64::MAX, |time| time.0.saturating_add(JOINING_REGION_METERING_DELAY_MS));
    let days = month.days().zip(usage.daily_quantities);
    days.filter(|(day, _)| day.start().0 <= end_ms).map(|(_, bytes)| bytes).sum()
}

/// Exports the used fraction of each quota limit as a gauge, for the `MAX_QUOTA_LIMITS_WITH_METRICS` limits with the highest
/// fractions.
fn set_quota_usage_gauges(usage_meter: &UsageMeteringService, accounts: &QuotaAccounts) {
    let usage_ratio_of = |allowance: &QuotaLimiter| match (allowance.status().region_usage?, allowance.limit)
    {
        (_, 0) => Some(1.0),
        (used, limit) => Some(used as f64 / limit as f64),
    };
    let mut usage_ratios: Vec<_> =
        accounts.limiters().filter_map(|entry| Some((entry, usage_ratio_of(entry)?))).collect();
    usage_ratios.sort_by(|left, right| right.1.total_cmp(&left.1));
    let series = usage_ratios
        .into_iter()
        .take(MAX_QUOTA_LIMITS_WITH_METRICS)
        .map(|(allowance, usage_ratio)| (quota_label(allowance), usage_ratio));
    usage_meter.metrics().quota_used_ratio.replace_series(series.collect());
}

#[cfg(test)]
mod tests {
    use meridian_types::{RegionId, RegionName, Timestamp};

    use super::*;

    #[test]
    fn transfer_is_exempt_through_the_day_on_which_a_region_became_active() {
        let month = Month::of(Timestamp(1_772_600_000_000));
        let at_hour = |hour: u64| Some(Timestamp(month.start().0 + hour * 3_600_000));
        let founding = RegionRow::at_first_incarnation(RegionId(2), RegionName::new("eu").unwrap(), 16);
        let exempt_days = |added_at, activated_at, meter| {
            let usage = DailyUsage { region: founding.id, meter, daily_quantities: [1; 31] };
            transfer_bytes_while_joining(
                &RegionRow { added_at, activated_at, ..founding.clone() },
                month,
                &usage,
            )
        };
        assert_eq!(exempt_days(None, None, Meter::Transfer), 0);
        assert_eq!(exempt_days(at_hour(1), None, Meter::Transfer), 31, "the region is still joining");
        assert_eq!(exempt_days(at_hour(1), at_hour(30), Meter::Transfer), 2);
        assert_eq!(exempt_days(at_hour(1), at_hour(47), Meter::Transfer), 3, "readings can follow midnight");
        assert_eq!(exempt_days(at_hour(1), at_hour(30), Meter::Storage), 0);
        let long_ago = Some(Timestamp(1));
        assert_eq!(exempt_days(long_ago, long_ago, Meter::Transfer), 0);
    }
}
