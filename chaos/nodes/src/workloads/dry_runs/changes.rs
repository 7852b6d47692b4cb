//! Chooses lists of valid and invalid changes. They use few names, so that they depend on each other.
//!
//! They create nothing that a failover would move, and never name the region that another workload adds and removes.

use std::fmt::Debug;

use meridian_sdk::{Rpc, v1};
use rand::{random_bool, random_range};

use super::snapshot::Snapshot;

pub struct Change {
    pub call: v1::ProposedChange,
    pub description: String,
}

impl Change {
    fn new(request: &(impl Rpc + Debug)) -> Self {
        Self { call: v1::ProposedChange::new(request), description: format!("{request:?}") }
    }
}

/// A list for a new tenant that reaches every check: it lifts a restriction with and without a lock.
pub fn lock_and_widen(tenant: &str, region: &str) -> Vec<Change> {
    vec![
        create_tenant(tenant),
        set_regions(tenant, vec![region.to_owned()]),
        create_stream(tenant, v1::StreamSettings { partitions: 1, ..Default::default() }),
        set_lock(tenant, true),
        set_regions(tenant, Vec::new()),
        set_lock(tenant, false),
        set_regions(tenant, Vec::new()),
    ]
}

pub fn random_changes(tenant: &str, regions: &[&str], snapshot: &Snapshot) -> Vec<Change> {
    let mut changes = Vec::new();
    if !snapshot.has_streams() {
        changes.push(create_tenant(tenant));
        if random_bool(0.6) {
            changes.push(set_regions(tenant, random_regions(regions)));
            changes.extend(random_bool(0.5).then(|| set_lock(tenant, true)));
        }
        changes.push(create_stream(tenant, random_settings(regions)));
    }
    changes.extend((0..random_range(2..=5_usize)).map(|_| random_change(tenant, regions)));
    changes
}

fn random_change(tenant: &str, regions: &[&str]) -> Change {
    let (stream, group) = (Some(random_stream(tenant)), "readers".to_owned());
    match random_range(0..18_u32) {
        0..3 => set_regions(tenant, random_regions(regions)),
        3..5 => set_lock(tenant, random_bool(0.6)),
        5..8 => create_stream(tenant, random_settings(regions)),
        8..12 => Change::new(&v1::UpdateStreamRequest {
            stream,
            settings: Some(random_settings(regions)),
            expected_version: if random_bool(0.3) { random_range(1..=2_u64) } else { 0 },
            has_min_regions: random_bool(0.5),
            ..Default::default()
        }),
        12..14 => Change::new(&v1::DeleteStreamRequest { stream, ..Default::default() }),
        14 => Change::new(&v1::CreateGroupRequest { stream, group, ..Default::default() }),
        15 => Change::new(&v1::PutQueueRequest { stream, group, ..Default::default() }),
        16 => Change::new(&v1::DeleteGroupRequest { stream, group }),
        _ => Change::new(&v1::DeleteTenantRequest { name: tenant.to_owned() }),
    }
}

fn create_tenant(tenant: &str) -> Change {
    Change::new(&v1::CreateTenantRequest { name: tenant.to_owned() })
}

fn set_regions(tenant: &str, regions: Vec<String>) -> Change {
    Change::new(&v1::SetTenantRegionsRequest { name: tenant.to_owned(), regions, move_streams: false })
}

fn set_lock(tenant: &str, regions_locked: bool) -> Change {
    Change::new(&v1::SetTenantRegionsLockRequest { name: tenant.to_owned(), regions_locked })
}

fn create_stream(tenant: &str, settings: v1::StreamSettings) -> Change {
    let stream = Some(random_stream(tenant));
    Change::new(&v1::CreateStreamRequest { stream, settings: Some(settings), ..Default::default() })
}

fn random_stream(tenant: &str) -> v1::StreamRef {
    let name = if random_bool(0.85) { "orders" } else { "returns" };
    v1::StreamRef { tenant: tenant.to_owned(), stream: name.to_owned() }
}

/// An empty list means all regions.
fn random_regions(regions: &[&str]) -> Vec<String> {
    let existing = regions.iter().copied().filter(|_| random_bool(0.55));
    existing.chain(random_bool(0.05).then_some("nowhere")).map(String::from).collect()
}

fn random_settings(regions: &[&str]) -> v1::StreamSettings {
    v1::StreamSettings {
        partitions: if random_bool(0.05) { 0 } else { 1 + u32::from(random_bool(0.2)) },
        // Less than a minute is invalid.
        retention_ms: random_bool(0.2).then(|| random_range(0..300_000_u64)),
        min_regions: if random_bool(0.15) { 2 } else { 0 },
        deletion_protection: random_bool(0.3).then(|| random_bool(0.5)),
        regions: random_bool(0.6).then(|| v1::StreamRegions { names: random_regions(regions) }),
        ..Default::default()
    }
}
