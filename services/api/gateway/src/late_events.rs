//! Prepares the late events of a home stream for readers of both protocols.

use bytes::Bytes;
use meridian_batch::{BatchView, Header, add_header_to_events};
use meridian_types::Origin;
use meridian_types::home::LATE_HEADER;
use meridian_types::limits::BATCH_BYTES;

use crate::gateway::Gateway;

/// Whether a batch holds the events of a transaction. If such a batch is late, it counts as aborted, because the rest of
/// its transaction may have been repeated in the next home.
pub fn is_transactional_data(batch: &[u8]) -> bool {
    BatchView::new(batch).is_ok_and(|view| view.is_transactional() && !view.is_control())
}

/// Adds the late header to each event of a batch that `origin` stored. Returns other batches unchanged: markers, batches
/// of transactions, and those that have no room for the header.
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
