//! Consequences for streams: deletion, regions, retention, log compaction, settings and homes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_metadata::catalog::{
    Catalog, CommandOutcome, ShardSetOwner, StreamRow, StreamSettings, possible_homes, survives_region_loss,
};
use meridian_types::home::StreamHome;
use meridian_types::limits::{BATCH_BYTES, event_bytes, message_bytes};
use meridian_types::settings::{
    CleanupPolicy, CompactionPolicy, GroupChanges, LogCompaction, OnRegionsTimeout, Setting as _,
    SkipStalledAfter, TieringPolicy,
};
use meridian_types::{RegionId, StreamId, TenantId, counted, format_bytes, format_exact_duration};
use meridian_wire::v1::consequence::Kind;

use super::change::Change;
use super::kinds::compare_kind;
use super::report::{Object, Report, region_names};
use super::residency::{Residency, compare_residency};
use crate::move_messages::destination_shards;

pub(super) fn compare(change: Change<'_>, report: &mut Report) {
    let Change { before, after } = change;
    for id in possibly_affected_streams(change) {
        match (before.stream(id), after.stream(id)) {
            (Some(old), Some(new)) if old.tenant != TenantId::SYSTEM => {
                let stream = Object::stream(before, old);
                compare_shards(change, old, new, &stream, report);
                compare_retention(change, old, new, &stream, report);
                compare_compaction(change, old, new, &stream, report);
                compare_settings(&old.settings, &new.settings, &stream, report);
                compare_home(change, old, &stream, report);
                compare_kind(change, old, &stream, report);
            }
            (Some(old), None) => {
                let stream = Object::stream(before, old);
                let effect = "be deleted in every region, with all events, consumer groups and queues";
                report.add(Kind::DataErased, &stream, effect);
                if before.schemas().tenant(old.tenant).contract(id).is_some() {
                    let effect = "lose the contract, which a new stream of the same name does not inherit";
                    report.add(Kind::GuaranteeWeakened, &stream, effect);
                }
            }
            (None, Some(new)) => compare_with_predecessor(change, new, report),
            _ => {}
        }
    }
}

/// Narrows the comparison, so that the cost of changing one stream does not depend on the number of streams.
fn possibly_affected_streams(change: Change<'_>) -> BTreeSet<StreamId> {
    let Change { before, after } = change;
    let Some(outcomes) = after.outcomes_since(before).filter(|_| !change.affects_topology()) else {
        return before.streams().chain(after.streams()).map(|row| row.id).collect();
    };
    let named_stream = |outcome: &CommandOutcome| match outcome {
        CommandOutcome::StreamCreated { stream, .. }
        | CommandOutcome::StreamUpdated(stream)
        | CommandOutcome::StreamDeleted(stream) => Some(stream.id),
        CommandOutcome::StreamTrimmed(id) => Some(*id),
        _ => None,
    };
    let mut ids: BTreeSet<StreamId> = outcomes.into_iter().filter_map(named_stream).collect();
    let target = |catalog: &Catalog, id: StreamId| catalog.moves().get(id).map(|pending| pending.shards);
    let moving = before.moves().iter().chain(after.moves().iter()).map(|pending| pending.stream);
    ids.extend(moving.filter(|id| target(before, *id) != target(after, *id)));
    for set in before.shard_sets().filter(|set| after.shard_set(set.id()) != Some(*set)) {
        match &set.owner {
            ShardSetOwner::Streams(streams) => ids.extend(streams),
            ShardSetOwner::Tenant(tenant) | ShardSetOwner::TenantPool(tenant) => {
                ids.extend(before.stream_names(*tenant, None).map(|(_, id)| id))
            }
            ShardSetOwner::Shared { .. } | ShardSetOwner::Pool | ShardSetOwner::Retired => {}
        }
    }
    if change.may_include(|outcome| matches!(outcome, CommandOutcome::HomesChanged(true))) {
        let has_same_domains = before.homes().domain_revision() == after.homes().domain_revision();
        for (id, home) in after.homes().iter() {
            if before.homes().home_of_any_stream(id) != Some(home) || (home.is_ordered() && !has_same_domains)
            {
                ids.insert(id);
            }
        }
    }
    ids
}

