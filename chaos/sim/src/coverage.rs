//! Coverage counters for a simulation run: how often each fault was injected, and how often each branch of the
//! production state machines ran.

use std::borrow::Cow;
use std::collections::BTreeMap;

/// Counters by name. Names have the form `kind: description`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    counts: BTreeMap<Cow<'static, str>, u64>,
}

impl Coverage {
    /// Increments a counter.
    pub fn record_hit(&mut self, name: impl Into<Cow<'static, str>>) {
        self.add(name, 1);
    }

    pub fn add(&mut self, name: impl Into<Cow<'static, str>>, count: u64) {
        if count > 0 {
            *self.counts.entry(name.into()).or_default() += count;
        }
    }

    pub fn count(&self, name: &str) -> u64 {
        self.counts.get(name).copied().unwrap_or(0)
    }

    /// Adds the counters of another simulation run.
    pub fn merge(&mut self, other: &Self) {
        for (name, count) in &other.counts {
            self.add(name.clone(), *count);
        }
    }

    /// Iterates over the counters in name order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, u64)> {
        self.counts.iter().map(|(name, count)| (name.as_ref(), *count))
    }
}
