//! The invariant checkers, one per file, and the reference log of committed frames that they compare against.
//!
//! Each checker observes events as they happen and returns an error for a violation. The first violation ends the run.

pub(crate) mod committed_visible;
pub(crate) mod contiguity;
pub(crate) mod cursors;
pub(crate) mod doubt;
pub(crate) mod drained;
pub(crate) mod durable_ack;
pub(crate) mod durable_marks;
pub(crate) mod incarnations;
pub(crate) mod link_limits;
pub(crate) mod liveness;
pub(crate) mod log_positions;
pub(crate) mod monotonic_hlc;
pub(crate) mod one_writer;
pub(crate) mod promises;
pub(crate) mod reads;
pub(crate) mod reference;
pub(crate) mod residency;
pub(crate) mod retention;
pub(crate) mod rows;
pub(crate) mod same_bytes;
pub(crate) mod stored;

use std::fmt;

/// An invariant that the simulation checks. Numbers refer to docs/internals/invariants.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Invariant {
    /// Invariant 1: acknowledged frames are on stable storage at a majority of replicas.
    AckedFramesAreDurable,
    /// Invariant 2: each epoch of a shard has a single writer.
    OneWriterPerEpoch,
    /// Invariant 3: replicas agree on every offset that both have committed.
    ReplicasAgree,
    /// Invariant 4: mirrors and consumers see only committed frames.
    OnlyCommittedVisible,
    /// Invariant 5: the committed log has no gaps and no duplicate batches.
    NoGapOrDuplicate,
    /// Invariant 6: consumers receive each event once and in order. The check covers only how the pure cores handle
    /// cursors.
    ConsumedOnceInOrder,
    /// Invariant 7: the HLC increases within a shard.
    MonotonicHlc,
    /// A linearizable read sees every publish that was acknowledged before the read started.
    LinearizableReads,
    /// A recovered log matches the last state written to disk.
    RecoveryMatchesDisk,
    /// A replica's log positions (applied, committed, flushed and appended seq) keep their required order.
    LogPositionsInOrder,
    /// A replica syncs its promise to reject older leader epochs before sending it, and never breaks it.
    EpochPromisesHold,
    /// A log that may have lost frames to disk damage stays marked as possibly incomplete (in doubt) until it is
    /// repaired.
    InDoubtUntilRepaired,
    /// Retained events stay readable, and checkpoints describe deleted frames correctly.
    RetainedEventsStayReadable,
    /// Each replica's key-value rows match the writes in its log.
    StateRowsMatchLog,
    /// Frames that a surviving node applied in a past incarnation are never lost.
    SurvivorDataRetained,
    /// Invariant 11: no frame or position of a restricted stream reaches a region that may not store the stream.
    DataResidency,
    /// A region that leaves the cluster or a stream as planned has handed over all its events.
    DrainLosesNothing,
    /// A paused link appends nothing, and a limited link stays within its limit.
    LinkPauseAndLimitHold,
    /// No shard enters the faulted state unless a disk was damaged.
    NoShardFaultWithoutDamage,
    /// The cluster recovers once faults stop.
    Liveness,
    /// No assertion or internal error fires in the production state machines.
    NoAssertionFails,
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::AckedFramesAreDurable => "durable acknowledgement",
            Self::OneWriterPerEpoch => "single writer per epoch",
            Self::ReplicasAgree => "identical bytes on all replicas",
            Self::OnlyCommittedVisible => "only committed data is visible",
            Self::NoGapOrDuplicate => "no gaps or duplicates",
            Self::ConsumedOnceInOrder => "events are consumed once and in order",
            Self::MonotonicHlc => "monotonic HLC",
            Self::LinearizableReads => "linearizable reads",
            Self::RecoveryMatchesDisk => "recovered log matches the disk",
            Self::LogPositionsInOrder => "log positions are in order",
            Self::EpochPromisesHold => "epoch promises are durable and honoured",
            Self::InDoubtUntilRepaired => "damaged logs stay in doubt until repaired",
            Self::RetainedEventsStayReadable => "retained events stay readable",
            Self::StateRowsMatchLog => "state rows match the log",
            Self::SurvivorDataRetained => "restores preserve surviving data",
            Self::DataResidency => "data residency",
            Self::DrainLosesNothing => "planned region removals lose no events",
            Self::LinkPauseAndLimitHold => "link pauses and rate limits are enforced",
            Self::NoShardFaultWithoutDamage => "no shard faults without disk damage",
            Self::Liveness => "liveness",
            Self::NoAssertionFails => "no assertion failures",
        })
    }
}

/// A violated invariant and a description of the violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub invariant: Invariant,
    /// One sentence that describes the violation.
    pub message: String,
}

/// The invariant checkers of one simulation run, and the first violation that they found.
#[derive(Default)]
pub(crate) struct InvariantCheckers {
    pub reference_log: reference::ReferenceLog,
    pub single_writer: one_writer::SingleWriterChecker,
    pub durable_ack: durable_ack::DurableAckChecker,
    pub contiguity: contiguity::ContiguityChecker,
    pub retention: retention::RetentionChecker,
    pub row_checker: rows::StateRowChecker,
    pub cursors: cursors::CursorChecker,
    pub hlc_checker: monotonic_hlc::MonotonicHlcChecker,
    pub mirror_durable_seqs: durable_marks::MirrorDurableSeqChecker,
    pub residency: residency::ResidencyChecker,
    pub region_departures: drained::RegionDepartureChecker,
    pub link_limits: link_limits::LinkLimitChecker,
    pub violation: Option<Violation>,
}

impl InvariantCheckers {
    /// Records a failed check, unless an earlier violation is already recorded.
    pub fn record_result(&mut self, invariant: Invariant, result: Result<(), String>) {
        if let Err(message) = result {
            self.violation.get_or_insert(Violation { invariant, message });
        }
    }
}