/// Compares a new stream with the one of the same name that it replaces. `before` has that one, or its pending deletion.
pub(super) fn compare_with_predecessor(
    Change { before, after }: Change<'_>,
    new: &StreamRow,
    report: &mut Report,
) {
    let deleted = before.stream_deletions().map(|deletion| &deletion.stream);
    let namesakes = deleted.filter(|old| old.tenant == new.tenant && old.name == new.name);
    let Some(old) = namesakes.chain(before.stream_by_name(new.tenant, &new.name)).max_by_key(|old| old.id)
    else {
        return;
    };
    let residency = Residency::of(after, new.shard_set_shards);
    if let Some(effect) = Residency::of(before, old.shard_set_shards).describe_widening(&residency, after) {
        let effect = format!("{effect}, unlike the deleted stream of the same name");
        report.add(Kind::DataLeavesRegion, &Object::stream(after, new), effect);
    }
}

fn compare_shards(
    change: Change<'_>,
    old: &StreamRow,
    new: &StreamRow,
    stream: &Object,
    report: &mut Report,
) {
    let destinations = [destination_shards(change.before, old), destination_shards(change.after, new)];
    let mut residencies = [
        Residency::of(change.before, old.shard_set_shards),
        Residency::of(change.after, new.shard_set_shards),
    ];
    // Until the switch, only the current shards have the events.
    if !change.affects_topology() {
        for ((residency, catalog), shards) in
            residencies.iter_mut().zip([change.before, change.after]).zip(destinations)
        {
            let current = std::mem::replace(residency, Residency::of(catalog, shards));
            residency.storing = current.storing;
        }
    }
    let [source, target] = residencies.each_ref().map(|residency| &residency.storing);
    if old.generation() != new.generation()
        && change.affects_topology()
        && !target.is_empty()
        && source.is_disjoint(target)
    {
        let effect = format!(
            "lose all events that the unfinished move has not copied from {}, and continue with the partial copy in {}",
            region_names(change.before, source.iter().copied()),
            region_names(change.after, target.iter().copied())
        );
        report.add(Kind::DataErased, stream, effect);
        return;
    }
    let keeps_no_region = residencies[1].storing.is_disjoint(&residencies[1].lasting);
    compare_residency(change, residencies, stream, report);
    if destinations[0] != destinations[1] && change.after.moves().get(new.id).is_some() {
        let effect = "move to other shards in the background, which takes disk space and traffic between regions for a \
                      second copy, and then pauses publishers briefly";
        let narrowing = describe_narrowing(change.after, new).unwrap_or_default();
        report.add(Kind::ClientsStopped, stream, format!("{effect}{narrowing}"));
        if keeps_no_region {
            let effect = "accept no publishes during the copy, because no current region remains; add the new regions \
                          first, and then remove the old ones";
            report.add(Kind::ClientsStopped, stream, effect);
        }
    }
}

/// Returns a clause for a move that leaves a stream's partitions with fewer shards.
fn describe_narrowing(catalog: &Catalog, row: &StreamRow) -> Option<String> {
    let target_count = destination_shards(catalog, row)?.count;
    let ranges =
        catalog.origins_of(row).filter_map(|origin| catalog.shard_range(origin, row.shard_set_shards));
    let source_count = ranges.map(|range| range.count).max()?;
    (u32::from(target_count) < row.settings.partitions.min(u32::from(source_count))).then(|| {
        format!(
            "; the number of shards falls from {source_count} to {target_count}, and balancing does not raise it, so \
             run `meridian stream move --shards {source_count}` afterwards for a busy stream"
        )
    })
}

/// Returns the new limit if it is lower. `None` means unlimited.
fn lowered_limit<T: PartialOrd>(old: Option<T>, new: Option<T>) -> Option<T> {
    new.filter(|new| old.is_none_or(|old| *new < old))
}

