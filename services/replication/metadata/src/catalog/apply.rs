//! Applies catalog commands. Each handler validates first and mutates afterwards, so a rejected command leaves the
//! state unchanged.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::limits::{PARTITIONS, SHARDS};
use meridian_types::{
    ClusterUuid, Incarnation, RegionId, StreamId, StreamName, TenantId, TenantName, Timestamp, counted,
};
use meridian_wire::v1;

use super::MAX_FEATURE_LEVEL;
use super::access_changes::system_tenant_error;
use super::audit::apply_audit_change;
use super::billing_changes::{change_billing, required_billing_feature_level};
use super::command::{BootstrapCluster, CatalogChange, Command, CreateStream, HomeChange, UpdateStream};
use super::compaction_changes::advance_horizons;
use super::conversions::{begin_conversion, end_conversion};
use super::convert::settings_from_wire;
use super::deletions::{record_deletion_progress, record_stream_deletion};
use super::domain_changes::{add_stream_to_domain, check_covered_stream, check_domain_size};
use super::domain_guards::apply_with_domain_guards;
use super::error::{CatalogError, CatalogErrorCode as Code, catalog_error, malformed_error};
use super::failover_changes::{change_domain_and_path, change_failovers};
use super::fields::{check_labels, invalid_name_error};
use super::home_changes::{add_stream_home, change_homes};
use super::metering::{LifecycleChange, TopologySnapshot, record_stream_creation};
use super::move_changes::change_move;
use super::move_cleanups::forget_stream;
use super::move_queue::MoveSnapshot;
use super::nodes::check_node;
use super::quotas::{check_stream_quota, update_tenant_partition_count};
use super::region_locks::{check_region_lock, set_region_lock};
use super::regions::change_region;
use super::removal::remove_region;
use super::removal_step::RegionRemovalStep;
use super::reply::{CommandOutcome, Reply};
use super::rows::{MAX_PAST_PARTITION_COUNTS, NodeRow, RegionRow, StreamRow, StreamSettings, TenantRow};
use super::schemas::change_schemas;
use super::shard_set_changes::{
    advance_shard_set_retirement, assign_shards_to_stream, finish_shard_set_draining,
    record_shard_set_erasure_result, set_default_shard_count, update_stream_shard_set,
};
use super::shard_set_wire::ShardSetChange;
use super::state::{BootstrapInfo, Catalog, MAX_RECORDED_REPLIES, RecordedReply};
use super::stream_restores::{record_deletion, restore_stream};
use super::tenant_move_changes::{admit_joined_regions, advance_tenant_move, set_tenant_regions};
use super::tier_changes::{change_tiers, erase_departed_tiers};
use crate::catalog::FeatureLevel;

/// Number of stream id ranges, each with `STREAM_ID_RANGE_SIZE` ids. A cluster's UUID selects the range in which the
/// cluster's stream ids start.
const STREAM_ID_RANGE_COUNT: u64 = 1_000_000;
const STREAM_ID_RANGE_SIZE: u64 = 1_000;

