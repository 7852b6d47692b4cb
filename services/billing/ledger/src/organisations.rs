//! The history of organisations, including which organisation owned each tenant on each day.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_rating::{Day, Month};
use meridian_types::{TenantId, Timestamp};
use meridian_wire::v1;

use crate::sums::entry;

/// All versions of an organisation.
#[derive(Clone, Debug, PartialEq)]
pub struct OrganisationHistory {
    newest: Arc<v1::Organisation>,
    versions: Vec<(Timestamp, Arc<v1::Organisation>)>,
    deleted_at: Option<Timestamp>,
    tenants: BTreeSet<TenantId>,
}

impl OrganisationHistory {
    /// Returns the current version, or the last one before deletion.
    pub fn newest(&self) -> &Arc<v1::Organisation> {
        &self.newest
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
struct Tenure {
    organisation: u64,
    from: Timestamp,
    until: Option<Timestamp>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Organisations {
    pub by_id: BTreeMap<u64, OrganisationHistory>,
    /// The id of the newest organisation with each name.
    pub by_name: BTreeMap<String, u64>,
    /// Each tenant's periods of ownership, in the order of the billing facts that started them.
    tenures: BTreeMap<TenantId, Vec<Tenure>>,
    /// For each tenant and month, the organisations that have invoiced some of its days, with those days as a bitmask
    /// by [`Day::index`]. The masks are disjoint.
    billed_days: BTreeMap<(TenantId, Month), Vec<(u64, u32)>>,
}

impl Organisations {
    pub fn put(&mut self, at: Timestamp, organisation: v1::Organisation) {
        let (id, organisation) = (organisation.id, Arc::new(organisation));
        let tenants: BTreeSet<TenantId> =
            organisation.tenants.iter().map(|tenant| TenantId(tenant.id)).collect();
        self.release(at, id, &tenants);
        for &tenant in &tenants {
            let tenures = self.tenures.entry(tenant).or_default();
            match tenures.last_mut().filter(|last| last.until.is_none()) {
                Some(last) if last.organisation == id => continue,
                Some(last) => last.until = Some(at),
                None => {}
            }
            tenures.push(Tenure { organisation: id, from: at, until: None });
        }
        self.by_name.insert(organisation.name.clone(), id);
        let history = self.by_id.entry(id).or_insert_with(|| OrganisationHistory {
            newest: organisation.clone(),
            versions: Vec::new(),
            deleted_at: None,
            tenants: BTreeSet::new(),
        });
        history.tenants.extend(tenants);
        history.versions.push((at, organisation.clone()));
        history.newest = organisation;
    }

    pub fn delete(&mut self, at: Timestamp, id: u64) {
        self.release(at, id, &BTreeSet::new());
        if let Some(history) = self.by_id.get_mut(&id) {
            history.deleted_at.get_or_insert(at);
        }
    }

    /// Ends the organisation's ownership of all tenants except `retained`.
    fn release(&mut self, at: Timestamp, id: u64, retained: &BTreeSet<TenantId>) {
        let previous_tenants = self.by_id.get(&id).into_iter().flat_map(|history| &history.newest.tenants);
        for tenant in
            previous_tenants.map(|tenant| TenantId(tenant.id)).filter(|tenant| !retained.contains(tenant))
        {
            let last = self.tenures.get_mut(&tenant).and_then(|tenures| tenures.last_mut());
            if let Some(last) = last.filter(|last| last.organisation == id) {
                last.until.get_or_insert(at);
            }
        }
    }

    /// Records that the organisation was invoiced for `month`. Its tenants' days up to then stay assigned to it, so
    /// that no other organisation is billed for them again.
    pub fn seal(&mut self, at: Timestamp, id: u64, month: Month) {
        let tenants = self.by_id.get(&id).map(|history| history.tenants.clone()).unwrap_or_default();
        // Include the previous month, because its adjustments are on this invoice and a slow clock may date a tenant's
        // move in that month.
        for month in [month.previous(), month] {
            for &tenant in &tenants {
                let owned_days =
                    month.days().filter(|day| day.start() <= at && self.owner(tenant, *day) == Some(id));
                let days = owned_days.fold(0, |days, day| days | (1 << day.index()));
                if days != 0 {
                    *entry(self.billed_days.entry((tenant, month)).or_default(), id) |= days;
                }
            }
        }
    }

    pub fn owner(&self, tenant: TenantId, day: Day) -> Option<u64> {
        let mut billed_days = self.billed_days.get(&(tenant, day.month())).into_iter().flatten();
        if let Some((id, _)) = billed_days.find(|(_, days)| days & (1 << day.index()) != 0) {
            return Some(*id);
        }
        let tenures = self.tenures.get(&tenant)?;
        let (start, end) = (day.start(), day.end());
        let overlaps_day = |tenure: &&Tenure| {
            tenure.from < end && (tenure.from >= start || tenure.until.is_none_or(|until| until > start))
        };
        tenures.iter().rev().find(overlaps_day).map(|tenure| tenure.organisation)
    }
}
