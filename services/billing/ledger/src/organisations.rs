//! The history of organisations, including which organisation owned each tenant on each day.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_rating::{Day, Month};
use meridian_types::{TenantId, Timestamp};
use meridian_wire::v1;

use crate::codec::{LedgerDecoder, Persist, persist_struct};
use crate::sums::sorted_list_entry_or_default;

/// All versions of an organisation.
#[derive(Clone, Debug, PartialEq)]
pub struct OrganisationHistory {
    newest_version: Arc<v1::Organisation>,
    versions: Vec<(Timestamp, Arc<v1::Organisation>)>,
    deleted_at: Option<Timestamp>,
    tenants: BTreeSet<TenantId>,
}

impl OrganisationHistory {
    /// Returns the current version, or the last one before deletion.
    pub fn newest_version(&self) -> &Arc<v1::Organisation> {
        &self.newest_version
    }

    /// Returns each version with its start time, oldest first. Never empty.
    pub fn versions(&self) -> &[(Timestamp, Arc<v1::Organisation>)] {
        &self.versions
    }

    pub fn deleted_at(&self) -> Option<Timestamp> {
        self.deleted_at
    }

    /// Returns every tenant that the organisation has ever owned.
    pub fn tenants(&self) -> &BTreeSet<TenantId> {
        &self.tenants
    }
}

/// A period during which an organisation owned a tenant.
#[derive(Clone, Copy, Debug, PartialEq)]
struct OwnershipPeriod {
    organisation_id: u64,
    started_at: Timestamp,
    ended_at: Option<Timestamp>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Organisations {
    pub by_id: BTreeMap<u64, OrganisationHistory>,
    /// The id of the newest organisation with each name.
    pub id_by_name: BTreeMap<String, u64>,
    /// Each tenant's periods of ownership, in the order of the billing facts that started them.
    ownership_periods: BTreeMap<TenantId, Vec<OwnershipPeriod>>,
    /// The days that have been invoiced, for each tenant and month. Each entry is an organisation's ID and a bitmask of
    /// the days invoiced to that organisation, indexed by [`Day::index_in_month`]. No day is in two masks.
    invoiced_day_bitmasks: BTreeMap<(TenantId, Month), Vec<(u64, u32)>>,
}

impl Organisations {
    pub fn put(&mut self, fact_time: Timestamp, organisation: v1::Organisation) {
        let (id, organisation) = (organisation.id, Arc::new(organisation));
        let tenants: BTreeSet<TenantId> =
            organisation.tenants.iter().map(|tenant| TenantId(tenant.id)).collect();
        self.release_tenants_except(fact_time, id, &tenants);
        for &tenant in &tenants {
            let periods = self.ownership_periods.entry(tenant).or_default();
            match periods.last_mut().filter(|last_period| last_period.ended_at.is_none()) {
                Some(last_period) if last_period.organisation_id == id => continue,
                Some(last_period) => last_period.ended_at = Some(fact_time),
                None => {}
            }
            periods.push(OwnershipPeriod { organisation_id: id, started_at: fact_time, ended_at: None });
        }
        self.id_by_name.insert(organisation.name.clone(), id);
        let history = self.by_id.entry(id).or_insert_with(|| OrganisationHistory {
            newest_version: organisation.clone(),
            versions: Vec::new(),
            deleted_at: None,
            tenants: BTreeSet::new(),
        });
        history.tenants.extend(tenants);
        history.versions.push((fact_time, organisation.clone()));
        history.newest_version = organisation;
    }

    pub fn delete(&mut self, fact_time: Timestamp, id: u64) {
        self.release_tenants_except(fact_time, id, &BTreeSet::new());
        if let Some(history) = self.by_id.get_mut(&id) {
            history.deleted_at.get_or_insert(fact_time);
        }
    }

    /// Ends the organisation's ownership of all tenants except `retained`.
    fn release_tenants_except(
        &mut self,
        fact_time: Timestamp,
        id: u64,
        retained_tenants: &BTreeSet<TenantId>,
    ) {
        let previous_tenants =
            self.by_id.get(&id).into_iter().flat_map(|history| &history.newest_version.tenants);
        for tenant in previous_tenants
            .map(|tenant| TenantId(tenant.id))
            .filter(|tenant| !retained_tenants.contains(tenant))
        {
            let last_period = self.ownership_periods.get_mut(&tenant).and_then(|periods| periods.last_mut());
            if let Some(last_period) = last_period.filter(|last_period| last_period.organisation_id == id) {
                last_period.ended_at.get_or_insert(fact_time);
            }
        }
    }

    /// Records that the organisation was invoiced for `month`. The invoiced days of each of its tenants stay assigned
    /// to this organisation, so that no other organisation is billed for them.
    pub fn record_sealed_month(&mut self, fact_time: Timestamp, id: u64, month: Month) {
        let tenants = self.by_id.get(&id).map(|history| history.tenants.clone()).unwrap_or_default();
        // Include the previous month, because this invoice carries that month's adjustments, and a slow clock may
        // backdate a tenant's change of organisation into that month.
        for month in [month.previous(), month] {
            for &tenant in &tenants {
                let owned_days = month.days().filter(|day| {
                    day.start() <= fact_time && self.tenant_owner_on_day(tenant, *day) == Some(id)
                });
                let day_mask = owned_days.fold(0, |day_mask, day| day_mask | (1 << day.index_in_month()));
                if day_mask != 0 {
                    *sorted_list_entry_or_default(
                        self.invoiced_day_bitmasks.entry((tenant, month)).or_default(),
                        id,
                    ) |= day_mask;
                }
            }
        }
    }

    pub fn tenant_owner_on_day(&self, tenant: TenantId, day: Day) -> Option<u64> {
        let mut billed_days_by_organisation =
            self.invoiced_day_bitmasks.get(&(tenant, day.month())).into_iter().flatten();
        if let Some((id, _)) =
            billed_days_by_organisation.find(|(_, days)| days & (1 << day.index_in_month()) != 0)
        {
            return Some(*id);
        }
        let periods = self.ownership_periods.get(&tenant)?;
        let (start, end) = (day.start(), day.end());
        let overlaps_day = |period: &&OwnershipPeriod| {
            period.started_at < end
                && (period.started_at >= start || period.ended_at.is_none_or(|until| until > start))
        };
        periods.iter().rev().find(overlaps_day).map(|period| period.organisation_id)
    }
}

persist_struct!(OwnershipPeriod { organisation_id, started_at, ended_at });
persist_struct!(Organisations { by_id, id_by_name, ownership_periods, invoiced_day_bitmasks });

/// Omits `newest_version`, which shares its memory with the last of `versions`.
impl Persist for OrganisationHistory {
    fn persist(&self, out: &mut Vec<u8>) {
        self.versions.persist(out);
        self.deleted_at.persist(out);
        self.tenants.persist(out);
    }

    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
        let versions = Vec::<(Timestamp, Arc<v1::Organisation>)>::restore(input)?;
        let (newest_version, (deleted_at, tenants)) = (versions.last()?.1.clone(), Persist::restore(input)?);
        Some(Self { newest_version, versions, deleted_at, tenants })
    }

    fn heap_bytes(&self) -> usize {
        self.newest_version.heap_bytes() + self.versions.heap_bytes() + self.tenants.heap_bytes()
    }
}