/// Returns the feature level that `change` needs. A new kind of change must require the next unreleased feature level.
fn required_feature_level(change: &CatalogChange) -> FeatureLevel {
    match change {
        CatalogChange::CreateStream(CreateStream { settings, .. })
        | CatalogChange::UpdateStream(UpdateStream { settings, .. }) => settings.required_feature_level(),
        CatalogChange::RestoreStream(_) | CatalogChange::AdvanceHorizons(_) => FeatureLevel::V0_4,
        CatalogChange::SetNodeZone(_) | CatalogChange::MoveStream(_) => FeatureLevel::V0_4,
        CatalogChange::TrimStream(_) => FeatureLevel::Retention,
        CatalogChange::RecordTrimTimes(times) if !times.anchors.is_empty() => FeatureLevel::V0_4,
        CatalogChange::RecordTrimTimes(_) => FeatureLevel::V0_3,
        CatalogChange::PutShareGroup(_) => FeatureLevel::V0_3,
        CatalogChange::RemoveRegion(_, RegionRemovalStep::BeginForced) => FeatureLevel::V0_4,
        CatalogChange::Region(_) | CatalogChange::RemoveRegion(..) => FeatureLevel::V0_3,
        CatalogChange::UpdateLink(_) => FeatureLevel::V0_3,
        CatalogChange::Homes(command)
            if matches!(
                command.change,
                Some(
                    HomeChange::MoveTogether(_)
                        | HomeChange::CoupleStreams(_)
                        | HomeChange::AbandonBatch(_)
                        | HomeChange::ResetOrder(_)
                        | HomeChange::BeginConversion(_)
                        | HomeChange::EndConversion(_)
                        | HomeChange::Domain(_)
                )
            ) =>
        {
            FeatureLevel::V0_4
        }
        CatalogChange::Failovers(_) | CatalogChange::Tiers(_) => FeatureLevel::V0_4,
        CatalogChange::ShardSets(
            ShardSetChange::SetRegionLock { .. } | ShardSetChange::AdvanceTenantMove(_),
        ) => FeatureLevel::V0_4,
        CatalogChange::ShardSets(_) => FeatureLevel::V0_3,
        CatalogChange::Schemas(_) | CatalogChange::Homes(_) => FeatureLevel::V0_3,
        CatalogChange::BootstrapCluster(_)
        | CatalogChange::DeleteStream(_)
        | CatalogChange::RegisterNode(_)
        | CatalogChange::RaiseFeatureLevel(_) => FeatureLevel::Initial,
        CatalogChange::RestoreRegion(restore) if restore.continues_offsets => FeatureLevel::V0_4,
        CatalogChange::RemoveNode(_) | CatalogChange::RestoreRegion(_) => FeatureLevel::NodeMembershipChanges,
        CatalogChange::RecordDeletionProgress(_) => FeatureLevel::StreamDeletionTracking,
        CatalogChange::ChangeAccess(change) => change.required_feature_level(),
        CatalogChange::RaiseShardEra(_) | CatalogChange::BeginRegionRestore(_) => FeatureLevel::V0_4,
        CatalogChange::Audit(super::command::AuditChange::CreateRestoredStream) => FeatureLevel::V0_4,
        CatalogChange::Audit(_) => FeatureLevel::Audit,
        CatalogChange::Billing(command) => required_billing_feature_level(command),
    }
}

/// Returns the id of a cluster's first stream. The id differs between most clusters, so that a cluster restored from a
/// backup rejects the cursors of the original cluster.
fn first_stream_id(cluster: ClusterUuid, feature_level: u32) -> u64 {
    if feature_level < FeatureLevel::MinRegionsSetting.number() {
        return 1;
    }
    let (uuid_high_bits, _) = cluster.0.as_u64_pair();
    1 + (uuid_high_bits >> 32) % STREAM_ID_RANGE_COUNT * STREAM_ID_RANGE_SIZE
}

impl Catalog {
    /// Applies a command. Deterministic: the same commands in the same order produce the same state on every node.
    ///
    /// # Errors
    /// [`CatalogError`] if the command is rejected. The state is then unchanged.
    pub fn apply(&mut self, command: Command) -> Reply {
        if let Some(recorded_reply) =
            self.recent_replies.iter().rev().find(|entry| entry.request_id == command.request_id)
        {
            return Ok(recorded_reply.outcome.clone());
        }
        let Command { request_id, proposed_at, change } = command;
        let metered_topology = TopologySnapshot::take(self);
        let moves = MoveSnapshot::take(self, &change);
        let (regions, shard_sets) = (self.regions.clone(), self.shard_sets.rows.clone());
        let outcome = match change {
            CatalogChange::BootstrapCluster(genesis) => self.bootstrap(genesis, proposed_at)?,
            change => {
                self.check_change_supported(&change)?;
                apply_with_domain_guards(self, change, |catalog, change| {
                    catalog.apply_change(change, proposed_at)
                })?
            }
        };
        if !regions.ptr_eq(&self.regions) || !shard_sets.ptr_eq(&self.shard_sets.rows) {
            erase_departed_tiers(self, proposed_at);
        }
        moves.advance_moves(self, proposed_at);
        admit_joined_regions(self);
        advance_shard_set_retirement(self);
        if let Some(topology) = metered_topology {
            topology.record_facts_for_changes(self, proposed_at);
        }
        self.revision += 1;
        self.recent_replies.push_back(Arc::new(RecordedReply { request_id, outcome: outcome.clone() }));
        while self.recent_replies.len() > MAX_RECORDED_REPLIES {
            self.recent_replies.pop_front();
        }
        Ok(outcome)
    }

