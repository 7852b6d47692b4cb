//! Tests of the check of a batch.

use meridian_batch::{BatchBuilder, BatchLimits, Codec, Event, Header, decode_batch};
use meridian_schema::framing::{VALUE_SCHEMA_ID_HEADER, prepend_schema_id};
use meridian_schema_store::SchemaStore;
use meridian_types::TenantId;
use meridian_wire::v1::{self, SchemaEnforcement, SchemaFormat};

use crate::check::MAX_SCHEMAS_PER_BATCH;
use crate::{
    BatchVerdict, BatchViolations, KnownTenantSchemas, SchemaCache, check_batch, remap_error_event_indexes,
};

const TENANT: TenantId = TenantId(1);
const ORDER: &str = r#"{"type": "object", "additionalProperties": {"type": "number"}}"#;
const VALID: &[u8] = br#"{"price": 1}"#;
const INVALID: &[u8] = br#"{"price": "secret"}"#;

#[derive(Default)]
struct Registry {
    catalog: SchemaStore,
    mirrored: Option<SchemaStore>,
    cache: SchemaCache,
}

/// Returns a version whose GUID repeats the low byte of `id`.
fn row(subject: &str, version: u32, id: u32, format: SchemaFormat, text: &str) -> v1::StoredSchemaVersion {
    let digest = vec![id as u8; 16];
    let schema = v1::StoredSchema {
        format: format.into(),
        text: text.to_owned().into(),
        fingerprint: digest.clone().into(),
        guid: digest.into(),
        revision: id.into(),
        ..Default::default()
    };
    let (subject, schema, revision) = (subject.to_owned(), Some(schema), id.into());
    v1::StoredSchemaVersion {
        tenant_id: TENANT.0,
        subject,
        version,
        id,
        schema,
        revision,
        ..Default::default()
    }
}

