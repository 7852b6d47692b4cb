//! Converts the keys and values of consumed events to JSON, if they carry the id of a registered schema.
//!
//! Binary data can look like a schema id by chance. A payload is therefore left alone unless its id is registered and it is
//! valid for that schema.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use meridian_ingest::event_json::SchemaDecodedFields;
use meridian_schema::Schema;
use meridian_schema::framing::{Payload, SchemaId};
use meridian_sdk::{Admin, ConsumedEvent, SdkError, v1};
use meridian_terminal::exit::CommandFailure;
use meridian_terminal::human;
use serde_json::value::RawValue;
use uuid::Uuid;

use crate::event_part::{EventPart, contract_or_default};
use crate::registry::{ALL_SCHEMA_CONTEXTS_PREFIX, parse_definition, to_failure};

/// Number of unknown ids that are looked up one by one. After that, ids are first compared with a list of all registered
/// ids, so that a stream of arbitrary binary data does not cause a request for each event.
const MAX_UNKNOWN_SCHEMA_ID_LOOKUPS: usize = 10;
/// Time for which the list of registered ids is used before it is fetched again.
const REGISTERED_IDS_CACHE_TTL: Duration = Duration::from_secs(10);

/// Decodes the events of one stream, and caches their schemas.
pub struct EventDecoder {
    admin: Admin,
    stream: String,
    /// The stream's contract, whose subjects determine the schema context in which ids are looked up. Fetched when the
    /// first id is seen.
    contract: Option<v1::StreamContract>,
    /// The cached schemas. `None` marks an id that is not registered.
    schemas: HashMap<(EventPart, SchemaId), Option<CachedSchema>>,
    unknown_id_count: usize,
    /// All registered ids, and the time at which they were listed.
    cached_registered_ids: Option<(Instant, HashSet<SchemaId>)>,
}

struct CachedSchema {
    id: u32,
    schema: Schema,
    /// Whether an invalid payload was reported. Only the first one is.
    has_warned: bool,
}

impl EventDecoder {
    pub fn new(admin: Admin, stream: &str) -> Self {
        Self {
            admin,
            stream: stream.to_owned(),
            contract: None,
            schemas: HashMap::new(),
            unknown_id_count: 0,
            cached_registered_ids: None,
        }
    }

    /// Returns an event's value as JSON, or `None` if it cannot be decoded. Fails if the registry is unreachable.
    pub async fn decode_value(&mut self, event: &ConsumedEvent) -> Result<Option<String>, CommandFailure> {
        Ok(self.decode(event, EventPart::Value).await?.map(|(_, json)| json))
    }

    /// Returns the decoded key and value for a row of `consume --with-metadata`. Fails if the registry is unreachable.
    pub async fn decode_key_and_value(
        &mut self,
        event: &ConsumedEvent,
    ) -> Result<SchemaDecodedFields, CommandFailure> {
        let to_fields = |decoded: Option<(u32, String)>| {
            decoded.and_then(|(id, json)| Some((id, RawValue::from_string(json).ok()?))).unzip()
        };
        let (key_schema_id, key_decoded) = to_fields(self.decode(event, EventPart::Key).await?);
        let (value_schema_id, value_decoded) = to_fields(self.decode(event, EventPart::Value).await?);
        Ok(SchemaDecodedFields { key_schema_id, key_decoded, value_schema_id, value_decoded })
    }

    /// Returns the schema id and the JSON of a key or value.
    async fn decode(
        &mut self,
        event: &ConsumedEvent,
        part: EventPart,
    ) -> Result<Option<(u32, String)>, CommandFailure> {
        let data = if part == EventPart::Key { &event.key } else { &event.value };
        let Some(data) = data else { return Ok(None) };
        let Ok(payload) = Payload::parse(data, part.schema_id_header(&event.headers)) else {
            return Ok(None);
        };
        // Ids start at 1. Small big-endian numbers, which are common as keys, look like id 0.
        let Some(id) = payload.schema_id.filter(|id| *id != SchemaId::Number(0)) else { return Ok(None) };
        if !self.schemas.contains_key(&(part, id)) && !self.is_known_unregistered(id) {
            Box::pin(self.load_schema(part, id)).await.map_err(to_failure)?;
        }
        let Some(Some(cached)) = self.schemas.get_mut(&(part, id)) else { return Ok(None) };
        match cached.schema.to_json(&payload) {
            Ok(json) => Ok(Some((cached.id, json))),
            Err(violation) => {
                if !std::mem::replace(&mut cached.has_warned, true) {
                    eprintln!(
                        "meridian: warning: the {part} at offset {} of partition {} is not valid for schema {}: {}; \
                         invalid {part}s are not decoded",
                        event.offset,
                        event.lane.partition,
                        cached.id,
                        human::escape_control_chars(&violation.to_string())
                    );
                }
                Ok(None)
            }
        }
    }