    fn check_change_supported(&self, change: &CatalogChange) -> Result<(), CatalogError> {
        if self.bootstrap_info.is_none() {
            return Err(catalog_error(
                Code::NotFounded,
                "the cluster is not bootstrapped yet; wait for its initial nodes (the founders) to start",
            ));
        }
        let required_feature_level = required_feature_level(change).number();
        if required_feature_level > self.feature_level {
            return Err(catalog_error(
                Code::FeatureLevel,
                format!(
                    "this operation needs feature level {required_feature_level}, but the cluster is at level {}; upgrade \
                     every node, then raise the feature level",
                    self.feature_level
                ),
            ));
        }
        Ok(())
    }

    fn apply_change(&mut self, change: CatalogChange, at: Timestamp) -> Reply {
        match change {
            CatalogChange::BootstrapCluster(genesis) => self.bootstrap(genesis, at),
            CatalogChange::CreateStream(request) => self.create_stream(request, at),
            CatalogChange::UpdateStream(update) => self.update_stream(update, at),
            CatalogChange::DeleteStream(id) => self.delete_stream(id, at),
            CatalogChange::RestoreStream(command) => restore_stream(self, *command, at),
            CatalogChange::TrimStream(trim_cursor) => self.trim_stream(&trim_cursor),
            CatalogChange::RecordTrimTimes(times) => self.record_trim_times(times),
            CatalogChange::AdvanceHorizons(command) => advance_horizons(self, command, at),
            CatalogChange::Tiers(command) => {
                change_tiers(self, *command, at).map(CommandOutcome::TiersChanged)
            }
            CatalogChange::PutShareGroup(row) if self.tenant(TenantId(row.tenant_id)).is_none() => {
                Err(catalog_error(Code::TenantNotFound, format!("tenant {} does not exist", row.tenant_id)))
            }
            CatalogChange::PutShareGroup(row) => {
                self.share_groups.put(row).map(CommandOutcome::ShareGroupStored)
            }
            CatalogChange::UpdateLink(update) => {
                self.link_settings.update(&update, at).map(CommandOutcome::LinkUpdated)
            }
            CatalogChange::ShardSets(change) => self.change_shard_sets(change, at),
            CatalogChange::RecordDeletionProgress(settle) => record_deletion_progress(self, settle),
            CatalogChange::RegisterNode(node) => self.register_node(node),
            CatalogChange::RaiseShardEra(shard) => {
                super::eras::raise_shard_era(self, shard).map(|()| CommandOutcome::ShardSetsChanged(true))
            }
            CatalogChange::SetNodeZone(zone) => self.set_node_zone(zone),
            CatalogChange::MoveStream(command) => {
                change_move(self, *command, at).map(CommandOutcome::ShardSetsChanged)
            }
            CatalogChange::RemoveNode(id) => self.remove_node(id),
            CatalogChange::BeginRegionRestore(pending) => self.begin_region_restore(pending),
            CatalogChange::RestoreRegion(restore) => self.restore_region(restore),
            CatalogChange::RemoveRegion(region, step) => remove_region(self, region, step),
            CatalogChange::Region(change) => change_region(self, change, at),
            CatalogChange::ChangeAccess(change) => self.change_access(change, at),
            CatalogChange::Audit(change) => apply_audit_change(self, change, at),
            CatalogChange::Billing(change) => change_billing(self, *change, at),
            CatalogChange::Failovers(command) => change_failovers(self, command.change, at),
            CatalogChange::Schemas(command) => change_schemas(self, *command, at),
            CatalogChange::Homes(command) => match command.change {
                Some(HomeChange::CreateStream(create)) => self.create_home_stream(create, at),
                Some(HomeChange::Domain(change)) => change_domain_and_path(self, change, at),
                Some(HomeChange::BeginConversion(begin)) => {
                    begin_conversion(self, begin).map(CommandOutcome::HomesChanged)
                }
                Some(HomeChange::EndConversion(end)) => {
                    Ok(CommandOutcome::HomesChanged(end_conversion(self, &end, at)))
                }
                change => change_homes(self, change, at),
            },
            CatalogChange::RaiseFeatureLevel(level) => self.raise_feature_level(level),
        }
    }

