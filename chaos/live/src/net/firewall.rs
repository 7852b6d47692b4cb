//! Creates one-way network partitions with nftables rules on the receiver, so that packets appear to be lost in
//! transit.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::Ipv4Addr;

use crate::error::ChaosError;
use crate::net::{NetHost, in_namespace};
use crate::shell::run_program_with_input;

/// The way in which traffic is blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BlockMode {
    /// Packets are dropped silently.
    Drop,
    /// TCP packets are rejected with a reset, as by a firewall or a host whose process has exited.
    Reset,
}

/// The traffic that is blocked between a cluster's hosts, per direction. Each change rewrites the receiving host's
/// whole nftables table, so the installed rules cannot drift from this state.
#[derive(Debug, Default)]
pub struct Firewall {
    blocked_sources: BTreeMap<NetHost, BTreeSet<(Ipv4Addr, BlockMode)>>,
}

impl Firewall {
    /// Blocks traffic from `from` to `to`, in that direction only. `from` is the source address as `to` sees it.
    ///
    /// # Errors
    /// Returns [`ChaosError::ScenarioSkipped`] without `nft`.
    pub fn block(&mut self, from: Ipv4Addr, to: NetHost, mode: BlockMode) -> Result<(), ChaosError> {
        let blocked_sources = self.blocked_sources.entry(to).or_default();
        blocked_sources.insert((from, mode));
        apply_firewall_rules(to, blocked_sources)
    }

    /// Unblocks traffic from `from` to `to`.
    ///
    /// # Errors
    /// See [`Firewall::block`].
    pub fn unblock(&mut self, from: Ipv4Addr, to: NetHost) -> Result<(), ChaosError> {
        let blocked_sources = self.blocked_sources.entry(to).or_default();
        blocked_sources.retain(|(address, _)| *address != from);
        apply_firewall_rules(to, blocked_sources)
    }

    /// Removes all rules.
    ///
    /// # Errors
    /// Fails if `nft` cannot apply the rules in a host's network namespace.
    pub fn unblock_all(&mut self) -> Result<(), ChaosError> {
        for (to, _) in std::mem::take(&mut self.blocked_sources) {
            apply_firewall_rules(to, &BTreeSet::new())?;
        }
        Ok(())
    }
}

fn apply_firewall_rules(to: NetHost, blocks: &BTreeSet<(Ipv4Addr, BlockMode)>) -> Result<(), ChaosError> {
    let rules = render_nft_table(blocks);
    in_namespace(to, || run_program_with_input("nft", &["-f", "-"], &rules).map(|_| ()))
}

/// Renders the whole table, which `nft -f` applies atomically.
fn render_nft_table(blocks: &BTreeSet<(Ipv4Addr, BlockMode)>) -> String {
    let mut text = String::from("table ip mlive {}\ndelete table ip mlive\n");
    if blocks.is_empty() {
        return text;
    }
    text.push_str("table ip mlive {\n chain in {\n  type filter hook input priority 0; policy accept;\n");
    for (from, mode) in blocks {
        let _ = match mode {
            BlockMode::Drop => writeln!(text, "  ip saddr {from} drop"),
            // Answer TCP packets with a reset, unless they are resets themselves. Incoming resets must pass, because
            // the rule that blocks the opposite direction sends them.
            BlockMode::Reset => writeln!(
                text,
                "  ip saddr {from} tcp flags & rst == 0 reject with tcp reset\n  ip saddr {from} meta l4proto != tcp drop"
            ),
        };
    }
    text.push_str(" }\n}\n");
    text
}
