//! Options for a group member. The defaults suit most applications.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use meridian_types::Partition;
use meridian_wire::v1;

use crate::filter_failures::{FilterFailure, FilterFailureCallback};
use crate::options::{DEFAULT_HANDLER_TIMEOUT, setters};
use crate::{GapPolicy, StartFrom};

/// A callback for assigned, revoked or lost partitions.
pub(super) type RebalanceCallback = Arc<dyn Fn(&[Partition]) + Send + Sync>;

/// Whether a group works separately in each region or across all regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupScope {
    /// Each region has its own group, which processes all events.
    Region,
    /// One group processes the events for all regions. One region is active, and the members in other regions are on
    /// standby.
    Global,
}

/// Options for a [`GroupConsumer`](crate::GroupConsumer).
///
/// ```
/// use std::time::Duration;
///
/// use meridian_sdk::GroupOptions;
///
/// let options = GroupOptions::default()
///     .session_timeout(Duration::from_secs(30))
///     .on_assigned(|partitions| println!("assigned {partitions:?}"));
/// ```
#[derive(Clone)]
pub struct GroupOptions {
    pub(super) instance_id: String,
    pub(super) start: StartFrom,
    pub(super) scope: Option<GroupScope>,
    pub(super) session_timeout: Duration,
    pub(super) max_handling: Duration,
    /// The interval between automatic commits. `None` if the application commits manually.
    pub(super) commit_interval: Option<Duration>,
    pub(super) credit_bytes: u64,
    pub(super) gap_policy: Option<GapPolicy>,
    pub(super) filter: String,
    pub(super) on_filter_failure: Option<FilterFailureCallback>,
    pub(super) on_assigned: Option<RebalanceCallback>,
    pub(super) on_revoked: Option<RebalanceCallback>,
    pub(super) on_lost: Option<RebalanceCallback>,
}

impl Default for GroupOptions {
    fn default() -> Self {
        Self {
            instance_id: String::new(),
            start: StartFrom::Start,
            scope: None,
            session_timeout: Duration::from_secs(10),
            max_handling: DEFAULT_HANDLER_TIMEOUT,
            commit_interval: Some(Duration::from_secs(5)),
            credit_bytes: 8 * 1024 * 1024,
            gap_policy: None,
            filter: String::new(),
            on_filter_failure: None,
            on_assigned: None,
            on_revoked: None,
            on_lost: None,
        }
    }
}

impl GroupOptions {
    /// Enables static membership, like Kafka's `group.instance.id`. Use a name that survives restarts, such as the pod
    /// name.
    ///
    /// A process that restarts within the session timeout gets its partitions back without a rebalance.
    #[must_use]
    #[doc(alias = "group.instance.id")]
    pub fn instance(mut self, name: impl Into<String>) -> Self {
        self.instance_id = name.into();
        self
    }

    setters! {
        /// Sets the start position of a new group. An existing group resumes from its committed position. Default: the
        /// earliest retained event.
        start(from: StartFrom);
    }

    /// Sets the group's scope. Joining fails if the group exists with a different scope.
    ///
    /// Default: the scope of the existing group, or [`GroupScope::Region`] for a new group.
    #[must_use]
    pub fn scope(mut self, scope: GroupScope) -> Self {
        self.scope = Some(scope);
        self
    }

    setters! {
        /// Sets how long the group waits for a heartbeat before it reassigns this member's partitions, from 1 s to 30
        /// min. Default: 10 s.
        ///
        /// Heartbeats are sent in the background, even while an event is being processed.
        session_timeout(time: Duration);

        /// Sets the maximum time between requests for events, like Kafka's `max.poll.interval.ms`. A member that
        /// exceeds it is considered stuck, and its partitions are reassigned. Default: 5 min.
        #[doc(alias = "max.poll.interval.ms")]
        max_handling(time: Duration);
    }

    /// Sets the interval between automatic commits. After a crash, the events processed since the last commit are
    /// redelivered. Default: 5 s.
    #[must_use]
    #[doc(alias = "auto.commit.interval.ms")]
    pub fn commit_every(mut self, time: Duration) -> Self {
        self.commit_interval = Some(time);
        self
    }

