//! The result of comparing a shard with the other regions' copies, and when it still applies. Performs no I/O.

use meridian_metadata::catalog::Catalog;
use meridian_shard::ShardTotals;
use meridian_types::{Origin, ShardId, Timestamp};

/// The regions with which a shard is compared. A comparison is void once they change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SurveyScope {
    /// The current incarnations of the other regions that may store the shard.
    pub holders: Vec<Origin>,
    /// Whether the shard's unmirrored events count in `AtRisk.events`. Those of a shard that is restricted to this
    /// region do not, because they would hide the real lag.
    pub has_backlog: bool,
}

impl SurveyScope {
    pub fn of(catalog: &Catalog, local: Origin, shard: ShardId) -> Self {
        let mut holders: Vec<Origin> = catalog.event_storing_regions().map(|row| row.origin()).collect();
        holders.retain(|holder| holder.region != local.region);
        let is_only_region = holders.is_empty();
        holders.retain(|holder| catalog.may_store_shard(holder.region, shard.no));
        Self { has_backlog: shard.origin == local && (is_only_region || !holders.is_empty()), holders }
    }

    /// Whether all of the shard's events count in `AtRisk.events`, as they do in a cluster of one region.
    pub fn is_all_backlog(&self) -> bool {
        self.has_backlog && self.holders.is_empty()
    }
}

#[derive(Clone, Debug)]
pub(crate) struct ShardSurvey {
    pub scope: SurveyScope,
    pub started_at: Timestamp,
    pub totals_at_start: ShardTotals,
    /// `None` if unknown.
    pub sole_copies: Option<ShardTotals>,
}

impl ShardSurvey {
    /// Returns the sole copies of a shard that now has `scope` and `totals`, or `None` if they are unknown.
    pub fn sole_copies_now(&self, scope: &SurveyScope, totals: ShardTotals) -> Option<ShardTotals> {
        let mut sole = self.sole_copies.filter(|_| self.scope == *scope)?;
        if scope.holders.is_empty() {
            sole.event_count += totals.event_count.saturating_sub(self.totals_at_start.event_count);
            sole.payload_bytes += totals.payload_bytes.saturating_sub(self.totals_at_start.payload_bytes);
        }
        Some(sole)
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, RegionId};

    use super::*;

    #[test]
    fn survey_follows_new_events_and_is_void_once_the_regions_change() {
        let totals = |event_count| ShardTotals { event_count, payload_bytes: 0 };
        let count = |then: Vec<Origin>, now: Vec<Origin>| {
            let scope = |holders| SurveyScope { holders, has_backlog: false };
            let survey = ShardSurvey {
                scope: scope(then),
                started_at: Timestamp(0),
                totals_at_start: totals(10),
                sole_copies: Some(totals(4)),
            };
            survey.sole_copies_now(&scope(now), totals(13)).map(|sole| sole.event_count)
        };
        let eu = Origin::first(RegionId(2));
        assert_eq!(count(vec![], vec![]), Some(7));
        assert_eq!(count(vec![eu], vec![eu]), Some(4));
        assert_eq!(count(vec![eu], vec![]), None, "eu was removed");
        assert_eq!(
            count(vec![eu], vec![Origin { incarnation: Incarnation(2), ..eu }]),
            None,
            "eu was restored"
        );
    }
}