    fn bootstrap(&mut self, genesis: BootstrapCluster, bootstrapped_at: Timestamp) -> Reply {
        if let Some(bootstrap) = self.bootstrap_info {
            return Err(catalog_error(
                Code::AlreadyFounded,
                format!("cluster {} is already bootstrapped", bootstrap.cluster),
            ));
        }
        if !(1..=MAX_FEATURE_LEVEL).contains(&genesis.feature_level) {
            return Err(malformed_error(format!(
                "cannot bootstrap a cluster at feature level {}: expected 1 to {MAX_FEATURE_LEVEL}",
                genesis.feature_level
            )));
        }
        check_regions(&genesis.regions)?;
        let regions: BTreeSet<RegionId> = genesis.regions.iter().map(|region| region.id).collect();
        check_founders(&genesis, &regions)?;

        self.bootstrap_info = Some(BootstrapInfo { cluster: genesis.cluster, bootstrapped_at });
        self.feature_level = genesis.feature_level;
        for region in genesis.regions {
            self.regions.insert_mut(region.id, Arc::new(region));
        }
        for node in genesis.founders {
            self.nodes.insert_mut(
                node.id,
                Arc::new(NodeRow { added_after_bootstrap: false, replaced_node: None, ..node }),
            );
        }
        self.insert_tenant(TenantRow::unrestricted(TenantId::DEFAULT, TenantName::default()));
        self.next_tenant_id = TenantId::DEFAULT.0 + 1;
        self.next_stream_id = first_stream_id(genesis.cluster, genesis.feature_level);
        Ok(CommandOutcome::Bootstrapped(genesis.cluster))
    }

    fn create_stream(&mut self, request: CreateStream, at: Timestamp) -> Reply {
        if request.tenant == TenantId::SYSTEM {
            return Err(system_tenant_error());
        }
        self.insert_stream(request, None, at)
    }

    fn create_home_stream(&mut self, create: v1::CatalogCreateHomeStream, at: Timestamp) -> Reply {
        let home = create.settings.as_ref().and_then(|settings| settings.home.clone()).unwrap_or_default();
        let name = StreamName::new(create.name).map_err(|error| invalid_name_error(&error))?;
        let (tenant, settings) = (TenantId(create.tenant_id), settings_from_wire(create.settings)?);
        // Create the stream in a copy of the catalog, so that it can be discarded if its home is invalid. The home can
        // be checked only once the stream exists and its regions are known.
        let mut catalog = self.clone();
        let outcome = catalog.create_stream(CreateStream { tenant, name, settings }, at)?;
        add_stream_home(&mut catalog, &outcome, &home)?;
        *self = catalog;
        Ok(outcome)
    }

    fn change_shard_sets(&mut self, change: ShardSetChange, at: Timestamp) -> Reply {
        let changed = match change {
            ShardSetChange::CreateDeadLetterStream { source, name, settings } => {
                let source = self.require_non_system_stream(source)?;
                let (tenant, settings) =
                    (source.tenant, settings.with_regions_and_priority_of(&source.settings));
                return self.insert_stream(CreateStream { tenant, name, settings }, Some(&source), at);
            }
            ShardSetChange::RestrictTenant { tenant, regions } => {
                check_region_lock(self, tenant, &regions)?;
                set_tenant_regions(self, tenant, regions, at)?
            }
            ShardSetChange::AdvanceTenantMove(command) => advance_tenant_move(self, &command, at)?,
            ShardSetChange::SetRegionLock { tenant, locked } => set_region_lock(self, tenant, locked)?,
            ShardSetChange::SetDefaultShardCount(count) => set_default_shard_count(self, count)?,
            ShardSetChange::FinishDraining { set, region, expected_version } => {
                finish_shard_set_draining(self, set, region, expected_version)
            }
            ShardSetChange::ConfirmErased { node, sets } => {
                record_shard_set_erasure_result(self, node, &sets, true)
            }
            ShardSetChange::ReportCorruptVolume { node, sets } => {
                record_shard_set_erasure_result(self, node, &sets, false)
            }
        };
        Ok(CommandOutcome::ShardSetsChanged(changed))
    }

