//! Applies the commands of the schema registry, whose rules are in `meridian-schema-store`.

use meridian_schema_store::{REGISTRY_CODE_DETAIL_KEY, RegistryError};
use meridian_types::{StreamId, TenantId, Timestamp};
use meridian_wire::v1::schema_command::Change;
use meridian_wire::{Reason, v1};

use super::access_changes::system_tenant_error;
use super::error::{CatalogError, CatalogErrorCode as Code};
use super::reply::{CommandOutcome, Reply};
use super::state::Catalog;

/// Size limit of a schema command. It holds the largest schema with its references, or one part of an import.
pub const MAX_SCHEMA_COMMAND_BYTES: usize = 4 * 1024 * 1024;

pub(super) fn change_schemas(catalog: &mut Catalog, command: v1::SchemaCommand, at: Timestamp) -> Reply {
    let tenant = TenantId(command.tenant_id);
    if tenant == TenantId::SYSTEM {
        return Err(system_tenant_error());
    }
    if catalog.tenant(tenant).is_none() {
        return Err(CatalogError::new(Code::TenantNotFound, format!("tenant {tenant} does not exist")));
    }
    if let Some(Change::PutContract(row)) = &command.change
        && catalog.stream(StreamId(row.stream_id)).is_none_or(|stream| stream.tenant != tenant)
    {
        return Err(CatalogError::new(
            Code::StreamNotFound,
            format!("stream {} does not exist", row.stream_id),
        ));
    }
    catalog.schemas.apply(command, at).map(CommandOutcome::SchemasChanged).map_err(to_catalog_error)
}

fn to_catalog_error(error: RegistryError) -> CatalogError {
    let code = match error.code.reason() {
        Reason::InvalidArgument => Code::Malformed,
        Reason::VersionConflict => Code::VersionConflict,
        _ => Code::SchemaRegistry,
    };
    CatalogError::new(code, error.message).with_detail(REGISTRY_CODE_DETAIL_KEY, error.code.number())
}
