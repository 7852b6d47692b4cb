//! The steps of a stored batch on its way from publisher to subscribers, for whoever traces its events.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use meridian_types::{Lane, Offset, Timestamp};

/// What has happened to a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// A gateway took it, and has acknowledged it.
    Publish,
    /// Its region of origin has it on disk, at a majority of its replicas.
    Commit,
    /// Another region has it on disk, at a majority of its replicas.
    Mirror,
    /// It was sent to a subscriber.
    Deliver,
}

/// A step that a batch has behind it.
#[derive(Clone, Debug)]
pub struct TakenStep {
    /// Which.
    pub step: Step,
    /// Where the batch is.
    pub lane: Lane,
    /// The offset of its first event.
    pub base: Offset,
    /// How many events it has.
    pub events: u32,
    /// As it is stored.
    pub batch: Bytes,
    /// Events before this offset took no part in it.
    pub from: Offset,
    /// Neither did older events.
    pub not_before: Option<Timestamp>,
    /// When it began, by this node's clock.
    pub began: SystemTime,
    /// How long it took.
    pub took: Duration,
    /// What the latency of this step is, where that is measured. Whoever takes the step shows it.
    pub latency: Option<Duration>,
}

/// Takes steps, to make spans of those with sampled events.
pub trait Traces: Send + Sync {
    /// Called where the batch passes: it must neither block nor read the batch. False: it is not taken, as there are too many.
    fn take(&self, step: TakenStep) -> bool;
}

/// None: nobody traces.
pub type MaybeTraces = Option<Arc<dyn Traces>>;
