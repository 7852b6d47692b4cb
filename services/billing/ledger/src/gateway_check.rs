//! Cross-checks metered ingress: compares the bytes that gateways counted for a stream with the bytes in the stream's
//! log.
//!
//! Gateways and shards report at different times, so their counts are compared in periodic rounds. Bytes that one side
//! has reported in a round must be reported by the other side by the next round. The next round starts only when all
//! nodes and shards have reported past the time of the previous round. Each mismatch is reported once, and is tolerated
//! in later rounds.
//!
//! While a stream receives events, new traffic hides any mismatch smaller than one round's bytes, so the mismatch may
//! surface long after its cause. After an expected cause of mismatches, such as a restore, the stream therefore gets an
//! allowance for the most bytes that could be hidden.

use meridian_rating::UsageQuantity;
use meridian_types::{StreamId, TenantId, Timestamp};

use crate::codec::{persist_enum, persist_struct};
use crate::differences::{RecentDiscrepancies, ReconciliationCheck, UsageDiscrepancy};
use crate::time::{MINUTE_MS, add_ms};

/// Minimum time between comparisons of gateway and log totals. This interval must exceed the expected clock skew, and
/// also the delay from a batch's commit to its response.
const MIN_COMPARISON_INTERVAL_MS: u64 = 2 * MINUTE_MS;
/// Number of comparisons between gateway and log totals during which a known cause, such as a restore, excuses
/// mismatches. The cause's effect can take two comparisons to appear in the totals, and those totals are evaluated in
/// the third.
const COMPARISONS_EXCUSED_PER_CAUSE: u8 = 3;

/// The number of bytes by which the gateway and log totals may differ because of a known cause. The allowance still
/// applies if the difference only appears later.
#[derive(Clone, Copy, Debug, PartialEq)]
struct ToleratedIngressMismatch {
    bytes: UsageQuantity,
    cause: KnownMismatchCause,
}

/// The ingress bytes of one stream in one region since metering began.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct IngressTotals {
    pub bytes_in_log: UsageQuantity,
    pub gateway_bytes: UsageQuantity,
    /// Bytes by which the log may exceed the gateways' count: publishes with an unknown outcome, plus mismatches
    /// already reported.
    pub allowed_log_excess_bytes: UsageQuantity,
    allowed_log_deficit_bytes: UsageQuantity,
}

impl IngressTotals {
    /// Compares the ingress bytes in the log with those counted by gateways, and returns `[excess, deficit]`.
    ///
    /// The excess is the amount by which the logged bytes of `self` exceed the gateway bytes of `other`. The deficit is
    /// the amount by which the gateway bytes of `self` exceed the logged bytes of `other`. Both exclude the difference
    /// that `other` allows.
    fn log_excess_and_deficit(&self, other: &Self) -> [UsageQuantity; 2] {
        [
            self.bytes_in_log.saturating_sub(other.gateway_bytes + other.allowed_log_excess_bytes),
            self.gateway_bytes.saturating_sub(other.bytes_in_log + other.allowed_log_deficit_bytes),
        ]
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct StreamIngressComparison {
    pub current_totals: IngressTotals,
    /// The stream's ingress totals at the previous comparison round.
    previous_totals: IngressTotals,
    /// The mismatch in bytes that has a known cause and is tolerated. Index 0 applies when the log counts more bytes
    /// than the gateways, and index 1 when the log counts fewer.
    tolerated_excess_and_deficit: [Option<ToleratedIngressMismatch>; 2],
    /// Whether the stream existed before metering began.
    pub predates_metering: bool,
    /// Whether the stream must be checked in the next comparison round.
    pub needs_comparison: bool,
}

/// A known reason why the bytes that gateways counted may differ from the bytes in the shards' logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KnownMismatchCause {
    /// Metering has just begun, and gateways and shards start counting an existing stream at different moments. The
    /// resulting mismatch is not reported.
    MeteringStart,
    Restore,
    MissingNodeReports,
    /// The first usage report received from a node is not from the node's first run (boot). An earlier run may have
    /// been killed before it reported its usage. This is common when metering begins.
    UnreportedEarlierBoots,
}

impl KnownMismatchCause {
    const ALL: [Self; 4] =
        [Self::MeteringStart, Self::Restore, Self::MissingNodeReports, Self::UnreportedEarlierBoots];

