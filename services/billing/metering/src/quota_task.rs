//! The background task for quotas. It applies the catalog's quotas, shares them among the region's nodes, and reads
//! usage from the ledger.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_metadata::catalog::Catalog;
use meridian_quota::TELL_EVERY;
use meridian_rating::Month;
use meridian_types::{NodeId, TenantId};
use meridian_wire::v1;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::usage::meter::UsageMeter;
use meridian_gateway::gateway::quota_table::Accounts;
use meridian_gateway::gateway::quota_table::account::Account;
use meridian_gateway::gateway::quota_table::allowance::{Allowance, Around};
use meridian_gateway::gateway::quota_table::limit::Limit;
use meridian_transport::metrics::QuotaLabel;

/// Interval at which the ledger is read and the gauges are updated.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of limits that have a gauge.
const SHOWN: usize = 100;
/// This many demands fit into one message between nodes, whatever the length of their subjects' names.
const TOLD_AT_MOST: usize = 20_000;

fn label(allowance: &Allowance) -> QuotaLabel {
    QuotaLabel { subject: allowance.subject.clone(), quota: allowance.which.name() }
}

/// State that is carried from one round of sharing to the next.
#[derive(Default)]
struct Sharing {
    looked_at: Duration,
    /// Whether the last report contained demands. If so, one more report must clear them.
    has_told: bool,
    /// At most one report is in flight to each node, so an unresponsive node blocks nothing.
    telling: BTreeMap<NodeId, JoinHandle<()>>,
}

/// Keeps this node's quota table up to date. Never returns.
pub async fn keep_quotas(meter: UsageMeter) {
    tokio::join!(Box::pin(keep_sharing(&meter)), Box::pin(keep_asking_books(&meter)));
}

async fn keep_sharing(meter: &UsageMeter) {
    let (mut changed, mut version, mut sharing) = (meter.catalog().changed(), None, Sharing::default());
    let mut looks = interval(TELL_EVERY);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let state = meter.catalog().state();
        let present = Some(state.billing().quota_version());
        if std::mem::replace(&mut version, present) != present {
            follow_quotas(meter, &state);
            share_quotas(meter, &mut sharing);
        }
        drop(state);
        tokio::select! {
            Ok(()) = changed.changed() => {}
            _ = looks.tick(), if !meter.gateway().quota_table().is_empty() => share_quotas(meter, &mut sharing),
            else => return,
        }
    }
}

/// Replaces the active quotas with those of the catalog.
fn follow_quotas(meter: &UsageMeter, state: &Catalog) {
    let (table, metrics) = (meter.gateway().quota_table(), meter.metrics());
    let (before, now) = (table.accounts(), table.now());
    let account = |subject: &str, quota: &v1::Quota, before: Option<&Arc<Account>>| {
        Arc::new(Account::new(subject, quota, before.map(Arc::as_ref), meter.gateway().budgets(), now))
    };
    let tenants = state.billing().tenant_quotas().map(|(id, quota)| {
        (id, account(&format!("tenant:{}", quota.tenant), quota, before.tenants.get(&id)))
    });
    let principals = state.billing().principal_quotas();
    let principals = principals
        .map(|(name, quota)| (name.clone(), account(name.as_str(), quota, before.principals.get(name))));
    let accounts = Arc::new(Accounts { tenants: tenants.collect(), principals: principals.collect() });
    table.replace(accounts.clone());
    let kept: HashSet<*const Allowance> = accounts.allowances().map(Arc::as_ptr).collect();
    let named: HashSet<_> = accounts.allowances().map(|it| (&it.subject, it.which.name())).collect();
    for gone in before.allowances().filter(|it| !kept.contains(&Arc::as_ptr(it))) {
        gone.retire();
        if !named.contains(&(&gone.subject, gone.which.name())) {
            metrics.quota_limited.remove(&label(gone));
            metrics.quota_waited_seconds.remove(&label(gone));
        }
    }
    // The catalog enforces these two limits, and the proposing node counts their rejections.
    for (id, account) in &before.tenants {
        let now = state.billing().tenant_quota(*id).map(|quota| (quota.streams, quota.partitions));
        let (streams, partitions) = now.unwrap_or_default();
        for (quota, limit) in [("streams", streams), ("partitions", partitions)] {
            if limit.is_none() {
                metrics.quota_limited.remove(&QuotaLabel { subject: account.subject.clone(), quota });
            }
        }
    }
    show_used(meter, &accounts);
}

