//! Creates one-way network partitions with nftables rules on the receiver, so that packets appear to be lost in
//! transit.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::Ipv4Addr;

use crate::net::{Place, enter};
use crate::shell::run_with_input;
use crate::trouble::Trouble;

/// The way in which traffic is blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cut {
    /// Packets are dropped silently.
    Drop,
    /// TCP packets are rejected with a reset, as by a firewall or a host whose process has exited.
    Reset,
}

/// All blocked directions of a cluster. Each change rewrites the receiver's whole table, so the rules cannot drift from
/// this state.
#[derive(Debug, Default)]
pub struct Cuts {
    by_receiver: BTreeMap<Place, BTreeSet<(Ipv4Addr, Cut)>>,
}

impl Cuts {
    /// Blocks traffic from `from` to `to`, in that direction only. `from` is the source address as `to` sees it.
    ///
    /// # Errors
    /// Returns [`ChaosError::Skip`] without `nft`.
    pub fn cut(&mut self, from: Ipv4Addr, to: Place, how: Cut) -> Result<(), Trouble> {
        let cuts = self.by_receiver.entry(to).or_default();
        cuts.insert((from, how));
        apply(to, cuts)
    }

    /// Unblocks traffic from `from` to `to`.
    ///
    /// # Errors
    /// See [`Firewall::block`].
    pub fn heal(&mut self, from: Ipv4Addr, to: Place) -> Result<(), Trouble> {
        let cuts = self.by_receiver.entry(to).or_default();
        cuts.retain(|(address, _)| *address != from);
        apply(to, cuts)
    }

    /// Removes all rules.
    ///
    /// # Errors
    /// See [`Firewall::block`].
    pub fn heal_all(&mut self) -> Result<(), Trouble> {
        for (to, _) in std::mem::take(&mut self.by_receiver) {
            apply(to, &BTreeSet::new())?;
        }
        Ok(())
    }
}

fn apply(to: Place, cuts: &BTreeSet<(Ipv4Addr, Cut)>) -> Result<(), Trouble> {
    let rules = table(cuts);
    enter(to, || run_with_input("nft", &["-f", "-"], &rules).map(|_| ()))
}

/// Renders the whole table, which `nft -f` applies atomically.
fn table(cuts: &BTreeSet<(Ipv4Addr, Cut)>) -> String {
    let mut text = String::from("table ip mlive {}\ndelete table ip mlive\n");
    if cuts.is_empty() {
        return text;
    }
    text.push_str("table ip mlive {\n chain in {\n  type filter hook input priority 0; policy accept;\n");
    for (from, how) in cuts {
        let _ = match how {
            Cut::Drop => writeln!(text, "  ip saddr {from} drop"),
            // Let incoming resets through: a reset is never answered with another, and those sent for the opposite
            // direction must arrive.
            Cut::Reset => writeln!(
                text,
                "  ip saddr {from} tcp flags & rst == 0 reject with tcp reset\n  ip saddr {from} meta l4proto != tcp drop"
            ),
        };
    }
    text.push_str(" }\n}\n");
    text
}
