//! Which reports of a region's nodes have been counted, and which are missing.

use std::collections::BTreeMap;

use meridian_types::{Boot, NodeId, Timestamp};
use meridian_wire::v1;

use crate::differences::{Check, Difference};
use crate::time::{MINUTE, after, spelled};

/// For how long a number may be missing before that is a difference.
const PATIENCE: u64 = 10 * MINUTE;

/// A set of numbers from 1, as the first and the last of each run.
#[derive(Clone, Debug, Default, PartialEq)]
struct Numbers(BTreeMap<u64, u64>);

impl Numbers {
    fn has(&self, number: u64) -> bool {
        self.0.range(..=number).next_back().is_some_and(|(_, last)| *last >= number)
    }

    /// Adds one that is above 0, and is not there.
    fn add(&mut self, number: u64) {
        let last = number.checked_add(1).and_then(|next| self.0.remove(&next)).unwrap_or(number);
        match self.0.range_mut(..number).next_back() {
            Some((_, end)) if *end == number - 1 => *end = last,
            _ => {
                self.0.insert(number, last);
            }
        }
    }

    fn highest(&self) -> u64 {
        self.0.last_key_value().map_or(0, |(_, last)| *last)
    }

    fn first_missing(&self) -> Option<u64> {
        let unbroken = self.0.get(&1).copied().unwrap_or(0);
        (unbroken < self.highest()).then(|| unbroken + 1)
    }

    fn missing(&self) -> u64 {
        self.highest() - self.0.iter().map(|(first, last)| last - first + 1).sum::<u64>()
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Reports {
    numbers: Numbers,
    /// By the highest of them.
    through: Timestamp,
    last: bool,
    /// Since when a number is missing, and whether a restore explains that.
    gap: Option<(Timestamp, bool)>,
    /// A window was sealed without them, and none has come since.
    missed: bool,
}

/// What a boot's first report says of the time before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arrival {
    /// Nothing new: the boot is known, or the one before it has told all.
    Seamless,
    /// The node has never reported.
    NewNode,
    /// The boot before has not said that it stops.
    AfterKill,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Boots {
    boots: BTreeMap<(NodeId, Boot), Reports>,
    /// Boot, number and clock of each node's newest report, whether or not its time was believed.
    clocks: BTreeMap<NodeId, (u64, u64, Timestamp)>,
}

impl Boots {
    pub fn hear(&mut self, report: &v1::NodeCounts) {
        let newest = self.clocks.entry(NodeId(report.node)).or_default();
        *newest = (*newest).max((report.boot, report.number, Timestamp(report.at_ms)));
    }

    /// Notes a report whose number is above 0. `None`: it has been counted before.
    pub fn count(
        &mut self,
        report: &v1::NodeCounts,
        through: Timestamp,
        now: Timestamp,
        restored: bool,
    ) -> Option<Arrival> {
        let (node, boot) = (NodeId(report.node), Boot(report.boot));
        let arrival = match self.boots.range((node, Boot(0))..=(node, boot)).next_back() {
            None => Arrival::NewNode,
            Some(((_, known), reports)) if *known == boot || (reports.last && known.0 + 1 == boot.0) => {
                Arrival::Seamless
            }
            Some(_) => Arrival::AfterKill,
        };
        let reports = self.boots.entry((node, boot)).or_default();
        if reports.numbers.has(report.number) {
            return None;
        }
        reports.numbers.add(report.number);
        if report.number == reports.numbers.highest() {
            reports.through = through;
        }
        reports.last |= report.last;
        // An old gap explains no new difference.
        reports.missed &= reports.gap.is_some();
        reports.gap = reports.numbers.first_missing().map(|_| reports.gap.unwrap_or((now, restored)));
        Some(arrival)
    }

    /// Whether windows through that time lack reports of a boot that no earlier seal has lacked, or a number is missing.
    pub fn misses(&mut self, through: Timestamp) -> bool {
        let mut any = false;
        for reports in self.boots.values_mut() {
            if reports.gap.is_some() || (!reports.last && reports.through < through) {
                any |= !std::mem::replace(&mut reports.missed, true);
            }
        }
        any
    }

    fn newest(&self, node: NodeId) -> Option<&Reports> {
        self.boots.range((node, Boot(0))..=(node, Boot(u64::MAX))).next_back().map(|(_, reports)| reports)
    }

    /// The node has nothing more to say of the time before this.
    pub fn through(&self, node: NodeId) -> Timestamp {
        self.newest(node).map(|reports| reports.through).unwrap_or_default()
    }

    pub fn has_stopped(&self, node: NodeId) -> bool {
        self.newest(node).is_some_and(|reports| reports.last)
    }

    /// What the node's clock said in its newest report.
    pub fn clock(&self, node: NodeId) -> Option<Timestamp> {
        self.clocks.get(&node).map(|(_, _, clock)| *clock)
    }

    /// What is missing now. It is gone from here when it comes.
    pub fn differences(&self, now: Timestamp, watermark: Timestamp, tell: &mut dyn FnMut(Difference)) {
        for (&(node, boot), reports) in &self.boots {
            let is_over = self.newest(node).is_some_and(|newest| !std::ptr::eq(newest, reports));
            let is_lost = !reports.last && (is_over || reports.through < watermark);
            if let (Some((since, restored)), Some(first)) = (reports.gap, reports.numbers.first_missing())
                && now >= after(since, PATIENCE)
            {
                let cause = if restored { "were lost in a restore" } else { "are missing" };
                let message = format!(
                    "usage reports of node {node} (boot {boot}) {cause}: {} in total, starting at report \
                     {first}. The egress and requests in those reports are not billed",
                    reports.numbers.missing()
                );
                let difference = Difference::alarm(Check::Reports, since, message);
                tell(Difference { node: Some(node), alarm: !restored && !is_lost, ..difference });
            }
            if is_lost {
                let what = if is_over { "ended without a final report" } else { "has stopped reporting" };
                let message = format!(
                    "boot {boot} of node {node} {what}. That boot's egress and requests after {} are not billed",
                    spelled(reports.through)
                );
                tell(Difference {
                    node: Some(node),
                    ..Difference::explained(Check::Reports, reports.through, message)
                });
            }
        }
    }
}
