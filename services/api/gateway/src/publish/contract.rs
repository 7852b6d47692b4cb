//! Checks a client's batch against its stream's contract.
//!
//! Most batches are checked inline, on the records that were decompressed to validate the batch. A batch that has to wait
//! is decompressed again later, because the memory budget covers only its compressed size.

use bytes::Bytes;
use meridian_batch::{BatchLimits, BatchRecordIter, validate_fix_and_decode_batch};
use meridian_enforcement::{
    BatchVerdict, BatchViolations, KnownTenantSchemas, check_batch, is_contract_enforced,
};
use meridian_metadata::catalog::StreamRow;
use meridian_types::StreamId;
use meridian_wire::{ApiError, Reason};

use crate::gateway::Gateway;
use crate::gateway::observed_clients::ClientRole;
use crate::schemas::{wait_for_latest_schemas, with_schemas, with_schemas_blocking};

/// Larger batches are checked on a blocking thread, so that they do not delay other clients.
const MAX_INLINE_VALIDATION_BYTES: usize = 1024 * 1024;

pub(crate) fn has_enforced_contract(gateway: &Gateway, stream: &StreamRow) -> bool {
    let catalog = gateway.catalog().state();
    catalog
        .schemas()
        .tenant(stream.tenant)
        .contract(stream.id)
        .is_some_and(|contract| is_contract_enforced(contract))
}

/// Checks a batch against its stream's contract on the current thread. Returns `WouldBlock` if the check would be slow.
pub(crate) fn check_contract_inline(
    gateway: &Gateway,
    stream: &StreamRow,
    records: &BatchRecordIter,
) -> BatchVerdict {
    if records.info().uncompressed_bytes > MAX_INLINE_VALIDATION_BYTES {
        return BatchVerdict::WouldBlock;
    }
    with_schemas(gateway, stream.tenant, |schemas| {
        check_against_contract(schemas, stream.id, stream.name.as_str(), records, false)
    })
}

fn check_against_contract(
    schemas: KnownTenantSchemas<'_>,
    stream: StreamId,
    name: &str,
    records: &BatchRecordIter,
    may_block: bool,
) -> BatchVerdict {
    let contract = schemas.catalog_schemas.contract(stream);
    contract.map_or(BatchVerdict::Valid, |contract| check_batch(schemas, name, contract, records, may_block))
}

/// Completes the check of a batch for which [`check_contract_inline`] returned `verdict`.
///
/// # Errors
/// CATALOG_UNAVAILABLE if the batch uses a schema that may have been registered without this node's knowledge.
pub(crate) async fn find_contract_violations(
    gateway: &Gateway,
    stream: &StreamRow,
    batch: &Bytes,
    verdict: BatchVerdict,
) -> Result<Option<Box<BatchViolations>>, ApiError> {
    let violations = match verdict {
        BatchVerdict::Valid => None,
        BatchVerdict::Violated(violations) => Some(violations),
        BatchVerdict::WouldBlock => check_contract_on_blocking_thread(gateway, stream, batch).await?,
    };
    // Wait for the latest schemas only if the batch would be rejected. A report-only contract never makes a publisher
    // wait for the catalog.
    let may_be_wrongly_rejected =
        |violations: &BatchViolations| violations.is_batch_rejected && violations.schemas_may_be_outdated;
    if !violations.as_deref().is_some_and(may_be_wrongly_rejected) {
        return Ok(violations);
    }
    let sync_result = wait_for_latest_schemas(gateway).await;
    match (check_contract_on_blocking_thread(gateway, stream, batch).await?, sync_result) {
        (Some(violations), Err(error)) if may_be_wrongly_rejected(&violations) => {
            let message = format!(
                "cannot check the batch against the contract of stream {}: {}. However, {}. Try again; the batch was \
                 not stored",
                stream.name, violations.first_violation_description, error.message
            );
            Err(ApiError { message, ..error })
        }
        (violations, _) => Ok(violations),
    }
}

async fn check_contract_on_blocking_thread(
    gateway: &Gateway,
    stream: &StreamRow,
    batch: &Bytes,
) -> Result<Option<Box<BatchViolations>>, ApiError> {
    let (id, name, batch) = (stream.id, stream.name.clone(), batch.clone());
    let verdict = with_schemas_blocking(gateway, stream.tenant, move |schemas| {
        let (_, records) =
            validate_fix_and_decode_batch(batch, &BatchLimits::FOR_STORED_BATCHES, true).ok()?;
        Some(check_against_contract(schemas, id, name.as_str(), &records, true))
    });
    match verdict.await? {
        Some(BatchVerdict::Valid) => Ok(None),
        Some(BatchVerdict::Violated(violations)) => Ok(Some(violations)),
        Some(BatchVerdict::WouldBlock) | None => {
            Err(ApiError::new(Reason::Internal, "cannot check a valid batch against its stream's contract"))
        }
    }
}

/// Counts violations in the metrics and for the publisher.
///
/// # Errors
/// BAD_BATCH, unless the contract is report-only.
pub(crate) fn report_contract_violations(
    gateway: &Gateway,
    stream: &StreamRow,
    violations: &BatchViolations,
) -> Result<(), ApiError> {
    let BatchViolations { invalid_event_count, is_batch_rejected, first_violation_description, .. } =
        violations;
    gateway
        .stream_counter_table()
        .for_stream(stream.id)
        .record_contract_violations(*invalid_event_count, *is_batch_rejected);
    gateway.record_client_observation(
        stream.id,
        ClientRole::Publisher,
        Some((*invalid_event_count, first_violation_description.as_str())),
    );
    if *is_batch_rejected { Err(violations.to_error(stream.name.as_str())) } else { Ok(()) }
}