fn compare_retention(
    Change { before, after }: Change<'_>,
    old: &StreamRow,
    new: &StreamRow,
    stream: &Object,
    report: &mut Report,
) {
    let mut regions_by_loss: BTreeMap<String, Vec<RegionId>> = BTreeMap::new();
    let storing = Residency::of(before, old.shard_set_shards).storing;
    for region in before.regions().filter(|row| storing.contains(&row.id)) {
        let (old_ms, old_bytes) = old.settings.retention_ms_and_bytes_in(&region.name);
        let (new_ms, new_bytes) = new.settings.retention_ms_and_bytes_in(&region.name);
        let is_trimmed = after.retention_policy(new.id, region.id).trim_cursor.is_some_and(|cursor| {
            cursor.lanes().any(|(lane, offset)| offset > before.trimmed_before_offset(lane))
        });
        let losses = [
            lowered_limit(old_ms, new_ms)
                .map(|ms| format!("older than {}", format_exact_duration(Duration::from_millis(ms)))),
            lowered_limit(old_bytes, new_bytes)
                .map(|bytes| format!("beyond {} per lane", format_bytes(bytes))),
            is_trimmed.then(|| "before the trim position".to_owned()),
        ];
        for loss in losses.into_iter().flatten() {
            regions_by_loss.entry(loss).or_default().push(region.id);
        }
    }
    for (loss, regions) in regions_by_loss {
        let effect = format!("permanently lose any events {loss} in {}", region_names(before, regions));
        report.add(Kind::DataErased, stream, effect);
    }
}

fn compare_compaction(
    change: Change<'_>,
    old: &StreamRow,
    new: &StreamRow,
    stream: &Object,
    report: &mut Report,
) {
    // An opt-in below the feature level takes effect later without another change of the stream, so it counts now.
    let policy_of = |catalog: &Catalog, row: &StreamRow| {
        let labels = &row.settings.labels;
        LogCompaction::applies(labels, catalog.compaction_policy(row.id).is_some())
            .then(|| CompactionPolicy::from_labels(labels))
    };
    let Some(new) = policy_of(change.after, new) else { return };
    let Some(old) = policy_of(change.before, old) else {
        let effect = "be compacted, and permanently lose superseded events and deleted keys in every region";
        report.add(Kind::DataErased, stream, effect);
        return;
    };
    for (events, old_limit, limit) in [
        ("superseded events", old.min_lag, new.min_lag),
        ("tombstones", old.delete_retention, new.delete_retention),
    ] {
        if limit < old_limit {
            let effect =
                format!("permanently lose {events} after as little as {}", format_exact_duration(limit));
            report.add(Kind::DataErased, stream, effect);
        }
    }
}