    /// Disables automatic commits. The application must call [`GroupConsumer::commit`](crate::GroupConsumer::commit) or
    /// [`GroupConsumer::commit_event`](crate::GroupConsumer::commit_event).
    #[must_use]
    pub fn manual_commit(mut self) -> Self {
        self.commit_interval = None;
        self
    }

    setters! {
        /// Sets the flow control window: the maximum size of the batches in flight, in bytes. Default: 8 MiB.
        credit_bytes(bytes: u64);
    }

    /// Sets how the member handles events that were deleted before it read them.
    ///
    /// By default, [`GroupConsumer::next`](crate::GroupConsumer::next) logs a gap and skips it, and
    /// [`GroupConsumer::next_item`](crate::GroupConsumer::next_item) returns it as an item.
    #[must_use]
    pub fn on_gap(mut self, policy: GapPolicy) -> Self {
        self.gap_policy = Some(policy);
        self
    }

    /// Sets the filter of a new group: see [`Consumer::filter`](crate::Consumer::filter). Joining fails if the group
    /// exists with another filter. Default: the filter of the existing group, if any.
    #[must_use]
    pub fn filter(mut self, expression: impl Into<String>) -> Self {
        self.filter = expression.into();
        self
    }

    /// Sets a callback for events that are skipped because the group's filter cannot be evaluated on them. See
    /// [`Consumer::on_filter_failure`](crate::Consumer::on_filter_failure).
    #[must_use]
    pub fn on_filter_failure(mut self, callback: impl Fn(&FilterFailure) + Send + Sync + 'static) -> Self {
        self.on_filter_failure = Some(Arc::new(callback));
        self
    }

    /// Sets a callback for newly assigned partitions. It runs before their first event is delivered.
    ///
    /// All callbacks run inside the consumer's `next` and `close` methods.
    #[must_use]
    pub fn on_assigned(mut self, hook: impl Fn(&[Partition]) + Send + Sync + 'static) -> Self {
        self.on_assigned = Some(Arc::new(hook));
        self
    }

    /// Sets a callback for partitions that a rebalance is about to revoke. It runs after their last event is delivered
    /// and before the processed events are committed.
    #[must_use]
    #[doc(alias = "rebalance")]
    pub fn on_revoked(mut self, hook: impl Fn(&[Partition]) + Send + Sync + 'static) -> Self {
        self.on_revoked = Some(Arc::new(hook));
        self
    }

    /// Sets a callback for lost partitions, which may already belong to other members. The new owners receive the
    /// uncommitted events.
    #[must_use]
    pub fn on_lost(mut self, hook: impl Fn(&[Partition]) + Send + Sync + 'static) -> Self {
        self.on_lost = Some(Arc::new(hook));
        self
    }
}

impl fmt::Debug for GroupOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupOptions")
            .field("instance", &self.instance_id)
            .field("start", &self.start)
            .field("scope", &self.scope)
            .field("session_timeout", &self.session_timeout)
            .field("max_handling", &self.max_handling)
            .field("commit_every", &self.commit_interval)
            .field("credit_bytes", &self.credit_bytes)
            .field("on_gap", &self.gap_policy)
            .field("filter", &self.filter)
            .finish_non_exhaustive()
    }
}

pub(crate) fn start_position_to_wire(from: &StartFrom) -> v1::GroupStart {
    use v1::group_start::From;
    let from = match from {
        StartFrom::Start => From::Earliest(v1::Earliest {}),
        StartFrom::End => From::Latest(v1::Latest {}),
        StartFrom::Time(time) => From::TimeMs(time.0),
        StartFrom::Cursor(cursor) => From::Cursor(cursor.to_bytes().into()),
    };
    v1::GroupStart { from: Some(from) }
}

pub(crate) fn scope_to_wire(scope: Option<GroupScope>) -> v1::GroupScope {
    match scope {
        None => v1::GroupScope::Unspecified,
        Some(GroupScope::Region) => v1::GroupScope::Region,
        Some(GroupScope::Global) => v1::GroupScope::Global,
    }
}