    /// Returns `[excess, deficit]`: whether this cause explains a log that has more bytes than the gateways counted,
    /// and whether it explains a log that has fewer.
    fn explains_excess_and_deficit(self, predates_metering: bool) -> [bool; 2] {
        match self {
            Self::MeteringStart => [predates_metering; 2],
            Self::Restore => [true; 2],
            Self::MissingNodeReports | Self::UnreportedEarlierBoots => [true, false],
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct GatewayIngressCheck {
    /// For each [`KnownMismatchCause`], the number of gateway-to-log comparisons for which it still applies.
    excused_comparisons_left_by_cause: [u8; 4],
    /// When gateway and log totals were last compared.
    last_compared_at: Timestamp,
}

impl GatewayIngressCheck {
    pub fn add_known_cause(&mut self, exemption: KnownMismatchCause) {
        self.excused_comparisons_left_by_cause[exemption as usize] = COMPARISONS_EXCUSED_PER_CAUSE;
    }

    /// Starts a round of comparing the gateways' ingress counts with the logs, if a round is due. The usage of all
    /// shards must have been read up to the time `through`.
    pub fn start_comparison_if_due(
        &mut self,
        through: Timestamp,
        now: Timestamp,
    ) -> Option<IngressComparisonPass> {
        // Keep the last comparison time out of the future, in case clocks were set back.
        self.last_compared_at = self.last_compared_at.min(now);
        if through < add_ms(self.last_compared_at, MIN_COMPARISON_INTERVAL_MS) {
            return None;
        }
        let applicable_exemptions = KnownMismatchCause::ALL
            .into_iter()
            .filter(|exemption| self.excused_comparisons_left_by_cause[*exemption as usize] > 0)
            .collect();
        self.excused_comparisons_left_by_cause =
            self.excused_comparisons_left_by_cause.map(|rounds| rounds.saturating_sub(1));
        Some(IngressComparisonPass {
            totals_taken_at: std::mem::replace(&mut self.last_compared_at, now),
            known_causes: applicable_exemptions,
            mismatch_bytes_by_cause: [[0; 2]; 4],
        })
    }
}

pub(crate) struct IngressComparisonPass {
    /// The time of the gateway totals and the log totals that this round compares.
    totals_taken_at: Timestamp,
    known_causes: Vec<KnownMismatchCause>,
    /// Bytes by which the shard logs' count exceeds or falls short of the gateways' count, summed over all streams.
    /// Indexed by the [`KnownMismatchCause`] that explains the difference, then by excess or deficit.
    mismatch_bytes_by_cause: [[UsageQuantity; 2]; 4],
}

impl IngressComparisonPass {
    pub fn compare_stream_totals(
        &mut self,
        stream: (TenantId, StreamId),
        balance: &mut StreamIngressComparison,
        differences: &mut RecentDiscrepancies,
    ) {
        let StreamIngressComparison {
            current_totals,
            previous_totals,
            tolerated_excess_and_deficit,
            predates_metering,
            needs_comparison,
        } = balance;
        let (discrepancy, max_masked_bytes, is_idle) = (
            previous_totals.log_excess_and_deficit(current_totals),
            current_totals.log_excess_and_deficit(previous_totals),
            current_totals == previous_totals,
        );
        let mut unexplained_bytes = discrepancy;
        for (side, allowance) in tolerated_excess_and_deficit.iter_mut().enumerate() {
            if let Some(&exemption) = self
                .known_causes
                .iter()
                .find(|exemption| exemption.explains_excess_and_deficit(*predates_metering)[side])
            {
                let allowance_bytes = max_masked_bytes[side]
                    .max(discrepancy[side])
                    .max(allowance.map_or(0, |allowance| allowance.bytes));
                *allowance = Some(ToleratedIngressMismatch { bytes: allowance_bytes, cause: exemption });
            }
            if let Some(ToleratedIngressMismatch { bytes: allowance_bytes, cause: exemption }) = allowance {
                let excused_bytes = discrepancy[side].min(*allowance_bytes);
                self.mismatch_bytes_by_cause[*exemption as usize][side] += excused_bytes;
                unexplained_bytes[side] -= excused_bytes;
                *allowance_bytes -= excused_bytes;
            }
            // New traffic can hide a mismatch, so keep the allowance for later comparisons. Drop it once it is used up
            // or the stream is idle.
            allowance.take_if(|allowance| is_idle || allowance.bytes == 0);
        }
        current_totals.allowed_log_excess_bytes += discrepancy[0];
        current_totals.allowed_log_deficit_bytes += discrepancy[1];
        *previous_totals = *current_totals;
        *needs_comparison = current_totals.log_excess_and_deficit(current_totals) != [0; 2]
            || *tolerated_excess_and_deficit != [None; 2];

        let mut raise_alarm = |message| {
            differences.push(UsageDiscrepancy {
                stream: Some(stream),
                ..UsageDiscrepancy::unexplained(
                    ReconciliationCheck::GatewayIngress,
                    self.totals_taken_at,
                    message,
                )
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

    pub fn record_explained_mismatches(self, differences: &mut RecentDiscrepancies) {
        let causes = [
            (KnownMismatchCause::Restore, "the region was restored"),
            (KnownMismatchCause::MissingNodeReports, "some usage reports of a node are missing"),
        ];
        for (exemption, cause) in causes {
            let [excess, deficit] = self.mismatch_bytes_by_cause[exemption as usize];
            if excess > 0 || deficit > 0 {
                let message = format!(
                    "the stored and published byte counts differ because {cause}: {excess} bytes were \
                     stored but not counted as published, and {deficit} bytes were counted as published \
                     but not stored. The stored bytes are billed"
                );
                differences.push(UsageDiscrepancy::explained(
                    ReconciliationCheck::GatewayIngress,
                    self.totals_taken_at,
                    message,
                ));
            }
        }
    }
}

persist_enum!(KnownMismatchCause { MeteringStart = 0, Restore = 1, MissingNodeReports = 2, UnreportedEarlierBoots = 3 });
persist_struct!(ToleratedIngressMismatch { bytes, cause });
persist_struct!(IngressTotals {
    bytes_in_log,
    gateway_bytes,
    allowed_log_excess_bytes,
    allowed_log_deficit_bytes
});
persist_struct!(StreamIngressComparison {
    current_totals,
    previous_totals,
    tolerated_excess_and_deficit,
    predates_metering,
    needs_comparison
});
persist_struct!(GatewayIngressCheck { excused_comparisons_left_by_cause, last_compared_at });
