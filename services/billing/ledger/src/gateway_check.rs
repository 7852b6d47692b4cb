//! Compares the ingress that gateways counted for a stream with the bytes in its lanes.
//!
//! The two sides report at different times, so they are compared in rounds: bytes that one side reported by a round
//! must be reported by the other side by the next. That round starts only when everyone has reported through a time
//! after the first. A difference is tolerated once found, so it is reported only once.
//!
//! While a stream receives events, a difference smaller than one round's bytes is masked and may surface long after its
//! cause. An exemption therefore leaves the stream an allowance for the most that could be masked.

use meridian_rating::Counted;
use meridian_types::{StreamId, TenantId, Timestamp};

use crate::differences::{Difference, Differences, ReconciliationCheck};
use crate::time::{MINUTE_MS, add_ms};

/// Minimum time between comparisons of gateway and log totals. It exceeds both the delay between a batch's commit and
/// its response, and the expected clock skew.
const MIN_COMPARISON_INTERVAL_MS: u64 = 2 * MINUTE_MS;
/// Number of comparison rounds for which an exemption lasts. Its cause may take two rounds to reach the totals, which
/// are evaluated one round later.
const EXEMPT_ROUNDS: u8 = 3;

/// Bytes of mismatch between gateway and log totals that an exemption excuses, even if the mismatch shows up later.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Allowance {
    bytes: Counted,
    exemption: Exemption,
}

/// The ingress bytes of one stream in one region since metering began.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct IngressTotals {
    pub logged_bytes: Counted,
    pub gateway_bytes: Counted,
    /// Bytes by which the log may exceed the gateways' count: publishes with an unknown outcome, plus mismatches
    /// already reported.
    pub allowed_excess: Counted,
    allowed_deficit: Counted,
}

impl IngressTotals {
    /// Returns `[excess, deficit]` in bytes: how far this log total exceeds the gateway total of `other`, and how far
    /// this gateway total exceeds the log total of `other`.
    fn discrepancy(&self, other: &Self) -> [Counted; 2] {
        [
            self.logged_bytes.saturating_sub(other.gateway_bytes + other.allowed_excess),
            self.gateway_bytes.saturating_sub(other.logged_bytes + other.allowed_deficit),
        ]
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct IngressBalance {
    pub current_totals: IngressTotals,
    /// The stream's ingress totals at the previous comparison round.
    previous_totals: IngressTotals,
    /// The excused bytes for an excess in the log and for a deficit, in that order.
    allowances: [Option<Allowance>; 2],
    /// Whether the stream existed before metering began.
    pub predates_metering: bool,
    /// Whether the stream must be checked in the next comparison round.
    pub is_queued: bool,
}

/// A known reason for gateways and the log to differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exemption {
    /// Metering has just begun, and gateways and shards start counting an existing stream at different moments. The
    /// resulting mismatch is not reported.
    Start,
    Restore,
    NodeMissing,
    /// A node's first usage report is not from its first boot, so an earlier boot may have been killed before
    /// reporting. This is common when metering begins.
    EarlierBoots,
}

impl Exemption {
    const ALL: [Self; 4] = [Self::Start, Self::Restore, Self::NodeMissing, Self::EarlierBoots];

