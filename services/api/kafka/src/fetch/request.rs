//! Extracts the options and partitions of a Fetch request, and applies the server's limits.

use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::{FetchRequest, TopicName};
use uuid::Uuid;

use crate::fetch_sessions::{Asked, Called, Place, Wish};

/// Limits memory use, because a response is buffered until it has been sent.
const MOST_BYTES: usize = 16 * 1024 * 1024;
/// Limits how long a waiting fetch holds the memory of the batches that it has read.
const LONGEST_WAIT: Duration = Duration::from_secs(30);
/// First Fetch version that identifies topics by id.
const BY_ID: i16 = 13;

/// The size limits, wait time and isolation level of a fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Terms {
    pub least_bytes: usize,
    pub most_bytes: usize,
    pub wait: Duration,
    /// Whether the isolation level is `read_committed`.
    pub read_committed: bool,
}

impl Terms {
    pub fn of(request: &FetchRequest) -> Self {
        let most_bytes = usize::try_from(request.max_bytes).unwrap_or(0).min(MOST_BYTES);
        let least_bytes = usize::try_from(request.min_bytes).unwrap_or(0);
        let wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0)).min(LONGEST_WAIT);
        Self {
            // With `min_bytes` 0 the fetch does not wait, but still returns the available data.
            least_bytes: least_bytes.max(1),
            most_bytes,
            wait: if least_bytes == 0 { Duration::ZERO } else { wait },
            read_committed: request.isolation_level == 1,
        }
    }
}

/// Extracts the fields of a request that update its fetch session.
pub(crate) fn asked(version: i16, request: FetchRequest) -> Asked {
    let by_id = version >= BY_ID;
    let called = |name: &TopicName, id: Uuid| {
        // Copy the name, because a slice would keep the whole request in memory.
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
