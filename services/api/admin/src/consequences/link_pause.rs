//! Works out which readers and writers a link's pause stops.
//!
//! A pause holds back all frames of its origin, also through relays. These include the cuts and votes of ordered streams,
//! but not the durable positions that acknowledge a publish.

use std::collections::BTreeSet;

use meridian_metadata::catalog::{Catalog, FailoverDomain, StreamRow, majority_of_domain, regions_of_domain};
use meridian_reads::residency::stores_stream;
use meridian_types::home::StreamHome;
use meridian_types::{RegionId, TenantId, Timestamp};
use meridian_wire::v1::{self, consequence::Kind};

use super::change::Change;
use super::report::{Object, Report, region_names};
use super::residency::Residency;

pub(super) fn compare(Change { before, after }: Change<'_>, now: Timestamp, report: &mut Report) {
    for from in after.event_storing_regions().map(|row| row.id) {
        for to in after.event_storing_regions().map(|row| row.id) {
            let pause = after.link_settings(from, to).pause;
            if pause.is_some() && pause != before.link_settings(from, to).pause {
                PausedLink { catalog: after, from, to, now }.report_effects(report);
            }
        }
    }
}

/// A link that is assumed to be paused, in addition to those that the catalog has paused at `now`.
pub(crate) struct PausedLink<'a> {
    pub catalog: &'a Catalog,
    pub from: RegionId,
    pub to: RegionId,
    pub now: Timestamp,
}

impl PausedLink<'_> {
    /// Whether `to` gets the new frames of `from`. A region always has its own.
    fn reaches(&self, from: RegionId, to: RegionId) -> bool {
        (from, to) != (self.from, self.to) && !self.catalog.link_settings(from, to).is_paused(self.now)
    }

    /// Whether the stream's events cross the link.
    pub fn carries(&self, stream: &StreamRow) -> bool {
        stores_stream(self.catalog, self.from, stream) && stores_stream(self.catalog, self.to, stream)
    }

    /// Whether too few regions are left to acknowledge the origin's publishes to `stream`.
    pub fn blocks_publishes(&self, stream: &StreamRow) -> bool {
        let regions = self.catalog.active_regions();
        let receivers = regions
            .filter(|row| stores_stream(self.catalog, row.id, stream) && self.reaches(self.from, row.id));
        stream.settings.min_regions > 1 && receivers.count() < stream.settings.min_regions as usize
    }

    /// Describes what the pause does to a failover domain, if its writes cross the link.
    pub fn consequence_for_domain(&self, domain: &FailoverDomain) -> Option<v1::Consequence> {
        let regions = regions_of_domain(self.catalog, domain.tenant);
        if !regions.contains(&self.from) || !regions.contains(&self.to) {
            return None;
        }
        let copies = regions.iter().filter(|id| self.reaches(self.from, **id)).count() as u32;
        let (kind, effect) = match copies.checked_sub(majority_of_domain(self.catalog, domain.tenant)) {
            None if regions.len() == 2 => (Kind::GuaranteeWeakened, "is out of sync and cannot fail over"),
            None => (Kind::ClientsStopped, "cannot acknowledge writes"),
            Some(0) => (Kind::GuaranteeWeakened, "cannot acknowledge writes if another region fails"),
            Some(_) => return None,
        };
        let (kind, condition) = if domain.home.region == self.from {
            (kind, String::new())
        } else {
            (
                Kind::GuaranteeWeakened,
                format!(", once its home has moved to {}", region_names(self.catalog, [self.from])),
            )
        };
        let object = format!("tenant {}", self.catalog.tenant(domain.tenant)?.name);
        let message = format!("during the pause, {object} {effect}{condition}");
        Some(v1::Consequence { kind: kind.into(), object, message })
    }

    fn report_effects(&self, report: &mut Report) {
        let catalog = self.catalog;
        for consequence in catalog.homes().domains().filter_map(|domain| self.consequence_for_domain(domain))
        {
            report.push(consequence);
        }
        let [from, to] = [self.from, self.to].map(|id| region_names(catalog, [id]));
        for row in catalog.streams().filter(|row| row.tenant != TenantId::SYSTEM && self.carries(row)) {
            let mut effects = match catalog.homes().home_of_any_stream(row.id) {
                Some(home) if home.is_ordered() => self.effects_on_order(row, home),
                Some(home) if home.origin.region == self.from => {
                    vec![format!("deliver no new events in {to}")]
                }
                Some(_) => continue,
                None => Vec::new(),
            };
            if self.blocks_publishes(row) {
                effects.push(format!("miss min-regions and acknowledge no publishes in {from}"));
            }
            for effect in effects {
                report.add(
                    Kind::ClientsStopped,
                    &Object::stream(catalog, row),
                    format!("{effect} during the pause"),
                );
            }
        }
    }

    /// Follows `meridian_order::next_order_record` and `decided_cut_count`, which see only the mirrored order lanes.
    fn effects_on_order(&self, stream: &StreamRow, order: &StreamHome) -> Vec<String> {
        let home = order.origin.region;
        // Whether `observer` has the frames of `source`, and learns that a majority of the voters has them.
        let is_confirmed = |source: RegionId, observer: RegionId| {
            let voters = order.voters.iter().map(|voter| voter.region);
            let confirming =
                voters.filter(|voter| self.reaches(source, *voter) && self.reaches(*voter, observer));
            self.reaches(source, observer) && confirming.count() > order.voters.len() / 2
        };
        let regions = Residency::of(self.catalog, stream.shard_set_shards).storing;
        let unordered: BTreeSet<RegionId> =
            regions.iter().copied().filter(|origin| !is_confirmed(*origin, home)).collect();
        let waiting: BTreeSet<RegionId> =
            regions.iter().copied().filter(|reader| !is_confirmed(home, *reader)).collect();
        if unordered == regions || waiting == regions {
            return vec!["deliver no new events in any region".to_owned()];
        }
        [
            ("deliver no new events in", waiting),
            ("hold back, in every region, the events published in", unordered),
        ]
        .into_iter()
        .filter(|(_, regions)| !regions.is_empty())
        .map(|(effect, regions)| format!("{effect} {}", region_names(self.catalog, regions)))
        .collect()
    }
}