impl Registry {
    fn new() -> Self {
        let mut registry = Self::default();
        for row in [
            v1::StoredSchemaVersion { deleted: true, ..row("orders-value", 1, 1, SchemaFormat::Json, "{}") },
            row("orders-value", 2, 2, SchemaFormat::Json, ORDER),
            row("orders-key", 1, 3, SchemaFormat::Avro, r#""long""#),
            row(":.staging:orders-value", 1, 4, SchemaFormat::Json, "{}"),
        ] {
            registry.catalog.insert_mirrored_version(row).unwrap();
        }
        registry
    }

    fn verdict(&self, contract: &v1::StreamContract, events: &[Event], may_block: bool) -> BatchVerdict {
        let mut builder = BatchBuilder::new(Codec::Zstd);
        events.iter().for_each(|event| builder.push(event).unwrap());
        let records = decode_batch(builder.build().unwrap(), &BatchLimits::DEFAULT).unwrap();
        let mirrored_schemas = self.mirrored.as_ref().map(|store| store.tenant(TENANT));
        let schemas = KnownTenantSchemas {
            catalog_schemas: self.catalog.tenant(TENANT),
            mirrored_schemas,
            cache: &self.cache,
        };
        check_batch(schemas, "orders", contract, &records, may_block)
    }

    fn accepts(&self, contract: &v1::StreamContract, event: Event) -> bool {
        self.verdict(contract, &[event], true) == BatchVerdict::Valid
    }

    #[track_caller]
    fn violations(&self, contract: &v1::StreamContract, events: &[Event]) -> BatchViolations {
        match self.verdict(contract, events, true) {
            BatchVerdict::Violated(violations) => *violations,
            verdict => panic!("{verdict:?}"),
        }
    }
}

fn contract(enforcement: SchemaEnforcement, subject: &str) -> v1::StreamContract {
    v1::StreamContract {
        value_enforcement: enforcement.into(),
        value_subject: subject.to_owned(),
        ..Default::default()
    }
}

fn event(value: &[u8]) -> Event {
    Event { value: Some(value.to_vec().into()), ..Event::default() }
}

fn with_id(id: u32, body: &[u8]) -> Event {
    event(&prepend_schema_id(id, body))
}

fn with_guid(byte: u8, body: &[u8]) -> Event {
    event(&[&[1][..], &[byte; 16][..], body].concat())
}

#[test]
fn accepts_id_as_prefix_guid_or_header() {
    let (registry, contract) = (Registry::new(), contract(SchemaEnforcement::Payload, ""));
    for (body, is_valid) in [(VALID, true), (INVALID, false)] {
        let header =
            Header { key: VALUE_SCHEMA_ID_HEADER.to_owned(), value: Some(prepend_schema_id(2, b"").into()) };
        for event in [with_id(2, body), with_guid(2, body), Event { headers: vec![header], ..event(body) }] {
            assert_eq!(registry.accepts(&contract, event.clone()), is_valid, "{event:?}");
        }
    }
}

#[test]
fn id_must_be_a_version_of_the_subject_that_is_not_deleted() {
    let (registry, contract) = (Registry::new(), contract(SchemaEnforcement::Id, ""));
    assert!(registry.accepts(&contract, with_id(2, b"not checked")));
    for (event, expected, may_be_outdated) in [
        (with_id(1, VALID), "schema 1 (orders-value version 1), which is deleted", true),
        (with_id(3, VALID), "schema 3, which is not a version of subject orders-value", true),
        (with_id(4, VALID), "schema 4, which is not registered", true),
        (with_guid(4, VALID), "schema 04040404-0404-0404-0404-040404040404, which is not a version", true),
        (event(VALID), "has no schema id", false),
        (event(b""), "has no schema id", false),
        (event(&[0, 0, 2]), "has a malformed schema id", false),
    ] {
        let violations = registry.violations(&contract, &[event]);
        assert!(violations.first_violation_description.contains(expected), "{violations:?}");
        assert_eq!(violations.schemas_may_be_outdated, may_be_outdated, "{violations:?}");
    }
}

#[test]
fn subject_can_be_any_or_in_a_context() {
    let registry = Registry::new();
    let accepted_ids = |subject| -> Vec<u32> {
        (1..=5)
            .filter(|id| registry.accepts(&contract(SchemaEnforcement::Id, subject), with_id(*id, b"")))
            .collect()
    };
    assert_eq!(accepted_ids("*"), [2, 3]);
    assert_eq!(accepted_ids(":.staging:orders-value"), [4]);
    assert!(!registry.accepts(&contract(SchemaEnforcement::Id, "*"), with_guid(4, b"")));
}

#[test]
fn plain_json_is_validated_against_latest_json_schema() {
    let registry = Registry::new();
    let accepts =
        |subject, body| registry.accepts(&contract(SchemaEnforcement::Payload, subject), event(body));
    assert!(accepts("", VALID) && !accepts("", INVALID));
    assert!(!accepts("*", VALID) && !accepts("orders-key", VALID) && !accepts("missing", VALID));
    let violations = registry.violations(&contract(SchemaEnforcement::Payload, "missing"), &[event(VALID)]);
    assert!(
        violations.first_violation_description.contains("subject missing has no schema"),
        "{violations:?}"
    );
}

#[test]
fn checks_keys_but_accepts_null_parts() {
    let registry = Registry::new();
    let contract = v1::StreamContract {
        key_enforcement: SchemaEnforcement::Payload.into(),
        ..contract(SchemaEnforcement::Payload, "")
    };
    let with_key = |body: &[u8]| Event { key: Some(prepend_schema_id(3, body).into()), ..Event::default() };
    assert!(registry.accepts(&contract, Event::default()) && registry.accepts(&contract, with_key(&[2])));
    let violations =
        registry.violations(&contract, &[Event { value: Some(INVALID.into()), ..with_key(&[0x80]) }]);
    assert_eq!(
        (violations.invalid_event_count, violations.to_error("orders").metadata["part"].as_str()),
        (1, "key")
    );
}

#[test]
fn error_describes_first_violation_and_lists_all() {
    let events = [VALID, INVALID, VALID, INVALID].map(|body| with_id(2, body));
    let violations = Registry::new().violations(&contract(SchemaEnforcement::Payload, ""), &events);
    let error = violations.to_error("orders");
    let expected = "event 1 violates the contract of stream orders: the value does not match schema 2 (orders-value \
                    version 2) at $.price: ";
    assert!(error.message.starts_with(expected) && !error.message.contains("secret"), "{error}");
    let details = ["event_index", "event_indexes", "part", "path"].map(|key| error.metadata[key].as_str());
    assert_eq!((violations.invalid_event_count, details), (2, ["1", "1,3", "value", "$.price"]));

    let error = remap_error_event_indexes(error, &[0, 12, 13, 20]);
    assert!(error.message.starts_with("event 12 violates"), "{error}");
    assert_eq!(["event_index", "event_indexes"].map(|key| error.metadata[key].as_str()), ["12", "12,20"]);
}

#[test]
fn error_is_short_whatever_the_batch_contains() {
    let body = format!(r#"{{"\u001b{}": null}}"#, "é".repeat(1000));
    let events = vec![event(body.as_bytes()); 500];
    let violations = Registry::new().violations(&contract(SchemaEnforcement::Payload, ""), &events);
    let error = violations.to_error("orders");
    assert_eq!(violations.invalid_event_count, 500);
    assert!(error.message.len() < 1000 && !error.message.contains(char::is_control), "{error}");
    assert!(error.metadata.values().all(|detail| detail.len() < 500), "{error:?}");
}

#[test]
fn compiles_only_where_it_may_block() {
    let (registry, events) = (Registry::new(), [with_id(2, VALID)]);
    assert_eq!(registry.verdict(&contract(SchemaEnforcement::Id, ""), &events, false), BatchVerdict::Valid);
    let contract = contract(SchemaEnforcement::Payload, "");
    let verdicts = [false, true, false].map(|may_block| registry.verdict(&contract, &events, may_block));
    assert_eq!(verdicts, [BatchVerdict::WouldBlock, BatchVerdict::Valid, BatchVerdict::Valid]);
}

#[test]
fn accepts_version_that_was_mirrored_ahead_of_the_catalog() {
    let (mut registry, contract) = (Registry::new(), contract(SchemaEnforcement::Payload, ""));
    let mut mirrored = registry.catalog.clone();
    mirrored.insert_mirrored_version(row("orders-value", 3, 9, SchemaFormat::Json, ORDER)).unwrap();
    assert!(!registry.accepts(&contract, with_id(9, VALID)));
    registry.mirrored = Some(mirrored);
    assert!(
        registry.accepts(&contract, with_id(9, VALID)) && !registry.accepts(&contract, with_id(9, INVALID))
    );
}

#[test]
fn limits_number_of_schemas_in_a_batch() {
    let (mut registry, ids) = (Registry::new(), 10..=10 + MAX_SCHEMAS_PER_BATCH as u32);
    for id in ids.clone() {
        registry
            .catalog
            .insert_mirrored_version(row("orders-value", id, id, SchemaFormat::Json, "{}"))
            .unwrap();
    }
    let events: Vec<Event> = ids.map(|id| with_id(id, VALID)).collect();
    let violations = registry.violations(&contract(SchemaEnforcement::Payload, ""), &events);
    assert_eq!(violations.event_indexes, [MAX_SCHEMAS_PER_BATCH as u32]);
}
