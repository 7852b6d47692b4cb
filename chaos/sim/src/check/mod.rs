//! The invariant checkers, one per file, and the reference log of committed frames that they compare against.
//!
//! Each checker observes events as they happen and returns an error for a violation. The first violation ends the
//! history.

pub(crate) mod committed_leaves;
pub(crate) mod cursors;
pub(crate) mod doubt;
pub(crate) mod durable_ack;
pub(crate) mod durable_marks;
pub(crate) mod handled;
pub(crate) mod hlc_rises;
pub(crate) mod holders;
pub(crate) mod incarnations;
pub(crate) mod kept;
pub(crate) mod kept_rows;
pub(crate) mod liveness;
pub(crate) mod marks;
pub(crate) mod no_hole_no_twin;
pub(crate) mod one_writer;
pub(crate) mod promises;
pub(crate) mod reads;
pub(crate) mod same_bytes;
pub(crate) mod settled;
pub(crate) mod stored;
pub(crate) mod truth;

use std::fmt;

/// An invariant that the simulation checks. Numbers refer to docs/internals/invariants.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Law {
    /// Invariant 1: acknowledged frames are on stable storage at a majority of replicas.
    DurableAck,
    /// Invariant 2: each epoch of a shard has a single writer.
    OneWriter,
    /// Invariant 3: replicas agree on every offset that both have committed.
    SameBytes,
    /// Invariant 4: mirrors and consumers see only committed frames.
    OnlyCommittedLeaves,
    /// Invariant 5: the committed log has no gaps and no duplicate batches.
    NoHoleNoTwin,
    /// Invariant 6, as far as the cores handle cursors: consumers receive each event once and in order.
    NoCursorAhead,
    /// Invariant 7: the HLC increases within a shard.
    HlcRises,
    /// Invariant 9: an event, key or partition belongs to one worker or member at a time.
    OneHolder,
    /// Invariant 9: a group or queue skips no event.
    NoEventLost,
    /// Invariant 9: a group's cursor never passes an unhandled event and never falls behind an acknowledged commit.
    CommittedWasHandled,
    /// Invariant 9: a completed event is not redelivered, and a failed event is dead-lettered once.
    SettledOnce,
    /// A read misses nothing that was acknowledged before it.
    LinearizableReads,
    /// A recovered log matches the last state written to disk.
    StoredLast,
    /// A replica's marks keep their required order.
    MarksInOrder,
    /// A promise is synced before it is sent, and is never broken.
    PromisesHold,
    /// A log that may have lost frames to damage stays in doubt until it is repaired.
    InDoubt,
    /// Retained events stay readable, and checkpoints describe deleted frames correctly.
    Kept,
    /// Each replica's rows match its log.
    KeptRows,
    /// Frames that a surviving node applied in a past incarnation are never lost.
    Survives,
    /// No shard is faulted unless a disk was damaged.
    NoFault,
    /// The cluster recovers once faults stop.
    GetsWell,
    /// The cores' own assertions hold.
    OwnChecks,
}

impl fmt::Display for Law {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::DurableAck => "durable ack",
            Self::OneWriter => "one writer",
            Self::SameBytes => "same bytes",
            Self::OnlyCommittedLeaves => "only committed leaves",
            Self::NoHoleNoTwin => "no hole, no twin",
            Self::NoCursorAhead => "no cursor ahead",
            Self::HlcRises => "time goes forward",
            Self::OneHolder => "one holder at a time",
            Self::NoEventLost => "no event lost to a group",
            Self::CommittedWasHandled => "what is committed was handled",
            Self::SettledOnce => "settled once",
            Self::LinearizableReads => "linearizable reads",
            Self::StoredLast => "what was stored last",
            Self::MarksInOrder => "marks in order",
            Self::PromisesHold => "promises hold",
            Self::InDoubt => "in doubt until it is made good",
            Self::Kept => "what is kept stays",
            Self::KeptRows => "rows are as the log says",
            Self::Survives => "what survives stays",
            Self::NoFault => "no fault without damage",
            Self::GetsWell => "gets well again",
            Self::OwnChecks => "the cores' own checks",
        })
    }
}

/// A violated invariant and a description of the violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Breach {
    pub law: Law,
    /// One sentence that describes the violation.
    pub what: String,
}

/// All checkers of a history.
#[derive(Default)]
pub(crate) struct Laws {
    pub truth: truth::Truth,
    pub one_writer: one_writer::OneWriter,
    pub durable: durable_ack::DurableAck,
    pub lanes: no_hole_no_twin::NoHoleNoTwin,
    pub kept: kept::Kept,
    pub rows: kept_rows::KeptRows,
    pub cursors: cursors::Cursors,
    pub hlc: hlc_rises::HlcRises,
    pub marks: durable_marks::DurableMarks,
    pub breach: Option<Breach>,
}

impl Laws {
    /// Records a failed check, unless an earlier violation is already recorded.
    pub fn judge(&mut self, law: Law, verdict: Result<(), String>) {
        if let Err(what) = verdict {
            self.breach.get_or_insert(Breach { law, what });
        }
    }
}
