//! Tests of the schema registry's commands as part of the catalog. Its own rules are tested in `meridian-schema-store`.

use meridian_wire::v1::schema_command::Change as SchemaChange;
use meridian_wire::{ApiError, Reason, v1};

use super::*;

fn schema_change(tenant: TenantId, change: SchemaChange) -> CatalogChange {
    CatalogChange::Schemas(Box::new(v1::SchemaCommand { tenant_id: tenant.0, change: Some(change) }))
}

/// Imports version 1 of the subject `a` with id 1.
fn import(key: u8) -> SchemaChange {
    let schema = Some(v1::StoredSchema {
        format: v1::SchemaFormat::Avro.into(),
        text: "\"string\"".into(),
        fingerprint: vec![key; 16].into(),
        guid: vec![key; 16].into(),
        ..Default::default()
    });
    let row =
        v1::StoredSchemaVersion { subject: "a".into(), version: 1, id: 1, schema, ..Default::default() };
    SchemaChange::ImportVersions(v1::SchemaImport { versions: vec![row] })
}

/// Applies a command through its encoded form, and checks that a snapshot is complete.
fn apply(catalog: &mut Catalog, command: &Command) -> Reply {
    let reply = StateMachine::apply(catalog, &command.to_bytes()).unwrap();
    assert_eq!(Catalog::from_bytes(&catalog.to_bytes()).unwrap(), *catalog);
    reply_from_bytes(&reply).unwrap()
}

#[test]
fn commands_need_the_feature_level_and_a_tenant_and_are_applied_once() {
    let mut catalog = bootstrapped_catalog();
    let command = |tenant, key| command_at(5, schema_change(tenant, import(key)));
    catalog.feature_level = FeatureLevel::Billing.number();
    assert_eq!(
        error_code(apply(&mut catalog, &command(TenantId::DEFAULT, 1))),
        CatalogErrorCode::FeatureLevel
    );
    assert_eq!(v1::CatalogState::decode(catalog.to_bytes()).unwrap().schemas, None);
    catalog.feature_level = FeatureLevel::V0_3.number();
    assert_eq!(error_code(apply(&mut catalog, &command(TenantId(77), 1))), CatalogErrorCode::TenantNotFound);
    assert_eq!(error_code(apply(&mut catalog, &command(TenantId::SYSTEM, 1))), CatalogErrorCode::TenantInUse);

    let first = command(TenantId::DEFAULT, 1);
    assert_eq!(Catalog::max_command_bytes(&first.to_bytes()), MAX_SCHEMA_COMMAND_BYTES);
    for _ in 0..2 {
        let expected = CommandOutcome::SchemasChanged(v1::SchemaReply { changes: 1, ..Default::default() });
        assert_eq!(apply(&mut catalog, &first), Ok(expected));
    }
    let error = ApiError::from(apply(&mut catalog, &command(TenantId::DEFAULT, 2)).unwrap_err());
    assert_eq!((error.reason, error.metadata["registry_code"].as_str()), (Reason::CatalogRefused, "42205"));
}

#[test]
fn contracts_are_deleted_with_their_stream_and_schemas_with_their_tenant() {
    let mut catalog = bootstrapped_catalog();
    let commit = |catalog: &mut Catalog, change: CatalogChange| apply(catalog, &command_at(5, change));
    let shop_name = TenantName::new("shop").unwrap();
    commit(&mut catalog, CatalogChange::ChangeAccess(AccessChange::CreateTenant(shop_name.clone()))).unwrap();
    let shop = catalog.tenant_by_name(&shop_name).unwrap().id;
    commit(&mut catalog, schema_change(shop, import(1))).unwrap();

    let (tenant, name) = (TenantId::DEFAULT, StreamName::new("orders").unwrap());
    let create = CreateStream { tenant, name: name.clone(), settings: settings(1) };
    commit(&mut catalog, CatalogChange::CreateStream(create)).unwrap();
    let stream = catalog.stream_by_name(tenant, &name).unwrap().id;
    let put_contract = |tenant| {
        let contract = Some(v1::StreamContract { owner: "sales".into(), ..Default::default() });
        schema_change(
            tenant,
            SchemaChange::PutContract(v1::StoredStreamContract { stream_id: stream.0, contract }),
        )
    };
    assert_eq!(error_code(commit(&mut catalog, put_contract(shop))), CatalogErrorCode::StreamNotFound);
    commit(&mut catalog, put_contract(tenant)).unwrap();
    assert_eq!(catalog.schemas().tenant(tenant).contract(stream).unwrap().owner, "sales");

    commit(&mut catalog, CatalogChange::DeleteStream(stream)).unwrap();
    assert!(catalog.schemas().tenant(tenant).contract(stream).is_none());
    assert!(catalog.schemas().tenant(shop).schema(".", 1).is_some());
    commit(&mut catalog, CatalogChange::ChangeAccess(AccessChange::DeleteTenant(shop_name))).unwrap();
    assert!(catalog.schemas().tenant(shop).schema(".", 1).is_none());
}
