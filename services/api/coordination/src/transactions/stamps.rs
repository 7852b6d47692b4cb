//! Rejects a producer's delayed requests in a failover domain (docs/internals/transactions.md#delayed-requests).

use meridian_wire::v1::stored_transaction::State;
use meridian_wire::v1::transaction_request::Ask;
use meridian_wire::v1::transaction_response::Refusal;
use meridian_wire::v1::{StoredTransaction, TransactionRequest};

const TOKEN_EPOCH_SHIFT: u32 = 33;

/// Returns a value other than 0 that changes with the epoch, and when a transaction begins or is decided.
pub(super) fn current_token(stored: &StoredTransaction) -> u64 {
    let epoch = u64::from(stored.producer.unwrap_or_default().epoch.cast_unsigned());
    ((epoch + 1) << TOKEN_EPOCH_SHIFT)
        | (u64::from(stored.number.cast_unsigned()) << 1)
        | u64::from(stored.state() == State::Open)
}

/// Returns the row with the request's stamp, unless the client may have abandoned the request and continued.
pub(super) fn accept_stamp(
    mut stored: StoredTransaction,
    request: &TransactionRequest,
) -> Result<StoredTransaction, Refusal> {
    let (Some(stamp), token) = (request.stamp, current_token(&stored)) else { return Ok(stored) };
    let is_token_current = match request.ask {
        // A repeated commit or abort changes nothing.
        Some(Ask::Commit(_)) if stored.state() != State::Open => return Ok(stored),
        // A busy producer must not keep its successor out.
        Some(Ask::Init(_)) => stamp.token >> TOKEN_EPOCH_SHIFT == token >> TOKEN_EPOCH_SHIFT,
        _ => stamp.token == token,
    };
    let has_positions = matches!(&request.ask, Some(Ask::Add(add)) if !add.positions.is_empty());
    let last =
        if has_positions { stored.positions_stamp.replace(stamp) } else { stored.stamp.replace(stamp) };
    if last.is_some_and(|last| last.process_id != stamp.process_id || last.sequence > stamp.sequence) {
        if !is_token_current {
            return Err(Refusal::PossiblyDelayed);
        }
        // The client may have abandoned positions on the node that it has left.
        stored.positions_stamp = Some(stamp);
    }
    Ok(stored)
}
