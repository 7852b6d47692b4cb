//! The promises that the workloads check, and how a broken one is reported.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Invariant {
    /// An acknowledged event is readable in every region, unless it was deleted on request.
    AcknowledgedEventsSurvive,
    /// With `--min-regions 2` and `meridian.on-regions-timeout=fail`, an acknowledged event is stored in two regions, and
    /// survives the permanent loss of its origin.
    AcknowledgedEventsAreInTwoRegions,
    /// With those settings, a publish that too few regions store in time gets an error that clients retry.
    TimeoutsAreRetriable,
    /// Under `--survive region`, an event that any reader has received stays at its position. So does one that a
    /// surviving replica has served before a shard restore.
    ReceivedEventsSurvive,
    /// Under `--survive region`, clients see no late event, hole, gap, excluded commit or missing region, and a move does
    /// not end a transaction on home streams.
    FailoversAreTransparent,
    /// Under `--survive region`, a transactional id fences across regions.
    ReplacedProducersAreFenced,
    /// Readers receive only what was published, unchanged.
    EventsAreGenuine,
    RetriesAreStoredOnce,
    KeysStayInOrder,
    ReadersAgree,
    /// With automatic failover, a replaced home acknowledges no event that is sent several seconds after the move.
    ReplacedHomesStopWriting,
    /// With a majority lease, a region that has been isolated for several seconds neither leases nor settles a job.
    IsolatedQueuesStop,
    /// A reader, group or queue passes over an event only if it is told of the loss.
    LossesAreReported,
    /// A latest-by-key read returns the last event of each key.
    TablesAreCurrent,
    /// Work whose completion was confirmed is delivered again only after a forced failover.
    FinishedWorkStaysFinished,
    /// An event that any member of a group has received has `may_be_repeated` in every later delivery.
    RedeliveriesAreFlagged,
    /// A group that starts at the earliest event receives no gap for events that were deleted before its creation.
    NewGroupsHaveNoGap,
    /// A partition or a job has one owner at a time, and a former owner cannot commit it.
    OneOwnerAtATime,
    /// A group's or queue's reported lag reaches zero when it has finished all of its events, and rises with a new one.
    LagIsTrue,
    /// A job that exhausts its attempts becomes one dead letter.
    FailedJobsBecomeDeadLetters,
    /// Readers receive all events of a transaction, or none.
    TransactionsAreWhole,
    /// With min-regions 1, a forced move may instead exclude the commit, which `transaction excluded` must then list.
    ConfirmedCommitsSurvive,
    /// `transaction excluded` lists only commits that readers do not receive, each once and with all of its events.
    ExcludedCommitsAreRecoverable,
    AbortedEventsStayHidden,
    /// Input whose offset is committed in a transaction takes effect once. On ordered streams, each takeover without a
    /// handover may repeat it once, if the new region reported that the group resumed at or before that input.
    InputIsProcessedOnce,
    /// After the faults, no region serves a batch that precedes a confirmed trim, or that retention has deleted.
    TrimmedEventsStayDeleted,
    ExpiredEventsAreDeleted,
    /// A conversion fails no publisher and no Kafka consumer in the home, and Kafka groups continue at the same event.
    ConversionsAreTransparent,
    /// Log compaction changes neither an event's position nor its Kafka offset. Nor does a conversion, in the first home.
    EventsKeepTheirOffsets,
    /// A compacted stream has each key's latest acknowledged value. An aborted event supersedes nothing.
    LatestValuesSurvive,
    /// A reader that catches up within the delete retention has no value for a deleted key.
    DeletedKeysStayDeleted,
    /// Compacted offsets cause neither a gap nor an error.
    CompactionLeavesNoGaps,
    /// Without faults, superseded values and expired tombstones become unreadable.
    SupersededEventsAreRemoved,
    /// After log compaction, all regions serve the same events over both protocols, and `verify` passes.
    RegionsKeepTheSameSurvivors,
    /// Superseded, deleted and aborted values of a compacted stream leave every node's files.
    RemovedValuesAreErased,
    /// Without faults, events beyond the local retention leave every node's files.
    TieredEventsLeaveDisks,
    /// Evicted events are readable by offset and time over both protocols. A bucket's fault causes only retriable errors.
    TieredEventsAreReadable,
    PublishesIgnoreBuckets,
    BucketsHoldNoPlaintext,
    ObjectsAreImmutable,
    /// Buckets lose their orphans, trimmed events, deleted streams, and the streams that leave their region.
    DeletedDataLeavesBuckets,
    /// A region copies the tiered events that it lacks from another region.
    GapsAreHealed,
    /// A backup has every event that its region had acknowledged or mirrored when the backup started.
    BackupsAreComplete,
    /// A restore adds no duplicates, and preserves timestamps, partitions and the order within a partition.
    RestoresMatchTheOriginal,
    /// A restore under a new name keeps lanes, offsets and the times at which events were stored.
    RestoresKeepPositions,
    /// A cursor of the original stream continues in the restored one, and skips no new event.
    CursorsSurviveRestores,
    /// With scrubbing, a damaged volume becomes intact without an operator.
    DamageIsRepaired,
    /// After `shard repair`, every region serves the events of both histories, and `verify` passes.
    MirrorsAreRepaired,
    /// After a shard restore, no event gets an offset at which another one was acknowledged or read.
    OffsetsAreNotReused,
    /// With `--keep-offsets`, an imported stream has the topic's committed events and end, at the same offsets.
    ImportsMatchTheSource,
    /// A region's data at risk, unless it is reported as unknown, is at least what the loss of that region destroys.
    DataAtRiskIsReported,
    /// If nothing else has changed, a change succeeds or is refused as in its dry run. A stream or tenant gains a region
    /// only if the dry run has said so.
    DryRunsPredictChanges,
    DryRunsChangeNothing,
    /// A locked tenant gains no region, a forced removal lifts no restriction, and workers' error texts are not
    /// readable in a region that their stream excludes.
    RestrictionsHold,
    /// Every region of a restricted stream can read its workers' error texts.
    ErrorTextsStayReadable,
    /// The error texts of a deleted queue or stream leave every node's files.
    DeletedGroupStateIsErased,
    /// If a region reports that it survives a zone, every partition and the catalog accept writes without that zone.
    ZoneLossIsSurvived,
    /// A healthy region with three zones comes to survive the loss of one without an operator.
    ZonesAreRepaired,
    /// A consumer whose zone has an in-sync replica receives no events from another zone.
    ReadsStayInZone,
    /// Five minutes after a change, no node has more than 1.2 times the mean load, and nothing moves any more.
    LoadIsBalanced,
    PausedBalancingMovesNothing,
    /// Whatever the faults, idle links hold none of the memory that all of a node's links share.
    LinksFreeTheirMemory,
    /// Within its scope, an idempotency key has one content and one position, even after its event is deleted.
    IdempotencyKeysAreUnique,
    /// A repeat of an idempotency key is flagged as a duplicate, and is refused only if its content differs. A
    /// key is remembered through conversions, and forgotten after its window.
    RepeatsAreRecognised,
    /// A subscription, group or queue with a filter receives the events that match it, and no others.
    FiltersAreExact,
    /// A subscription is told of each event on which its filter cannot be evaluated.
    FilterFailuresAreReported,
    /// No job is leased before its delivery time, unless a node's clock has been ahead by as much.
    JobsWaitForTheirTime,
    /// A queue counts a job that is not due as scheduled, or as lost once it is deleted.
    WaitingJobsAreAccountedFor,
    /// Without faults, valid requests succeed and readers catch up.
    Progress,
    /// A node does not crash, and exits only when it is stopped.
    NodesKeepRunning,
}

impl Invariant {
    pub fn violated(self, detail: impl Into<String>) -> Violation {
        Violation { invariant: self, detail: detail.into() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{invariant:?}: {detail}")]
pub struct Violation {
    pub invariant: Invariant,
    pub detail: String,
}