    fn is_known_unregistered(&self, id: SchemaId) -> bool {
        self.cached_registered_ids.as_ref().is_some_and(|(listed_at, ids)| {
            !ids.contains(&id) && listed_at.elapsed() < REGISTERED_IDS_CACHE_TTL
        })
    }

    /// Fetches and caches the schema with this id, unless the list of registered ids shows that it does not exist.
    async fn load_schema(&mut self, part: EventPart, id: SchemaId) -> Result<(), SdkError> {
        if self.unknown_id_count >= MAX_UNKNOWN_SCHEMA_ID_LOOKUPS
            && self.cached_registered_ids.as_ref().is_none_or(|(_, ids)| !ids.contains(&id))
        {
            let ids = list_registered_schema_ids(&self.admin).await?;
            self.cached_registered_ids = Some((Instant::now(), ids));
            if self.is_known_unregistered(id) {
                return Ok(());
            }
        }
        let contract = match self.contract.take() {
            Some(contract) => contract,
            None => contract_or_default(&self.admin, &self.stream).await?,
        };
        let subject = schema_context_prefix(&part.subject(&self.stream, &contract)).to_owned();
        self.contract = Some(contract);
        let request = match id {
            SchemaId::Number(id) => v1::GetSchemaRequest { id, subject, ..Default::default() },
            SchemaId::Guid(guid) => {
                v1::GetSchemaRequest { guid: Uuid::from_bytes(guid).to_string(), ..Default::default() }
            }
        };
        let cached =
            none_if_rejected(find_schema(&self.admin, request).await)?.flatten().and_then(|response| {
                let id = response.id;
                let schema = parse_definition(&response.schema.unwrap_or_default(), &response.dependencies)
                    .inspect_err(|reason| {
                        eprintln!("meridian: warning: cannot decode events of schema {id}: {reason}")
                    });
                Some(CachedSchema { id, schema: schema.ok()?, has_warned: false })
            });
        self.unknown_id_count += usize::from(cached.is_none());
        self.schemas.insert((part, id), cached);
        Ok(())
    }
}

/// Returns a schema if it is registered. Lists its versions first, because a disconnected region answers a listing, but
/// fails a request for an unknown id with CATALOG_UNAVAILABLE. Consuming must not depend on the catalog.
async fn find_schema(
    admin: &Admin,
    request: v1::GetSchemaRequest,
) -> Result<Option<v1::GetSchemaResponse>, SdkError> {
    let subject_prefix =
        if request.guid.is_empty() { request.subject.clone() } else { ALL_SCHEMA_CONTEXTS_PREFIX.to_owned() };
    let listing = v1::ListSchemaVersionsRequest {
        subject_prefix,
        id: request.id,
        guid: request.guid.clone(),
        include_deleted: true,
        omit_text: true,
        ..Default::default()
    };
    if admin.list_schema_versions(listing).await?.is_empty() {
        return Ok(None);
    }
    admin.get_schema(request).await.map(Some)
}

/// Lists the ids and GUIDs of all contexts.
async fn list_registered_schema_ids(admin: &Admin) -> Result<HashSet<SchemaId>, SdkError> {
    let request = v1::ListSchemaVersionsRequest {
        subject_prefix: ALL_SCHEMA_CONTEXTS_PREFIX.to_owned(),
        include_deleted: true,
        omit_text: true,
        ..Default::default()
    };
    let mut ids = HashSet::new();
    for version in none_if_rejected(admin.list_schema_versions(request).await)?.unwrap_or_default() {
        ids.insert(SchemaId::Number(version.id));
        ids.extend(version.guid.parse::<Uuid>().ok().map(|guid| SchemaId::Guid(guid.into_bytes())));
    }
    Ok(ids)
}

/// Treats a schema as unknown if the node rejects the request or has no registry.
fn none_if_rejected<T>(result: Result<T, SdkError>) -> Result<Option<T>, SdkError> {
    match result {
        Err(SdkError::Refused(_) | SdkError::Foreign { .. }) => Ok(None),
        result => result.map(Some),
    }
}

/// Returns `:.staging:` for `:.staging:orders-value`, and an empty string for a subject of the default context.
fn schema_context_prefix(subject: &str) -> &str {
    let name_length = subject.strip_prefix(":.").and_then(|rest| rest.find(':'));
    name_length.map_or("", |length| &subject[..length + 3])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_context_of_a_subject() {
        assert_eq!(
            [":.test:orders-value", "orders:value", "*"].map(schema_context_prefix),
            [":.test:", "", ""]
        );
    }
}