    /// Creates a system stream, and the system tenant if necessary. The stream has one partition, so each region's events stay in order.
    pub(super) fn create_system_stream(
        &mut self,
        name: &str,
        settings: StreamSettings,
        at: Timestamp,
    ) -> Reply {
        let name = StreamName::new(name).map_err(|error| invalid_name_error(&error))?;
        self.insert_tenant(TenantRow::unrestricted(TenantId::SYSTEM, TenantName::system()));
        let settings = StreamSettings { partitions: 1, ..settings };
        self.insert_stream(CreateStream { tenant: TenantId::SYSTEM, name, settings }, None, at)
    }

    /// Creates a stream. A dead-letter stream passes its `source`, whose shards it shares.
    fn insert_stream(&mut self, request: CreateStream, source: Option<&StreamRow>, at: Timestamp) -> Reply {
        let CreateStream { tenant, name, settings } = request;
        self.check_stream_settings(&settings)?;
        if self.tenant(tenant).is_none() {
            return Err(catalog_error(Code::TenantNotFound, format!("tenant {tenant} does not exist")));
        }
        if let Some(stream) = self.stream_by_name(tenant, &name) {
            // When comparing with the existing stream, ignore deletion protection that was enabled later. An
            // application can then still repeat its original create request at every startup.
            let deletion_protection = settings.deletion_protection || stream.settings.deletion_protection;
            let settings = StreamSettings { deletion_protection, ..settings };
            if stream.settings != settings {
                return Err(catalog_error(
                    Code::StreamExists,
                    format!(
                        "stream {name} already exists with different settings ({}); update the existing \
                         stream, or choose another name",
                        stream.settings.describe_differences(&settings)
                    ),
                ));
            }
            return Ok(CommandOutcome::StreamCreated { stream: Arc::clone(stream), is_new: false });
        }
        if tenant != TenantId::SYSTEM {
            check_stream_quota(self, tenant, 1, settings.partitions)?;
            self.billing.fact_outbox.check_capacity()?;
        }
        // The dead letters of an excluded stream are excluded too.
        let domain = source.map_or(self.homes.domain(tenant), |source| self.domain_of(source.id));
        let is_covered = domain.is_some();
        if let Some(domain) = domain {
            check_domain_size(self, tenant, &domain.excluded_streams, 1, settings.partitions)?;
            check_covered_stream(name.as_str(), &settings)?;
        }
        let id = StreamId(self.next_stream_id);
        let past_partition_counts = vec![];
        let (version, created_at) = (1, at);
        let stream = StreamRow {
            id,
            tenant,
            name: name.clone(),
            settings,
            created_at,
            version,
            past_partition_counts,
            shard_set_shards: None,
            placement: None,
        };
        let stream = Arc::new(StreamRow {
            shard_set_shards: assign_shards_to_stream(self, &stream, source)?,
            ..stream
        });
        self.next_stream_id += 1;
        self.streams.insert_mut(id, Arc::clone(&stream));
        let ids_by_name = self.stream_ids_by_name.get(&tenant).cloned().unwrap_or_default().insert(name, id);
        self.stream_ids_by_name.insert_mut(tenant, ids_by_name);
        update_tenant_partition_count(self, tenant, 0, stream.settings.partitions);
        add_stream_to_domain(self, &stream, is_covered);
        record_stream_creation(self, &stream, at);
        Ok(CommandOutcome::StreamCreated { stream, is_new: true })
    }

