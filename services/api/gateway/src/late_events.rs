//! Prepares a home stream's late events for delivery to gRPC and Kafka readers. Adds a header that marks each event as
//! late. Also identifies late transactional batches, which count as aborted.

use bytes::Bytes;
use meridian_batch::{BatchView, Header, add_header_to_events};
use meridian_types::Origin;
use meridian_types::home::LATE_HEADER;
use meridian_types::limits::BATCH_BYTES;

use crate::gateway::Gateway;

/// Whether a batch holds the events of a transaction. A late transactional batch counts as aborted, because the
/// producer may have repeated the transaction in the stream's new home.
pub fn is_transactional_data(batch: &[u8]) -> bool {
    BatchView::new(batch).is_ok_and(|view| view.is_transactional() && !view.is_control())
}

/// Adds `LATE_HEADER`, which names the region of `origin`, to each event of a late batch. Transaction markers,
/// transactional batches and batches with no room for the header are returned unchanged.
pub async fn add_late_event_headers(gateway: &Gateway, origin: Origin, batch: Bytes) -> Bytes {
    if !BatchView::new(&batch).is_ok_and(|view| !view.is_transactional() && !view.is_control()) {
        return batch;
    }
    let region = gateway.catalog().state().region(origin.region).map(|region| region.name.to_string());
    let header = Header { key: LATE_HEADER.to_owned(), value: region.map(Bytes::from) };
    let _permit = gateway.memory_budgets().batch_unpacking_memory.acquire(BATCH_BYTES as u64).await;
    let original = batch.clone();
    let marked = tokio::task::spawn_blocking(move || add_header_to_events(batch, &header)).await;
    marked.ok().and_then(Result::ok).unwrap_or(original)
}
