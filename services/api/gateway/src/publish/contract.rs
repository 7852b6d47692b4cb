//! Checks a client's batch against its stream's contract.
//!
//! Most batches are checked inline, on the records that were decompressed to validate the batch. A batch that has to wait
//! is decompressed again later, because the memory budget covers only its compressed size.

use bytes::Bytes;
use meridian_batch::{Limits, Records, accept_and_decode};
use meridian_enforcement::{Schemas, Verdict, Violations, check_batch, is_enforced};
use meridian_metadata::catalog::StreamRow;
use meridian_types::StreamId;
use meridian_wire::{ApiError, Reason};

use crate::gateway::Gateway;
use crate::gateway::observed_clients::ClientRole;
use crate::schemas::{sync_schemas, with_schemas, with_schemas_blocking};

/// Larger batches are checked on a blocking thread, so that they do not delay other clients.
const MAX_INLINE_BYTES: usize = 1024 * 1024;

pub(crate) fn has_enforced_contract(gateway: &Gateway, stream: &StreamRow) -> bool {
    let catalog = gateway.catalog().state();
    catalog.schemas().tenant(stream.tenant).contract(stream.id).is_some_and(|contract| is_enforced(contract))
}

/// Checks a batch if that is quick.
pub(crate) fn check_inline(gateway: &Gateway, stream: &StreamRow, records: &Records) -> Verdict {
    if records.info().uncompressed_bytes > MAX_INLINE_BYTES {
        return Verdict::WouldBlock;
    }
    with_schemas(gateway, stream.tenant, |schemas| {
        check(schemas, stream.id, stream.name.as_str(), records, false)
    })
}

fn check(schemas: Schemas<'_>, stream: StreamId, name: &str, records: &Records, may_block: bool) -> Verdict {
    let contract = schemas.catalog.contract(stream);
    contract.map_or(Verdict::Valid, |contract| check_batch(schemas, name, contract, records, may_block))
}

/// Completes the check of a batch for which [`check_inline`] returned `verdict`.
///
/// # Errors
/// CATALOG_UNAVAILABLE if the batch uses a schema that may have been registered without this node's knowledge.
pub(crate) async fn find_violations(
    gateway: &Gateway,
    stream: &StreamRow,
    batch: &Bytes,
    verdict: Verdict,
) -> Result<Option<Box<Violations>>, ApiError> {
    let violations = match verdict {
        Verdict::Valid => None,
        Verdict::Violated(violations) => Some(violations),
        Verdict::WouldBlock => check_blocking(gateway, stream, batch).await?,
    };
    // A report-only contract never makes a publisher wait for the catalog.
    let is_doubtful = |violations: &Violations| violations.is_rejected && violations.may_be_outdated;
    if !violations.as_deref().is_some_and(is_doubtful) {
        return Ok(violations);
    }
    let sync_result = sync_schemas(gateway).await;
    match (check_blocking(gateway, stream, batch).await?, sync_result) {
        (Some(violations), Err(error)) if is_doubtful(&violations) => {
            let message = format!(
                "cannot check the batch against the contract of stream {}: {}. However, {}. Try again; the batch was \
                 not stored",
                stream.name, violations.description, error.message
            );
            Err(ApiError { message, ..error })
        }
        (violations, _) => Ok(violations),
    }
}

async fn check_blocking(
    gateway: &Gateway,
    stream: &StreamRow,
    batch: &Bytes,
) -> Result<Option<Box<Violations>>, ApiError> {
    let (id, name, batch) = (stream.id, stream.name.clone(), batch.clone());
    let verdict = with_schemas_blocking(gateway, stream.tenant, move |schemas| {
        let (_, records) = accept_and_decode(batch, &Limits::FOR_STORED_BATCHES, true).ok()?;
        Some(check(schemas, id, name.as_str(), &records, true))
    });
    match verdict.await? {
        Some(Verdict::Valid) => Ok(None),
        Some(Verdict::Violated(violations)) => Ok(Some(violations)),
        Some(Verdict::WouldBlock) | None => {
            Err(ApiError::new(Reason::Internal, "cannot check a valid batch against its stream's contract"))
        }
    }
}

/// Counts violations in the metrics and for the publisher.
///
/// # Errors
/// BAD_BATCH, unless the contract is report-only.
pub(crate) fn report(gateway: &Gateway, stream: &StreamRow, violations: &Violations) -> Result<(), ApiError> {
    let Violations { count, is_rejected, description, .. } = violations;
    gateway.stream_counts().for_stream(stream.id).record_violations(*count, *is_rejected);
    gateway.record_observation(stream.id, ClientRole::Publisher, Some((*count, description.as_str())));
    if *is_rejected { Err(violations.to_error(stream.name.as_str())) } else { Ok(()) }
}