    fn update_stream(&mut self, update: UpdateStream, at: Timestamp) -> Reply {
        let UpdateStream { id, settings, expected_version } = update;
        self.check_stream_settings(&settings)?;
        let stream = self.require_non_system_stream(id)?;
        if let Some(expected_stream_version) = expected_version
            && expected_stream_version != stream.version
        {
            return Err(catalog_error(
                Code::VersionConflict,
                format!(
                    "stream {} is at version {}, not {expected_stream_version}; fetch the stream's current settings and retry",
                    stream.name, stream.version
                ),
            ));
        }
        if settings.partitions < stream.settings.partitions {
            return Err(catalog_error(
                Code::BadPartitionCount,
                format!(
                    "stream {} has {} and cannot shrink to {}; partitions can only be added",
                    stream.name,
                    counted(stream.settings.partitions, "partition"),
                    settings.partitions
                ),
            ));
        }
        if settings == stream.settings {
            return Ok(CommandOutcome::StreamUpdated(stream));
        }
        let added_partitions = settings.partitions - stream.settings.partitions;
        if let Some(domain) = self.domain_of(id) {
            check_domain_size(self, stream.tenant, &domain.excluded_streams, 0, added_partitions)?;
            check_covered_stream(stream.name.as_str(), &settings)?;
        }
        check_stream_quota(self, stream.tenant, 0, added_partitions)?;
        update_stream_shard_set(self, &stream, &settings, at)?;
        update_tenant_partition_count(self, stream.tenant, stream.settings.partitions, settings.partitions);
        let mut past_partition_counts = stream.past_partition_counts.clone();
        if settings.partitions > stream.settings.partitions {
            past_partition_counts.push(stream.settings.partitions);
            let excess_entries = past_partition_counts.len().saturating_sub(MAX_PAST_PARTITION_COUNTS);
            past_partition_counts.drain(..excess_entries);
        }
        if settings.retention_ms != stream.settings.retention_ms
            || settings.retention_bytes != stream.settings.retention_bytes
            || settings.region_retention != stream.settings.region_retention
        {
            self.restores.record_retention_change(id);
        }
        let version = stream.version + 1;
        let stream =
            Arc::new(StreamRow { settings, version, past_partition_counts, ..StreamRow::clone(&stream) });
        self.streams.insert_mut(id, Arc::clone(&stream));
        Ok(CommandOutcome::StreamUpdated(stream))
    }

    fn delete_stream(&mut self, id: StreamId, at: Timestamp) -> Reply {
        let stream = self.require_non_system_stream(id)?;
        if stream.settings.deletion_protection {
            let name = &stream.name;
            let tenant = self.tenant(stream.tenant).map(|row| row.name.to_string()).unwrap_or_default();
            return Err(catalog_error(
                Code::StreamProtected,
                format!(
                    "stream {name} has deletion protection enabled; disable it first: `meridian stream \
                     update {name} --tenant {tenant} --deletion-protection=false`"
                ),
            ));
        }
        forget_stream(self, &stream);
        self.streams.remove_mut(&id);
        self.trim_cursors.remove_mut(&id);
        self.trim_times.remove_mut(&id);
        self.compaction_horizons.remove_mut(&id);
        self.tiers.update_regions(|tiers| tiers.begin_erasure(id, at));
        record_deletion(self, &stream);
        self.homes.remove(id);
        self.failovers.paths.remove_mut(&id);
        self.schemas.remove_stream(stream.tenant, id);
        if let Some(ids_by_name) = self.stream_ids_by_name.get(&stream.tenant) {
            let ids_by_name = ids_by_name.remove(&stream.name);
            if ids_by_name.is_empty() {
                self.stream_ids_by_name.remove_mut(&stream.tenant);
            } else {
                self.stream_ids_by_name.insert_mut(stream.tenant, ids_by_name);
            }
        }
        update_tenant_partition_count(self, stream.tenant, stream.settings.partitions, 0);
        self.billing.record_stream_fact(&stream, LifecycleChange::Deleted, at);
        record_stream_deletion(self, &stream, at);
        Ok(CommandOutcome::StreamDeleted(stream))
    }

