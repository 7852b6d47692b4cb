//! Consequences for tenants: deletion, regions, the region lock and `--survive region`.

use meridian_metadata::catalog::{Catalog, CommandOutcome, TenantRow};
use meridian_wire::v1::consequence::Kind;

use super::change::Change;
use super::report::{Object, Report, region_names};
use super::residency::{Residency, compare_residency};

pub(super) fn compare(change: Change<'_>, report: &mut Report) {
    let Change { before, after } = change;
    let may_move = change.affects_topology()
        || change.may_include(|outcome| {
            matches!(outcome, CommandOutcome::ShardSetsChanged(_) | CommandOutcome::HomesChanged(_))
        });
    if !may_move && after.tenant_count() >= before.tenant_count() {
        return;
    }
    for old in before.tenants_after(None) {
        let tenant = Object::new("tenant", &old.name);
        let Some(new) = after.tenant(old.id) else {
            match before.schemas().tenant(old.id).subjects_from("").next() {
                Some(_) => {
                    report.add(Kind::DataErased, &tenant, "be deleted with all schemas, grants and quotas")
                }
                None => report.add(Kind::Irreversible, &tenant, "be deleted with all grants and quotas"),
            }
            continue;
        };
        compare_pending_restriction(change, old, &tenant, report);
        // A first restriction that applies at once is that of a tenant without streams, so it erases nothing.
        if old.shard_set_shards.is_some() {
            compare_residency(change, [old.shard_set_shards, new.shard_set_shards], &tenant, report);
        }
        if old.regions_locked && !new.regions_locked {
            report.add(Kind::GuaranteeWeakened, &tenant, "no longer be locked against gaining regions");
        }
        compare_survival(change, old, &tenant, report);
    }
}

fn compare_pending_restriction(change: Change<'_>, row: &TenantRow, tenant: &Object, report: &mut Report) {
    let requested = |catalog: &Catalog| {
        catalog.tenant_move(row.id).map(|pending| pending.regions.clone()).unwrap_or_default()
    };
    let (old, new) = (requested(change.before), requested(change.after));
    if old == new || change.affects_topology() {
        return;
    }
    if new.is_empty() {
        if !Residency::of(change.after, row.shard_set_shards).is_restricted {
            report.add(
                Kind::DataLeavesRegion,
                tenant,
                "stay in all regions, because its pending restriction is cancelled",
            );
        }
        return;
    }
    let excluded = change.after.event_storing_regions().filter(|region| !new.contains(&region.name));
    let excluded = region_names(change.after, excluded.map(|region| region.id));
    if !excluded.is_empty() {
        let effect = format!(
            "be erased in {excluded}, which cannot be added again; clients there stop, and their regional groups and queues end"
        );
        report.add(Kind::DataErased, tenant, effect);
    }
    if new.len() == 1 && !excluded.is_empty() {
        report.add(Kind::GuaranteeWeakened, tenant, "be stored in only one region, and not survive its loss");
    }
    let effect = "move its streams and groups to other shards in the background, which takes disk space and traffic \
                  between regions for a second copy, and pauses clients briefly";
    report.add(Kind::ClientsStopped, tenant, effect);
}

fn compare_survival(change: Change<'_>, row: &TenantRow, tenant: &Object, report: &mut Report) {
    let Change { before, after } = change;
    let Some(old) = before.homes().domain(row.id).filter(|domain| !domain.is_closing) else { return };
    let home = old.home.region;
    if !old.is_in_sync() && (change.begins_restore_of(home) || change.forces_removal_of(home)) {
        let effect = "lose any acknowledged writes that only the abandoned nodes store, because the other regions \
                      are out of sync";
        report.add(Kind::DataErased, tenant, effect);
    }
    let Some(new) = after.homes().domain(row.id).filter(|domain| !domain.is_closing) else {
        let effect = "no longer survive the loss of a region, so a failover can lose acknowledged writes";
        report.add(Kind::GuaranteeWeakened, tenant, effect);
        return;
    };
    let [old_target, target] =
        [old, new].map(|domain| domain.pending_move.map_or(domain.home.region, |pending| pending.to));
    if target != old_target && target != old.home.region {
        let effect =
            format!("acknowledge no writes while the home moves to {}", region_names(after, [target]));
        report.add(Kind::ClientsStopped, tenant, effect);
    } else if old.is_in_sync() && !new.is_in_sync() {
        let effect = "be unable to fail over until another region has all acknowledged writes";
        report.add(Kind::GuaranteeWeakened, tenant, effect);
    }
}
