//! What a Fetch asks for, within what an answer may be. Pure.

use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::{FetchRequest, TopicName};
use uuid::Uuid;

use crate::fetch_sessions::{Asked, Called, Place, Wish};

/// The most bytes of an answer: it is in memory until the client has it.
const MOST_BYTES: usize = 16 * 1024 * 1024;
/// The longest wait. What was read meanwhile takes memory from others.
const LONGEST_WAIT: Duration = Duration::from_secs(30);
/// Topics are called by their ids from this version on.
const BY_ID: i16 = 13;

/// How much a client wants at once, and how long it waits for that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Terms {
    pub least_bytes: usize,
    pub most_bytes: usize,
    pub wait: Duration,
    /// Whether it wants to know of transactions that were aborted.
    pub read_committed: bool,
}

impl Terms {
    /// Those of a request.
    pub fn of(request: &FetchRequest) -> Self {
        let most_bytes = usize::try_from(request.max_bytes).unwrap_or(0).min(MOST_BYTES);
        let least_bytes = usize::try_from(request.min_bytes).unwrap_or(0);
        let wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0)).min(LONGEST_WAIT);
        Self {
            // Whoever wants nothing for certain does not wait either, but is given what there is.
            least_bytes: least_bytes.max(1),
            most_bytes,
            wait: if least_bytes == 0 { Duration::ZERO } else { wait },
            read_committed: request.isolation_level == 1,
        }
    }
}

/// What a request of a version says to its session.
pub(crate) fn asked(version: i16, request: FetchRequest) -> Asked {
    let by_id = version >= BY_ID;
    let called = |name: &TopicName, id: Uuid| {
        // The name is copied: it would keep all of the request in memory.
        if by_id { Called::Id(id) } else { Called::Name(Arc::from(name.as_str())) }
    };
    let mut wishes = Vec::new();
    for topic in request.topics {
        let called = called(&topic.topic, topic.topic_id);
        wishes.extend(topic.partitions.iter().map(|partition| {
            let wish = Wish {
                offset: partition.fetch_offset,
                max_bytes: partition.partition_max_bytes,
                leader_epoch: partition.current_leader_epoch,
            };
            (Place { topic: called.clone(), partition: partition.partition }, wish)
        }));
    }
    let mut forgotten = Vec::new();
    for topic in request.forgotten_topics_data {
        let called = called(&topic.topic, topic.topic_id);
        let place = |partition| Place { topic: called.clone(), partition };
        forgotten.extend(topic.partitions.into_iter().map(place));
    }
    Asked { session: request.session_id, epoch: request.session_epoch, by_id, wishes, forgotten }
}
