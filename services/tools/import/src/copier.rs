//! Copies events from one Kafka broker during an import. One task per broker fetches the partitions that the broker
//! leads, and stores their events in Meridian.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kafka_protocol::messages::BrokerId;
use tokio::sync::watch;

use crate::kafka::FetchResult;
use crate::partition::{ImportContext, PartitionCopier};
use crate::{ImportError, MAX_CONCURRENT_CALLS};

/// The delay after a failed fetch, or when the broker leads no partition.
const FETCH_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The copiers of all imported partitions, grouped by topic.
pub(crate) type PartitionCopiers = Vec<Arc<PartitionCopier>>;

/// Copies from one broker until a non-retryable error occurs, and returns that error.
pub(crate) async fn copy_from_broker(
    context: Arc<ImportContext>,
    broker: BrokerId,
    copiers: watch::Receiver<PartitionCopiers>,
) -> ImportError {
    let mut fetch_count = 0_usize;
    loop {
        let mut partitions: PartitionCopiers =
            copiers.borrow().iter().filter(|copier| copier.state().leader == Some(broker)).cloned().collect();
        // Rotate the partition order, because Kafka returns an oversized batch only for the first partition in a
        // fetch.
        fetch_count = fetch_count.wrapping_add(1);
        let first_partition_index = fetch_count.checked_rem(partitions.len()).unwrap_or_default();
        partitions.rotate_left(first_partition_index);
        match fetch_and_store(&context, broker, &partitions).await {
            Ok(true) => {}
            Ok(false) => tokio::time::sleep(FETCH_RETRY_DELAY).await,
            Err(error) => return error,
        }
    }
}

/// Sends one fetch for `partitions` to `broker`, and stores the fetched events. Returns `false` if the caller should
/// back off.
async fn fetch_and_store(
    context: &ImportContext,
    broker: BrokerId,
    partitions: &PartitionCopiers,
) -> Result<bool, ImportError> {
    if partitions.is_empty() {
        return Ok(false);
    }
    let requests: Vec<_> = partitions
        .iter()
        .map(|copier| (&copier.topic_partition, copier.topic_id, copier.state().next_kafka_offset))
        .collect();
    let results = match context.kafka.fetch(broker, &requests).await {
        Err(ImportError::Unreachable(reason)) => {
            partitions.iter().map(|_| FetchResult::Failed(ImportError::Unreachable(reason.clone()))).collect()
        }
        results => results?,
    };
    let has_records = results
        .iter()
        .any(|result| matches!(result, FetchResult::Records(fetched) if !fetched.records.is_empty()));
    let store_futures: Vec<_> = partitions
        .iter()
        .zip(&requests)
        .zip(results)
        .map(|((copier, request), result)| copier.on_fetch(request.2, result))
        .collect();
    let partition_is_readable: Vec<bool> =
        stream::iter(store_futures).buffer_unordered(MAX_CONCURRENT_CALLS).try_collect().await?;
    Ok(has_records || !partition_is_readable.contains(&false))
}
