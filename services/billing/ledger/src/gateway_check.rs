//! Compares the ingress bytes that gateways counted for a stream with the bytes in the stream's log.
//!
//! The two report at different times, so they are compared in periodic rounds. Bytes that one side has reported in a
//! round must be reported by the other side by the next round. The next round starts only when all nodes and shards
//! have reported past the time of the previous round. A mismatch is tolerated once found, so it is reported only once.
//!
//! While a stream receives events, new traffic hides any mismatch smaller than one round's bytes, which may then
//! surface long after its cause. A known cause therefore grants the stream an allowance for the most bytes that could
//! be hidden.

use meridian_rating::Counted;
use meridian_types::{StreamId, TenantId, Timestamp};

use crate::differences::{RecentDiscrepancies, ReconciliationCheck, UsageDiscrepancy};
use crate::time::{MINUTE_MS, add_ms};

/// Minimum time between comparisons of gateway and log totals. It exceeds both the delay between a batch's commit and
/// its response, and the expected clock skew.
const MIN_COMPARISON_INTERVAL_MS: u64 = 2 * MINUTE_MS;
/// Number of gateway-to-log comparisons for which a known cause, such as a restore, excuses mismatches. The cause may
/// take two comparisons to reach the totals, which are evaluated one comparison later.
const EXEMPT_ROUNDS: u8 = 3;

/// The mismatch between gateway and log totals that a known cause excuses, in bytes, even if the mismatch shows up
/// later.
#[derive(Clone, Copy, Debug, PartialEq)]
struct MismatchAllowance {
    bytes: Counted,
    exemption: MismatchExemption,
}

/// The ingress bytes of one stream in one region since metering began.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct IngressTotals {
    pub logged_bytes: Counted,
    pub gateway_bytes: Counted,
    /// Bytes by which the log may exceed the gateways' count: publishes with an unknown outcome, plus mismatches
    /// already reported.
    pub allowed_excess_bytes: Counted,
    allowed_deficit_bytes: Counted,
}

impl IngressTotals {
    /// Returns `[excess, deficit]` in bytes. The excess is the log total of `self` beyond the gateway total of `other`.
    /// The deficit is the gateway total of `self` beyond the log total of `other`.
    fn discrepancy(&self, other: &Self) -> [Counted; 2] {
        [
            self.logged_bytes.saturating_sub(other.gateway_bytes + other.allowed_excess_bytes),
            self.gateway_bytes.saturating_sub(other.logged_bytes + other.allowed_deficit_bytes),
        ]
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct IngressBalance {
    pub current_totals: IngressTotals,
    /// The stream's ingress totals at the previous comparison round.
    previous_totals: IngressTotals,
    /// The excused bytes for an excess in the log and for a deficit, in that order.
    allowances: [Option<MismatchAllowance>; 2],
    /// Whether the stream existed before metering began.
    pub predates_metering: bool,
    /// Whether the stream must be checked in the next comparison round.
    pub is_queued: bool,
}

/// A known reason for gateways and the log to differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MismatchExemption {
    /// Metering has just begun, and gateways and shards start counting an existing stream at different moments. The
    /// resulting mismatch is not reported.
    MeteringStart,
    Restore,
    NodeMissing,
    /// A node's first usage report is not from its first boot, so an earlier boot may have been killed before
    /// reporting. This is common when metering begins.
    EarlierBoots,
}

impl MismatchExemption {
    const ALL: [Self; 4] = [Self::MeteringStart, Self::Restore, Self::NodeMissing, Self::EarlierBoots];

    /// Returns whether this cause explains the log having more bytes than the gateways counted, and whether it explains
    /// fewer.
    fn explains(self, predates_metering: bool) -> [bool; 2] {
        match self {
            Self::MeteringStart => [predates_metering; 2],
            Self::Restore => [true; 2],
            Self::NodeMissing | Self::EarlierBoots => [true, false],
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct GatewayCheck {
    /// For each [`MismatchExemption`], the number of gateway-to-log comparisons for which it still applies.
    exempt_rounds: [u8; 4],
    /// When gateway and log totals were last compared.
    last_round_at: Timestamp,
}

impl GatewayCheck {
    pub fn add_exemption(&mut self, exemption: MismatchExemption) {
        self.exempt_rounds[exemption as usize] = EXEMPT_ROUNDS;
    }

    /// Starts a comparison round if one is due. All shards must have been read up to `through`.
    pub fn start_round(&mut self, through: Timestamp, now: Timestamp) -> Option<ComparisonRound> {
        // Keep the last comparison time out of the future, in case clocks were set back.
        self.last_round_at = self.last_round_at.min(now);
        if through < add_ms(self.last_round_at, MIN_COMPARISON_INTERVAL_MS) {
            return None;
        }
        let exemptions = MismatchExemption::ALL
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
    /// When the gateway and log totals being compared were taken.
    totals_taken_at: Timestamp,
    exemptions: Vec<MismatchExemption>,
    /// The log's excess and deficit in bytes across all streams, by the [`MismatchExemption`] that explains them.
    explained_bytes: [[Counted; 2]; 4],
}

impl ComparisonRound {
    pub fn evaluate(
        &mut self,
        stream: (TenantId, StreamId),
        balance: &mut IngressBalance,
        differences: &mut RecentDiscrepancies,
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
                *allowance = Some(MismatchAllowance { bytes, exemption });
            }
            if let Some(MismatchAllowance { bytes, exemption }) = allowance {
                let excused_bytes = discrepancy[side].min(*bytes);
                self.explained_bytes[*exemption as usize][side] += excused_bytes;
                unexplained_bytes[side] -= excused_bytes;
                *bytes -= excused_bytes;
            }
            // Drop the allowance once it is used up or the stream is idle, because only new traffic can hide a
            // mismatch.
            allowance.take_if(|allowance| is_idle || allowance.bytes == 0);
        }
        current_totals.allowed_excess_bytes += discrepancy[0];
        current_totals.allowed_deficit_bytes += discrepancy[1];
        *previous_totals = *current_totals;
        *is_queued = current_totals.discrepancy(current_totals) != [0; 2] || *allowances != [None; 2];

        let mut raise_alarm = |message| {
            differences.push(UsageDiscrepancy {
                stream: Some(stream),
                ..UsageDiscrepancy::alarm(ReconciliationCheck::Gateways, self.totals_taken_at, message)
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

    pub fn finish(self, differences: &mut RecentDiscrepancies) {
        let causes = [
            (MismatchExemption::Restore, "the region was restored"),
            (MismatchExemption::NodeMissing, "some usage reports of a node are missing"),
        ];
        for (exemption, cause) in causes {
            let [excess, deficit] = self.explained_bytes[exemption as usize];
            if excess > 0 || deficit > 0 {
                let message = format!(
                    "the stored and published byte counts differ because {cause}: {excess} bytes were \
                     stored but not counted as published, and {deficit} bytes were counted as published \
                     but not stored. The stored bytes are billed"
                );
                differences.push(UsageDiscrepancy::explained(
                    ReconciliationCheck::Gateways,
                    self.totals_taken_at,
                    message,
                ));
            }
        }
    }
}
