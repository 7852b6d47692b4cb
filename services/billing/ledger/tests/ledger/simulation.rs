//! Tests that totals stay exact and no alarm is raised despite the faults that [`SimCluster`] injects.

use std::collections::BTreeMap;

use meridian_ledger::Books;
use meridian_rating::{Counted, Meter};
use meridian_types::{Boot, NodeId, RegionId, TenantId};
use meridian_wire::v1::usage_frame::Frame;

use crate::kit::*;
use crate::world::{BEGIN, STREAMS, Site, World, tenant_of};

fn folded(world: &World) -> Ledger {
    let mut ledger = Ledger::default();
    for (origin, _, value) in world.sites.iter().flat_map(|site| site.log.events()) {
        ledger.write_value(origin, &value);
    }
    ledger
}

fn used(books: &Books, region: RegionId, meter: Meter, tenants: &[u32], months: &[u64]) -> u64 {
    let rows = tenants
        .iter()
        .flat_map(|tenant| months.iter().flat_map(|at| books.days(TenantId(*tenant), month(*at))));
    let rows = rows.filter(|row| (row.region, row.meter) == (region, meter));
    rows.flat_map(|row| row.days).sum::<Counted>().try_into().unwrap()
}

/// Returns the bytes appended to a tenant's local or mirrored lanes since metering began.
fn grown(site: &Site, tenant: u32, own: bool) -> u64 {
    let lanes = site
        .lanes
        .iter()
        .filter(|((origin, _), lane)| lane.tenant == tenant && (origin.region == site.origin.region) == own);
    let grown = lanes.map(|((origin, stream), lane)| {
        let first_read = site.log.frames.iter().find_map(|(_, _, frame)| match &frame.frame {
            Some(Frame::Readings(look)) if look.origin == Some((*origin).into()) => {
                look.lanes.iter().find(|it| it.stream == *stream)
            }
            _ => None,
        });
        lane.bytes - if lane.predates { first_read.unwrap().bytes } else { 0 }
    });
    grown.sum()
}

/// Returns the egress that killed boots counted but never reported to the log.
fn unreported(world: &World, site: &Site) -> u64 {
    let mut reports = BTreeMap::new();
    for (_, _, frame) in &site.log.frames {
        if let Some(Frame::Counts(it)) = &frame.frame {
            reports.insert(
                (NodeId(it.node), Boot(it.boot), it.number),
                it.rows.iter().map(|row| row.egress_bytes).sum::<u64>(),
            );
        }
    }
    let killed = world.egress.iter().filter(|((region, node, boot), _)| {
        *region == site.origin.region && world.killed.contains(&(*node, *boot))
    });
    let reported = |node, boot| {
        reports.range((node, boot, 0)..=(node, boot, u64::MAX)).map(|(_, bytes)| bytes).sum::<u64>()
    };
    killed.map(|((_, node, boot), counted)| counted - reported(*node, *boot)).sum()
}

fn check(seed: u64, world: &World) -> Ledger {
    let ledger = folded(world);
    let (books, both) = (&ledger.books, [MARCH, APRIL]);
    for site in &world.sites {
        let region = site.origin.region;
        for tenant in [1, 2] {
            assert_eq!(
                used(books, region, Meter::Ingress, &[tenant], &both),
                grown(site, tenant, true),
                "seed {seed}"
            );
            assert_eq!(
                used(books, region, Meter::Transfer, &[tenant], &both),
                grown(site, tenant, false),
                "seed {seed}"
            );
            let living = site.lanes.values().filter(|lane| lane.tenant == tenant && lane.stream != 3);
            let kept: u64 = living.map(|lane| lane.kept_bytes).sum();
            assert_eq!(books.stored_bytes(TenantId(tenant), region), kept, "seed {seed}");
            let its = STREAMS.iter().filter(|(stream, ..)| tenant_of(*stream).0 == tenant);
            let lived: u64 = its.map(|(_, made, _)| (APRIL - BEGIN) / SECOND - made).sum();
            assert_eq!(used(books, region, Meter::Streams, &[tenant], &[MARCH]), lived, "seed {seed}");
        }
        let sent: u64 = world.egress.iter().filter(|(key, _)| key.0 == region).map(|(_, bytes)| bytes).sum();
        assert_eq!(
            used(books, region, Meter::Egress, &[1, 2], &both),
            sent - unreported(world, site),
            "seed {seed}"
        );
        assert!(books.watermark(region).0 >= APRIL + 30 * MINUTE, "seed {seed}");
    }
    assert_eq!(
        ledger.alarms(),
        [],
        "seed {seed}: {:#?}",
        both.map(|at| books.reconciliation(month(at)).differences)
    );
    ledger.check_laws();
    ledger
}

#[test]
fn restarts_new_leaders_and_a_region_that_is_cut_off_lose_nothing_and_make_no_difference() {
    for seed in 0..10 {
        let books = check(seed, &World::run(seed, false)).books;
        for at in [MARCH, APRIL] {
            assert_eq!(books.reconciliation(month(at)).differences, [], "seed {seed}");
        }
    }
}

#[test]
fn kills_and_a_restore_lose_only_what_killed_nodes_had_not_reported() {
    let (mut lost, mut reasons) = (0, Vec::new());
    for seed in 0..30 {
        let world = World::run(seed, true);
        let ledger = check(seed, &world);
        lost += world.sites.iter().map(|site| unreported(&world, site)).sum::<u64>();
        reasons.extend(ledger.adjustments().into_iter().map(|(.., reason)| reason));
        let named = [MARCH, APRIL].map(|at| ledger.books.reconciliation(month(at)).differences).concat();
        for (_, _, frame) in world.sites.iter().flat_map(|site| &site.log.frames) {
            let Some(Frame::Counts(report)) = &frame.frame else { continue };
            let boot = format!("boot {} of node {} ", report.boot, report.node);
            let is_named = named.iter().any(|said| said.message.starts_with(&boot));
            assert_eq!(
                is_named,
                world.killed.contains(&(NodeId(report.node), Boot(report.boot))),
                "seed {seed}: {boot}"
            );
        }
    }
    assert!(
        lost > 0 && reasons.contains(&"late") && reasons.contains(&"after a restore"),
        "the faults did not bite"
    );
}

#[test]
fn any_interleaving_of_lanes_gives_the_same_books() {
    for seed in 0..5 {
        let world = World::run(seed, true);
        let (whole, mut dice) = (folded(&world), Dice(seed));
        let mut lanes: Vec<_> = world.sites.iter().map(|site| site.log.events().into_iter()).collect();
        let mut books = Books::default();
        while lanes.iter().any(|lane| lane.len() > 0) {
            for (origin, offset, value) in
                lanes[dice.below(3) as usize].by_ref().take(dice.below(200) as usize)
            {
                (0..=dice.below(2)).for_each(|_| books.apply(origin, offset, &value).unwrap());
            }
        }
        assert!(books == whole.books, "seed {seed}");
    }
}
