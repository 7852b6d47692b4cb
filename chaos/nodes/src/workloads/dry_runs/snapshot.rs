//! The state of a tenant and its streams, and the rules for how two consecutive states may differ.

use std::collections::{BTreeMap, BTreeSet};

use meridian_sdk::residency::{active_regions, is_stored_in};
use meridian_sdk::v1;
use meridian_sdk::v1::consequence::Kind;

use crate::violation::{Invariant, Violation};

/// Only an unrestricted object has this region.
const FUTURE_REGION: &str = "any added region";

/// The settings of a tenant or stream that only a request can change.
#[derive(Debug, PartialEq)]
struct Configuration {
    /// Empty if the object is not restricted.
    active_regions: Vec<String>,
    version: u64,
    settings: Option<v1::StreamSettings>,
}

/// Objects are named as in consequences, such as `stream shop/orders`.
#[derive(Default)]
pub struct Snapshot {
    objects: BTreeMap<String, Configuration>,
    locked_regions: Option<Vec<String>>,
    /// Each object with each region that stores it, even if that region is draining.
    copies: BTreeSet<(String, &'static str)>,
    /// Each object with each region that has begun or finished erasing it.
    erasures: BTreeSet<(String, String)>,
    /// Each stream's shards, and the state of its move.
    placements: BTreeMap<String, (Option<v1::ShardRange>, Option<i32>)>,
    topology: Vec<v1::Region>,
}

impl Snapshot {
    pub fn new(
        tenant: Option<v1::Tenant>,
        streams: Vec<v1::Stream>,
        topology: Vec<v1::Region>,
        founding_regions: &[&'static str],
    ) -> Self {
        let mut snapshot = Self { topology, ..Self::default() };
        let Some(tenant) = tenant else { return snapshot };
        snapshot.locked_regions = tenant.regions_locked.then(|| active_regions(&tenant.regions));
        let mut objects = vec![(format!("tenant {}", tenant.name), tenant.regions, 0_u64, None)];
        for stream in streams {
            let name = format!("stream {}/{}", tenant.name, stream.name.unwrap_or_default().stream);
            snapshot
                .placements
                .insert(name.clone(), (stream.shards, stream.shard_move.map(|current| current.state)));
            objects.push((name, stream.regions, stream.version, stream.settings));
        }
        for (name, regions, version, settings) in objects {
            let candidates = founding_regions.iter().copied().chain([FUTURE_REGION]);
            for region in candidates.filter(|region| is_stored_in(&regions, region)) {
                snapshot.copies.insert((name.clone(), region));
            }
            for region in regions.iter().filter(|region| !is_stored_in(&regions, &region.name)) {
                snapshot.erasures.insert((name.clone(), region.name.clone()));
            }
            snapshot
                .objects
                .insert(name, Configuration { active_regions: active_regions(&regions), version, settings });
        }
        snapshot
    }

    pub fn has_streams(&self) -> bool {
        self.objects.len() > 1
    }

    /// Whether the cluster's regions have changed, a move has advanced, or a draining region has begun to erase its copy.
    pub fn has_background_change(&self, after: &Self) -> bool {
        let has_moved = self.placements.iter().any(|(name, old)| {
            after.placements.get(name).is_some_and(|new| old != new && (old.0 != new.0 || old.1.is_some()))
        });
        has_moved || self.topology != after.topology || !after.erasures.is_subset(&self.erasures)
    }

    /// Checks the state after a dry run.
    pub fn check_unchanged(&self, after: &Self) -> Result<(), Violation> {
        let (old, new) = ((&self.objects, &self.locked_regions), (&after.objects, &after.locked_regions));
        if old == new {
            return Ok(());
        }
        Err(Invariant::DryRunsChangeNothing.violated(format!("a dry run turned {old:?} into {new:?}")))
    }

    /// Checks the state after one change. Returns whether the tenant was locked.
    pub fn check_lock(&self, after: &Self) -> Result<bool, Violation> {
        let Some(locked) = &self.locked_regions else { return Ok(false) };
        for (name, object) in &after.objects {
            let regions = &object.active_regions;
            if regions.is_empty() || regions.iter().any(|region| !locked.contains(region)) {
                let detail = format!("{name} has the regions {regions:?} despite a lock on {locked:?}");
                return Err(Invariant::RestrictionsHold.violated(detail));
            }
        }
        Ok(true)
    }

    /// Checks the state after one change. Returns whether an existing object has gained a region.
    pub fn check_gains(&self, after: &Self, predicted: &[v1::Consequence]) -> Result<bool, Violation> {
        let mut has_gained = false;
        for (name, region) in
            after.copies.difference(&self.copies).filter(|copy| self.objects.contains_key(&copy.0))
        {
            if !predicted
                .iter()
                .any(|effect| effect.kind() == Kind::DataLeavesRegion && effect.object == *name)
            {
                let detail = format!("{name} gained {region}, but the dry run reported {predicted:?}");
                return Err(Invariant::DryRunsPredictChanges.violated(detail));
            }
            has_gained = true;
        }
        Ok(has_gained)
    }
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::stream_region::State::{self, Active, Draining, Erasing};

    use super::*;

    /// Returns a locked tenant and its stream, with the given states in us and eu.
    fn snapshot(states: &[State]) -> Snapshot {
        let names = ["us", "eu"];
        let regions = states.iter().zip(names).map(|(state, name)| v1::StreamRegion {
            name: name.to_owned(),
            state: i32::from(*state),
            ..Default::default()
        });
        let regions: Vec<_> = regions.collect();
        let name = Some(v1::StreamRef { tenant: "shop".into(), stream: "orders".into() });
        let stream = v1::Stream { name, regions: regions.clone(), ..Default::default() };
        let tenant = v1::Tenant { name: "shop".into(), regions, regions_locked: true, ..Default::default() };
        Snapshot::new(Some(tenant), vec![stream], Vec::new(), &names)
    }

    #[test]
    fn a_gained_region_needs_a_consequence_and_no_lock() {
        let predicted = ["tenant shop", "stream shop/orders"].map(|object| v1::Consequence {
            kind: Kind::DataLeavesRegion.into(),
            object: object.to_owned(),
            ..Default::default()
        });
        let states = [snapshot(&[Active]), snapshot(&[Active, Active]), snapshot(&[])];
        for (before, after) in states.iter().zip(&states[1..]) {
            assert_eq!(before.check_gains(after, &predicted), Ok(true));
            assert!(before.check_gains(after, &predicted[..1]).is_err());
            assert!(before.check_lock(after).is_err() && before.check_unchanged(after).is_err());
            assert!(!before.has_background_change(after));
        }
    }

    #[test]
    fn an_erasure_is_a_background_change() {
        let (before, after) = (snapshot(&[Active, Draining]), snapshot(&[Active, Erasing]));
        assert!(before.has_background_change(&after) && !after.has_background_change(&after));
        assert_eq!(before.check_unchanged(&after), Ok(()));
        assert_eq!((before.check_lock(&after), before.check_gains(&after, &[])), (Ok(true), Ok(false)));
    }
}