fn compare_settings(old: &StreamSettings, new: &StreamSettings, stream: &Object, report: &mut Report) {
    if new.partitions > old.partitions {
        let effect = format!(
            "grow from {} to {} partitions, which cannot be undone; keys move to other partitions, so Kafka consumers \
             can receive a key's events out of order",
            old.partitions, new.partitions
        );
        report.add(Kind::Irreversible, stream, effect);
    }
    let min_regions = new.min_regions.max(1);
    if min_regions < old.min_regions {
        let regions = counted(min_regions, "region");
        let effect =
            format!("acknowledge events that are stored in {regions} instead of {}", old.min_regions);
        report.add(Kind::GuaranteeWeakened, stream, effect);
    }
    let fails_on_timeout =
        |settings: &StreamSettings| OnRegionsTimeout::get(&settings.labels) == Some(OnRegionsTimeout::Fail);
    if fails_on_timeout(old) && !fails_on_timeout(new) {
        let effect = "acknowledge events when the wait for other regions times out";
        report.add(Kind::GuaranteeWeakened, stream, effect);
    }
    let needs_all_regions =
        |settings: &StreamSettings| GroupChanges::get(&settings.labels) == Some(GroupChanges::AllRegions);
    if needs_all_regions(old) && !needs_all_regions(new) {
        let effect = "let a region create, reset or delete groups without the other regions, so that they can skip events";
        report.add(Kind::GuaranteeWeakened, stream, effect);
    }
    if old.deletion_protection && !new.deletion_protection {
        report.add(Kind::GuaranteeWeakened, stream, "no longer have deletion protection");
    }
    if TieringPolicy::from_labels(&old.labels).is_some() && TieringPolicy::from_labels(&new.labels).is_none()
    {
        report.add(
            Kind::GuaranteeWeakened,
            stream,
            "no longer be tiered, so the disks must hold new events for the whole retention",
        );
    }
    let skips_after =
        |settings: &StreamSettings| SkipStalledAfter::get(&settings.labels).map(|limit| limit.0);
    if let Some(limit) = lowered_limit(skips_after(old), skips_after(new)) {
        let effect =
            format!("skip transactions that stall for {}, even committed ones", format_exact_duration(limit));
        report.add(Kind::GuaranteeWeakened, stream, effect);
    }
    let [old_batch_bytes, batch_bytes] =
        [old, new].map(|settings| message_bytes(&settings.labels).unwrap_or(BATCH_BYTES));
    for (subject, old_limit, limit) in [
        ("events", event_bytes(&old.labels), event_bytes(&new.labels)),
        ("Kafka batches", old_batch_bytes, batch_bytes),
    ] {
        if limit < old_limit {
            let effect = format!("reject {subject} larger than {}", format_bytes(limit as u64));
            report.add(Kind::ClientsStopped, stream, effect);
        }
    }
    let needs_keys = |settings: &StreamSettings| CleanupPolicy::effective(&settings.labels, false).compact;
    if needs_keys(new) && !needs_keys(old) {
        report.add(Kind::ClientsStopped, stream, "reject events without a key from Kafka producers");
    }
}

fn compare_home(Change { before, after }: Change<'_>, row: &StreamRow, stream: &Object, report: &mut Report) {
    let [Some(old), Some(new)] = [before, after].map(|catalog| catalog.homes().home_of_any_stream(row.id))
    else {
        return;
    };
    let fails_over = |catalog: &Catalog, home: &StreamHome| {
        home.automatic_failover && survives_region_loss(catalog) && possible_homes(catalog, row).count() > 1
    };
    if fails_over(before, old) && !fails_over(after, new) {
        report.add(Kind::GuaranteeWeakened, stream, "no longer have automatic failover");
    }
    // The move of a failover domain is reported for its tenant.
    if before.domain_of(row.id).is_some() {
        return;
    }
    if old.is_ordered() {
        if after.domain_of(row.id).is_some() {
            report.add(
                Kind::Irreversible,
                stream,
                "be converted from an ordered to a home stream, which --survive none does not undo",
            );
        }
        return;
    }
    let is_home_removed =
        |catalog: &Catalog| catalog.region(old.origin.region).is_some_and(|home| home.is_removed());
    if is_home_removed(after) && !is_home_removed(before) && possible_homes(after, row).next().is_some() {
        let effect = format!(
            "move to another home by force, without the events that only {} has",
            before.origin_name(old.origin)
        );
        report.add(Kind::GuaranteeWeakened, stream, effect);
    }
    let target = new.pending_move.map_or(new.origin.region, |pending| pending.to);
    if target == old.origin.region || (new.origin, new.pending_move) == (old.origin, old.pending_move) {
        return;
    }
    let (from, to) = (before.origin_name(old.origin), region_names(after, [target]));
    if new.pending_move.map_or_else(|| new.was_moved_by_force(), |pending| pending.is_forced) {
        let effect = format!(
            "move to {to} by force, so events that only {from} has arrive out of order, or never if {from} is lost"
        );
        report.add(Kind::GuaranteeWeakened, stream, effect);
    } else {
        report.add(
            Kind::ClientsStopped,
            stream,
            format!("accept no events while the home moves from {from} to {to}"),
        );
    }
}
