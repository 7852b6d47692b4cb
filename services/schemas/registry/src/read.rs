//! Handles the schema registry requests that look up one schema or one version of a subject.

use std::collections::BTreeSet;

use meridian_gateway::Gateway;
use meridian_schema_store::{
    DEFAULT_CONTEXT, ErrorCode, SettingsLevel, Subject, TenantSchemas, Version, split_context_and_name,
};
use meridian_wire::{ApiError, v1};

use crate::candidate::{CandidateSchema, ParseOptions};
use crate::catalog::{find_in_tenant_schemas, run_with_schema_store};
use crate::convert::{
    dependencies_to_wire, format_guid, parse_guid, replace_text_with_descriptor, version_to_wire,
};

pub(crate) async fn get_schema(
    gateway: &Gateway,
    request: v1::GetSchemaRequest,
) -> Result<v1::GetSchemaResponse, ApiError> {
    let principal = gateway.authorize_tenant(&request.tenant)?;
    let (context, _) = split_context_and_name(&request.subject);
    let mut response = find_in_tenant_schemas(gateway, principal.tenant, |schemas| {
        let schema = match request.guid.as_str() {
            "" => schemas.schema(context, request.id).ok_or_else(|| {
                let scope = if context == DEFAULT_CONTEXT {
                    String::new()
                } else {
                    format!("context {context:?} of ")
                };
                format!("schema {} not found in {scope}tenant {}", request.id, principal.tenant_name)
            }),
            guid => parse_guid(guid)
                .and_then(|guid| schemas.schema_by_guid(context, &guid))
                .ok_or_else(|| format!("schema {guid:?} not found in tenant {}", principal.tenant_name)),
        };
        let schema = schema.map_err(|message| ErrorCode::SchemaNotFound.error(message))?;
        Ok(v1::GetSchemaResponse {
            id: schema.id,
            guid: format_guid(schema.guid),
            schema: Some(schema.definition()),
            dependencies: dependencies_to_wire(schemas, &schema.references),
            max_id: schemas.max_id(&schema.context),
        })
    })
    .await?;
    if request.serialized {
        replace_text_with_descriptor(response.schema.as_mut(), &response.dependencies).await?;
    }
    Ok(response)
}

pub(crate) async fn get_schema_version(
    gateway: &Gateway,
    request: v1::GetSchemaVersionRequest,
) -> Result<v1::GetSchemaVersionResponse, ApiError> {
    let tenant = gateway.authorize_tenant(&request.tenant)?.tenant;
    let subject = Subject::parse(&request.subject)?;
    let mut response = find_in_tenant_schemas(gateway, tenant, |schemas| {
        let version = schemas.require_version(&subject, request.version, request.include_deleted)?;
        Ok(build_version_response(schemas, version))
    })
    .await?;
    if request.serialized {
        let definition = response.version.as_mut().and_then(|version| version.schema.as_mut());
        replace_text_with_descriptor(definition, &response.dependencies).await?;
    }
    Ok(response)
}

pub(crate) fn build_version_response(
    schemas: &TenantSchemas,
    version: &Version,
) -> v1::GetSchemaVersionResponse {
    let referrers = schemas.referencing_versions(version).filter(|referrer| !referrer.deleted);
    let referrer_ids: BTreeSet<u32> = referrers.map(|referrer| referrer.schema.id).collect();
    v1::GetSchemaVersionResponse {
        version: Some(version_to_wire(version, true)),
        dependencies: dependencies_to_wire(schemas, &version.schema.references),
        referenced_by: referrer_ids.into_iter().collect(),
    }
}

pub(crate) async fn lookup_schema(
    gateway: &Gateway,
    request: v1::LookupSchemaRequest,
) -> Result<v1::LookupSchemaResponse, ApiError> {
    let tenant = gateway.authorize_tenant(&request.tenant)?.tenant;
    let subject = Subject::parse(&request.subject)?;
    let serialized = request.serialized;
    let (mut version, dependencies) = run_with_schema_store(gateway, move |store| {
        let schemas = store.tenant(tenant);
        schemas.require_version(&subject, 0, request.include_deleted)?;
        let settings = schemas.effective_settings(&SettingsLevel::Subject(subject.clone()));
        let options =
            ParseOptions { normalize: request.normalize || settings.normalize(), include_deleted: true };
        let candidate = CandidateSchema::parse(schemas, &subject, request.schema.as_ref(), options)?;
        let version = schemas.version_with_fingerprint(&subject, &candidate.fingerprint);
        let version =
            version.filter(|version| request.include_deleted || !version.deleted).ok_or_else(|| {
                ErrorCode::SchemaNotFound
                    .error(format!("schema not found in subject {subject}; register it first"))
            })?;
        Ok((version_to_wire(version, true), dependencies_to_wire(schemas, &version.schema.references)))
    })
    .await?;
    if serialized {
        replace_text_with_descriptor(version.schema.as_mut(), &dependencies).await?;
    }
    Ok(v1::LookupSchemaResponse { version: Some(version) })
}
