//! Reads and replaces a stream's contract.

use meridian_gateway::Gateway;
use meridian_wire::v1::schema_command::Change;
use meridian_wire::{ApiError, v1};

use crate::catalog::commit_schema_change;

pub(crate) async fn get_stream_contract(
    gateway: &Gateway,
    request: v1::GetStreamContractRequest,
) -> Result<v1::GetStreamContractResponse, ApiError> {
    let (_, stream) = gateway.resolve_stream(request.stream.as_ref()).await?;
    let catalog = gateway.catalog().state();
    let contract = catalog.schemas().tenant(stream.tenant).contract(stream.id);
    Ok(v1::GetStreamContractResponse {
        contract: Some(contract.map(|stored| (**stored).clone()).unwrap_or_default()),
    })
}

/// Replaces a stream's contract, which the store validates. The contract's subjects need not exist yet, because
/// serializers can register them on first use.
pub(crate) async fn put_stream_contract(
    gateway: &Gateway,
    request: v1::PutStreamContractRequest,
) -> Result<v1::PutStreamContractResponse, ApiError> {
    let (_, stream) = gateway.resolve_stream(request.stream.as_ref()).await?;
    let contract = Some(request.contract.unwrap_or_default());
    let row = v1::StoredStreamContract { stream_id: stream.id.0, contract: contract.clone() };
    commit_schema_change(gateway, stream.tenant, Change::PutContract(row)).await?;
    Ok(v1::PutStreamContractResponse { contract })
}
