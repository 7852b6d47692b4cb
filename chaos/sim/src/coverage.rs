//! Counts how often each fault and each branch of the cores occurred, to show what a run exercised.

use std::borrow::Cow;
use std::collections::BTreeMap;

/// Counters by name. Names have the form `kind: description`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    counts: BTreeMap<Cow<'static, str>, u64>,
}

impl Coverage {
    /// Increments a counter.
    pub fn met(&mut self, what: impl Into<Cow<'static, str>>) {
        self.add(what, 1);
    }

    pub fn add(&mut self, what: impl Into<Cow<'static, str>>, times: u64) {
        if times > 0 {
            *self.counts.entry(what.into()).or_default() += times;
        }
    }

    pub fn of(&self, what: &str) -> u64 {
        self.counts.get(what).copied().unwrap_or(0)
    }

    /// Adds the counters of another history.
    pub fn merge(&mut self, other: &Self) {
        for (what, times) in &other.counts {
            self.add(what.clone(), *times);
        }
    }

    /// Iterates over the counters in name order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, u64)> {
        self.counts.iter().map(|(name, times)| (name.as_ref(), *times))
    }
}