    /// Returns whether the exemption explains an excess, and whether it explains a deficit.
    fn explains(self, predates_metering: bool) -> [bool; 2] {
        match self {
            Self::Start => [predates_metering; 2],
            Self::Restore => [true; 2],
            Self::NodeMissing | Self::EarlierBoots => [true, false],
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct GatewayCheck {
    /// For each [`Exemption`], the number of comparison rounds for which it still applies.
    exempt_rounds: [u8; 4],
    /// When gateway and log totals were last compared.
    last_round_at: Timestamp,
}

impl GatewayCheck {
    pub fn add_exemption(&mut self, exemption: Exemption) {
        self.exempt_rounds[exemption as usize] = EXEMPT_ROUNDS;
    }

    /// Starts a comparison round if one is due. All shards must have been read up to `through`.
    pub fn start_round(&mut self, through: Timestamp, now: Timestamp) -> Option<ComparisonRound> {
        // Keep the last comparison time out of the future, in case clocks were set back.
        self.last_round_at = self.last_round_at.min(now);
        if through < add_ms(self.last_round_at, MIN_COMPARISON_INTERVAL_MS) {
            return None;
        }
        let exemptions = Exemption::ALL
            .into_iter()
            .filter(|exemption| self.exempt_rounds[*exemption as usize] > 0)
            .collect();
        self.exempt_rounds = self.exempt_rounds.map(|rounds| rounds.saturating_sub(1));
        Some(ComparisonRound {
            totals_taken_at: std::mem::replace(&mut self.last_round_at, now),
            exemptions,
            explained_bytes: [[0; 2]; 4],
        })
    }
}

pub(crate) struct ComparisonRound {
    /// The time at which the evaluated totals were taken.
    totals_taken_at: Timestamp,
    exemptions: Vec<Exemption>,
    /// The excess and deficit of all streams, by the [`Exemption`] that explains them.
    explained_bytes: [[Counted; 2]; 4],
}

impl ComparisonRound {
    pub fn evaluate(
        &mut self,
        stream: (TenantId, StreamId),
        balance: &mut IngressBalance,
        differences: &mut Differences,
    ) {
        let IngressBalance { current_totals, previous_totals, allowances, predates_metering, is_queued } =
            balance;
        let (discrepancy, max_masked_bytes, is_idle) = (
            previous_totals.discrepancy(current_totals),
            current_totals.discrepancy(previous_totals),
            current_totals == previous_totals,
        );
        let mut unexplained_bytes = discrepancy;
        for (side, allowance) in allowances.iter_mut().enumerate() {
            if let Some(&exemption) =
                self.exemptions.iter().find(|exemption| exemption.explains(*predates_metering)[side])
            {
                let bytes = max_masked_bytes[side]
                    .max(discrepancy[side])
                    .max(allowance.map_or(0, |allowance| allowance.bytes));
                *allowance = Some(Allowance { bytes, exemption });
            }
            if let Some(Allowance { bytes, exemption }) = allowance {
                let explained = discrepancy[side].min(*bytes);
                self.explained_bytes[*exemption as usize][side] += explained;
                unexplained_bytes[side] -= explained;
                *bytes -= explained;
            }
            // Drop the allowance once it is used up or the stream is idle, because only new traffic can hide a
            // mismatch.
            allowance.take_if(|allowance| is_idle || allowance.bytes == 0);
        }
        current_totals.allowed_excess += discrepancy[0];
        current_totals.allowed_deficit += discrepancy[1];
        *previous_totals = *current_totals;
        *is_queued = current_totals.discrepancy(current_totals) != [0; 2] || *allowances != [None; 2];

        let mut raise_alarm = |message| {
            differences.push(Difference {
                stream: Some(stream),
                ..Difference::alarm(ReconciliationCheck::Gateways, self.totals_taken_at, message)
            });
        };
        let [excess, deficit] = unexplained_bytes;
        if excess > 0 {
            raise_alarm(format!(
                "the stream contains {excess} bytes that no node counted as published; those bytes are \
                 billed, but are not attributed to a principal"
            ));
        }
        if deficit > 0 {
            raise_alarm(format!(
                "nodes acknowledged {deficit} published bytes that are not in the stream; those bytes \
                 are not billed"
            ));
        }
    }

    pub fn finish(self, differences: &mut Differences) {
        let causes = [
            (Exemption::Restore, "the region was restored"),
            (Exemption::NodeMissing, "some usage reports of a node are missing"),
        ];
        for (exemption, cause) in causes {
            let [excess, deficit] = self.explained_bytes[exemption as usize];
            if excess > 0 || deficit > 0 {
                let message = format!(
                    "the stored and published byte counts differ because {cause}: {excess} bytes were \
                     stored but not counted as published, and {deficit} bytes were counted as published \
                     but not stored. The stored bytes are billed"
                );
                differences.push(Difference::explained(
                    ReconciliationCheck::Gateways,
                    self.totals_taken_at,
                    message,
                ));
            }
        }
    }
}