    /// Returns the stream, or an error if it does not exist or belongs to the system tenant.
    pub(super) fn require_non_system_stream(&self, id: StreamId) -> Result<Arc<StreamRow>, CatalogError> {
        match self.stream(id) {
            Some(stream) if stream.tenant == TenantId::SYSTEM => Err(system_tenant_error()),
            Some(stream) => Ok(stream.clone()),
            None => Err(catalog_error(Code::StreamNotFound, format!("stream {id} does not exist"))),
        }
    }

    fn check_stream_settings(&self, settings: &StreamSettings) -> Result<(), CatalogError> {
        check_partitions_and_labels(settings)?;
        match settings.region_retention.keys().find(|name| self.region_by_name(name).is_none()) {
            Some(name) => Err(catalog_error(Code::RegionNotFound, format!("region {name} does not exist"))),
            None => Ok(()),
        }
    }

    fn raise_feature_level(&mut self, level: u32) -> Reply {
        if level == self.feature_level {
            return Ok(CommandOutcome::FeatureLevelRaised(level));
        }
        if level != self.feature_level + 1 {
            return Err(catalog_error(
                Code::FeatureLevel,
                format!(
                    "cannot raise the feature level from {} to {level}: it must be raised one level at a time",
                    self.feature_level
                ),
            ));
        }
        if let Some(node) = self.nodes_and_witnesses().find(|node| node.max_feature_level < level) {
            return Err(catalog_error(
                Code::FeatureLevel,
                format!(
                    "node {} supports only feature level {}; upgrade it before raising the level to {level}",
                    node.id, node.max_feature_level
                ),
            ));
        }
        if level == FeatureLevel::V0_4.number() {
            self.first_stream_compacted_by_default = self.next_stream_id;
        }
        self.feature_level = level;
        Ok(CommandOutcome::FeatureLevelRaised(level))
    }
}

fn check_partitions_and_labels(settings: &StreamSettings) -> Result<(), CatalogError> {
    if !(1..=PARTITIONS).contains(&settings.partitions) {
        return Err(catalog_error(
            Code::BadPartitionCount,
            format!("a stream must have 1 to {PARTITIONS} partitions, not {}", settings.partitions),
        ));
    }
    check_labels("a stream", &settings.labels)
}

fn check_regions(regions: &[RegionRow]) -> Result<(), CatalogError> {
    if regions.is_empty() {
        return Err(malformed_error("the bootstrap configuration must list at least one region"));
    }
    let mut seen_ids = BTreeSet::new();
    let mut seen_names = BTreeSet::new();
    for region in regions {
        if !seen_ids.insert(region.id) || !seen_names.insert(&region.name) {
            return Err(malformed_error(format!("region {} ({}) is listed twice", region.name, region.id)));
        }
        if region.incarnation != Incarnation(1) {
            return Err(malformed_error(format!("region {} must start at incarnation 1", region.name)));
        }
        if !(1..=SHARDS).contains(&region.shard_count) {
            return Err(malformed_error(format!(
                "region {} must have 1 to {SHARDS} shards, not {}",
                region.name, region.shard_count
            )));
        }
    }
    Ok(())
}

fn check_founders(genesis: &BootstrapCluster, regions: &BTreeSet<RegionId>) -> Result<(), CatalogError> {
    if genesis.founders.is_empty() {
        return Err(malformed_error("the bootstrap configuration must list at least one node"));
    }
    let mut ids = BTreeSet::new();
    let mut seen_disks = BTreeSet::new();
    for node in &genesis.founders {
        check_node(node)?;
        if !ids.insert(node.id) || !seen_disks.insert(node.disk) {
            return Err(malformed_error(format!(
                "the bootstrap configuration is invalid: node {} has the same node id or disk as another node",
                node.id
            )));
        }
        if !regions.contains(&node.region) {
            return Err(catalog_error(
                Code::RegionNotFound,
                format!(
                    "node {} is in region {}, which is not in the bootstrap configuration",
                    node.id, node.region
                ),
            ));
        }
        if node.max_feature_level < genesis.feature_level {
            return Err(catalog_error(
                Code::FeatureLevel,
                format!("node {} does not support feature level {}", node.id, genesis.feature_level),
            ));
        }
    }
    Ok(())
}
