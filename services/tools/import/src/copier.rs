//! One task for each broker: it reads the partitions that this broker leads, and has them stored.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kafka_protocol::messages::BrokerId;
use tokio::sync::watch;

use crate::kafka::Read;
use crate::partition::{PartitionCopy, Shared};
use crate::{AT_ONCE, ImportError};

/// After something could not be read, or with nothing to read.
const PAUSE: Duration = Duration::from_millis(200);

/// All copies, those of a topic in a row.
pub(crate) type Copies = Vec<Arc<PartitionCopy>>;

/// Ends only with what cannot be mended by trying again.
pub(crate) async fn copy_from(
    shared: Arc<Shared>,
    broker: BrokerId,
    all: watch::Receiver<Copies>,
) -> ImportError {
    let mut turn = 0_usize;
    loop {
        let mut led: Copies =
            all.borrow().iter().filter(|copy| copy.state().leader == Some(broker)).cloned().collect();
        // Each is the first in its turn, which gets its batch however large that is.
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

/// False: no hurry with the next.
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
