//! Adopts the groups and queues of the failover domains whose home is this region, without waiting for a request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use meridian_coordination::domain_terms::stored_domain_term;
use meridian_coordination::stored::{GroupId, decode_group, tenant_groups_key_prefix};
use meridian_metadata::catalog::FailoverDomain;
use meridian_types::{LeaderEpoch, ShardId, TenantId};
use meridian_wire::{ApiError, v1};
use tokio::task::JoinSet;
use v1::ask_group_request::Ask;

use crate::domain::{domain_of_group, earlier_logs_matching};
use crate::errors::{is_temporary, not_leader_error};
use crate::lookup::{GroupRecord, RowSource, record_to_adopt, wait_until_commits_applied};
use crate::manager::GroupManager;
use crate::routing::build_coordinator_request;

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// It is high because an adoption mostly waits for other regions.
const MAX_CONCURRENT_ADOPTIONS: usize = 64;

type LedShards = BTreeMap<ShardId, LeaderEpoch>;

/// One task for each tenant, revision of its domain, step of its move and set of led shards.
/// Dropping a `JoinSet` aborts its task.
#[derive(Default)]
pub(crate) struct DomainResumer(BTreeMap<(TenantId, u64, u64, LedShards), JoinSet<()>>);

impl DomainResumer {
    /// Starts and stops tasks to match the catalog and this node's leaderships.
    pub fn update(&mut self, manager: &GroupManager) {
        let (catalog, origin) = (manager.catalog().state(), manager.shard_host().local_origin());
        let mut previous = std::mem::take(&mut self.0);
        for domain in catalog.homes().domains().filter(|domain| domain.is_active_in(origin)) {
            let led_shards: LedShards = catalog
                .group_state_shards(origin.region, domain.tenant)
                .into_iter()
                .filter(|shard| shard.origin == origin)
                .filter_map(|shard| Some((shard, manager.shard_host().get(shard)?.progress().leader_epoch?)))
                .collect();
            let move_step = catalog.tenant_move(domain.tenant).map_or(0, |pending| pending.step);
            let key = (domain.tenant, domain.revision, move_step, led_shards.clone());
            let mut task = previous.remove(&key).unwrap_or_default();
            if task.is_empty() && !led_shards.is_empty() {
                task.spawn(resume_domain(manager.clone(), domain.clone(), led_shards));
            }
            self.0.insert(key, task);
        }
    }
}

async fn resume_domain(manager: GroupManager, domain: Arc<FailoverDomain>, led_shards: LedShards) {
    while let Err(error) = Box::pin(load_groups(&manager, &domain, &led_shards)).await {
        tracing::debug!(tenant = %domain.tenant, %error, "failed to adopt groups and queues; will retry");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Loads the queues of `led_shards`, and their groups that have not been adopted in this term.
async fn load_groups(
    manager: &GroupManager,
    domain: &FailoverDomain,
    led_shards: &LedShards,
) -> Result<(), ApiError> {
    let (catalog, mut loads) = (manager.catalog().state(), Vec::new());
    for (id, records) in scan_records(manager, domain, led_shards).await? {
        let is_due = record_to_adopt(&catalog, &id, &records).is_some_and(|record| {
            let group = &record.stored_group;
            !group.deleted && (record.is_queue() || stored_domain_term(group) < domain.term)
        });
        if is_due && domain_of_group(&catalog, &id).is_some() {
            loads.push(async move {
                let request = build_coordinator_request(&id, Ask::Get(v1::GetGroupRequest::default()));
                Box::pin(manager.handle_as_coordinator(id, request)).await.err()
            });
        }
    }
    let errors: Vec<Option<ApiError>> =
        futures::stream::iter(loads).buffer_unordered(MAX_CONCURRENT_ADOPTIONS).collect().await;
    errors.into_iter().flatten().find(is_temporary).map_or(Ok(()), Err)
}

/// Returns the records, from all logs, of the tenant's groups that `led_shards` coordinate.
async fn scan_records(
    manager: &GroupManager,
    domain: &FailoverDomain,
    led_shards: &LedShards,
) -> Result<BTreeMap<GroupId, Vec<GroupRecord>>, ApiError> {
    let (catalog, mut sources) = (manager.catalog().state(), Vec::new());
    let has_groups =
        |shard: ShardId| catalog.group_state_shards(shard.origin.region, domain.tenant).contains(&shard);
    for (shard, node) in earlier_logs_matching(manager, domain, has_groups).await? {
        sources.push(RowSource { shard, node: Some(node) });
    }
    for &shard in led_shards.keys() {
        let leader = manager.shard_host().get(shard).ok_or_else(not_leader_error)?;
        wait_until_commits_applied(&leader).await?;
        sources.push(RowSource::from(shard));
    }
    let mut records: BTreeMap<GroupId, Vec<GroupRecord>> = BTreeMap::new();
    for source in sources {
        for row in manager.scan_rows_of(source, tenant_groups_key_prefix(domain.tenant)).await? {
            if let Some(id) = GroupId::from_group_key(&row.key)
                && led_shards.contains_key(&manager.shard_of_group(&id))
                && let Some(stored_group) = decode_group(&row.value)
            {
                records.entry(id).or_default().push(GroupRecord { shard: source.shard, stored_group });
            }
        }
    }
    Ok(records)
}
