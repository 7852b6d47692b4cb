//! The per-broker task, which fetches the partitions that the broker leads and stores their events.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kafka_protocol::messages::BrokerId;
use tokio::sync::watch;

use crate::kafka::Read;
use crate::partition::{PartitionCopy, Shared};
use crate::{AT_ONCE, ImportError};

/// The delay after a failed fetch, or when the broker leads no partition.
const PAUSE: Duration = Duration::from_millis(200);

/// The copiers of all partitions, with those of one topic adjacent.
pub(crate) type Copies = Vec<Arc<PartitionCopy>>;

/// Copies from one broker until a non-retryable error occurs, and returns that error.
pub(crate) async fn copy_from(
    shared: Arc<Shared>,
    broker: BrokerId,
    all: watch::Receiver<Copies>,
) -> ImportError {
    let mut turn = 0_usize;
    loop {
        let mut led: Copies =
            all.borrow().iter().filter(|copy| copy.state().leader == Some(broker)).cloned().collect();
        // Rotate the order, because only the first partition gets its batch regardless of size.
        turn = turn.wrapping_add(1);
        let first = turn.checked_rem(led.len()).unwrap_or_default();
        led.rotate_left(first);
        match round(&shared, broker, &led).await {
            Ok(true) => {}
            Ok(false) => tokio::time::sleep(PAUSE).await,
            Err(error) => return error,
        }
    }
}

/// Fetches once and stores the results. Returns `false` if the caller should back off.
async fn round(shared: &Shared, broker: BrokerId, led: &Copies) -> Result<bool, ImportError> {
    if led.is_empty() {
        return Ok(false);
    }
    let wanted: Vec<_> = led.iter().map(|copy| (&copy.place, copy.topic_id, copy.state().next)).collect();
    let reads = match shared.kafka.fetch(broker, &wanted).await {
        Err(ImportError::Unreachable(why)) => {
            led.iter().map(|_| Read::Failed(ImportError::Unreachable(why.clone()))).collect()
        }
        reads => reads?,
    };
    let has_more = reads.iter().any(|read| matches!(read, Read::Given(given) if !given.records.is_empty()));
    let taken: Vec<_> =
        led.iter().zip(&wanted).zip(reads).map(|((copy, of), read)| copy.take(of.2, read)).collect();
    let are_read: Vec<bool> = stream::iter(taken).buffer_unordered(AT_ONCE).try_collect().await?;
    Ok(has_more || !are_read.contains(&false))
}