/// Computes this node's share of each limit, and reports its demand to the other nodes.
fn share_quotas(meter: &UsageMeter, sharing: &mut Sharing) {
    let (table, me, home) = (meter.gateway().quota_table(), meter.me().node, meter.host().home().region);
    let (accounts, heard, now) = (table.accounts(), table.heard(), table.now());
    let passed = now.saturating_sub(std::mem::replace(&mut sharing.looked_at, now));
    let state = meter.catalog().state();
    let neighbours = state.nodes().filter(|node| node.region == home).map(|node| node.id);
    let neighbours: Vec<NodeId> = neighbours.filter(|id| *id != me && meter.region().is_live(*id)).collect();
    let mut demands = Vec::new();
    for allowance in accounts.allowances() {
        let (mut others, mut before) = (Vec::new(), 0);
        for (node, told) in &heard {
            let mut told = told.get(&allowance.subject).into_iter().flatten();
            if let Some(demand) = told.find(|demand| demand.limit == allowance.which as u32) {
                others.push(demand);
                before += usize::from(*node < me);
            }
        }
        let around = Around { others: &others, before, nodes: neighbours.len() + 1 };
        let looked = allowance.look(&around, now, passed);
        demands.extend(looked.demand);
        if looked.limited > 0 || !looked.waited.is_zero() {
            let (metrics, label) = (meter.metrics(), label(allowance));
            metrics.quota_limited.get_or_create(&label).inc_by(looked.limited);
            metrics.quota_waited_seconds.get_or_create(&label).inc_by(looked.waited.as_secs_f64());
        }
    }
    if std::mem::replace(&mut sharing.has_told, !demands.is_empty()) || sharing.has_told {
        tell_neighbours(meter, &neighbours, demands, sharing);
    }
}

fn tell_neighbours(
    meter: &UsageMeter,
    neighbours: &[NodeId],
    mut demands: Vec<v1::QuotaDemand>,
    sharing: &mut Sharing,
) {
    if demands.len() > TOLD_AT_MOST {
        demands.sort_by_key(|demand| !demand.reached);
        demands.truncate(TOLD_AT_MOST);
    }
    sharing.telling.retain(|_, telling| !telling.is_finished());
    for &node in neighbours {
        sharing.telling.entry(node).or_insert_with(|| {
            let (meter, demands) = (meter.clone(), demands.clone());
            tokio::spawn(async move {
                if let Err(error) = meter.reads().peers().tell_demand(node, demands).await {
                    tracing::debug!(%node, ?error, "failed to send quota usage to a node");
                }
            })
        });
    }
}

async fn keep_asking_books(meter: &UsageMeter) {
    loop {
        sleep(ASK_EVERY).await;
        let accounts = meter.gateway().quota_table().accounts();
        if !accounts.is_empty() {
            // On failure, the previous values stay in effect.
            let _ = ask_books(meter, &accounts).await.inspect_err(|error| {
                tracing::debug!(%error, "failed to read the tenants' stored and mirrored bytes");
            });
            show_used(meter, &meter.gateway().quota_table().accounts());
        }
    }
}

async fn ask_books(meter: &UsageMeter, accounts: &Accounts) -> Result<(), meridian_wire::ApiError> {
    let mut booked: Vec<(TenantId, Arc<Allowance>)> = Vec::new();
    for (tenant, account) in &accounts.tenants {
        let limits = [Limit::Stored, Limit::Mirrored].into_iter().filter_map(|it| account.allowance(it));
        booked.extend(limits.map(|allowance| (*tenant, allowance.clone())));
    }
    if booked.is_empty() {
        return Ok(());
    }
    let (region, month) = (meter.host().home().region, Month::of(meter.clock().now()));
    meter
        .with_books(move |books| {
            for (tenant, allowance) in booked {
                allowance.book(match allowance.which {
                    Limit::Stored => books.stored_bytes(tenant, region),
                    _ => u64::try_from(books.transferred(tenant, month)).unwrap_or(u64::MAX),
                });
            }
        })
        .await
}

/// Sets the gauges of the limits with the highest usage.
fn show_used(meter: &UsageMeter, accounts: &Accounts) {
    let ratio = |allowance: &Allowance| match (allowance.standing().used?, allowance.limit) {
        (_, 0) => Some(1.0),
        (used, limit) => Some(used as f64 / limit as f64),
    };
    let mut all: Vec<_> = accounts.allowances().filter_map(|it| Some((it, ratio(it)?))).collect();
    all.sort_by(|one, other| other.1.total_cmp(&one.1));
    let shown = all.into_iter().take(SHOWN).map(|(allowance, ratio)| (label(allowance), ratio));
    meter.metrics().quota_used_ratio.set(shown.collect());
}
