//! Reads all schema versions and settings from the registry that an import copies from. Uses only endpoints that all
//! Confluent-compatible registries have.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use meridian_schema_store::{
    DEFAULT_CONTEXT, VersionKey, referenced_versions, split_context_and_name, version_key,
};
use meridian_sdk::v1;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::client::{RegistryClient, encode_path_segment};
use crate::ImportError;
use crate::selection::matches_any;

/// The number of subjects that are read concurrently. It is low, because hosted registries limit the request rate.
const MAX_CONCURRENT_SUBJECT_READS: usize = 4;
/// A list of at least this many subjects may have been truncated by the registry.
const SUBJECT_LIST_TRUNCATION_THRESHOLD: usize = 1000;
/// Settings that change how a registry behaves, and that Meridian does not have.
const UNSUPPORTED_REGISTRY_SETTINGS: [&str; 4] =
    ["alias", "compatibilityGroup", "defaultMetadata", "overrideMetadata"];

/// The contents of the source registry.
#[derive(Default, PartialEq)]
pub(super) struct RegistrySnapshot {
    pub versions: BTreeMap<VersionKey, v1::SchemaVersion>,
    /// The settings, keyed by subject or context. The key of the registry-wide settings is the empty string.
    pub configs: BTreeMap<String, RegistryConfig>,
}

/// The settings of a subject, a context or the whole registry.
#[derive(Clone, Default, PartialEq)]
pub(super) struct RegistryConfig {
    pub settings: v1::SchemaSettings,
    /// The names of the settings that are set but cannot be copied.
    pub unsupported_settings: Vec<&'static str>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct VersionResponse {
    id: u32,
    guid: Option<String>,
    schema: String,
    schema_type: Option<String>,
    references: Option<Vec<SchemaReference>>,
    metadata: Option<Map<String, Value>>,
    #[serde(default)]
    rule_set: Value,
    #[serde(rename = "ts")]
    registered_at_ms: Option<u64>,
}

#[derive(Deserialize)]
struct SchemaReference {
    name: String,
    subject: String,
    /// -1 selects the latest version.
    version: i32,
}

impl RegistrySnapshot {
    /// Returns a new snapshot of the registry. Downloads only the versions and settings that this snapshot lacks.
    pub async fn reread_from(&self, registry: &RegistryClient) -> Result<Self, ImportError> {
        let next = self.read_registry(registry).await?;
        for version in next.versions.values() {
            let mut targets = referenced_versions(version).into_iter().map(|(subject, _)| subject);
            if let Some(target) =
                targets.find(|target| matches_any(&registry.settings.excluded_subjects, target))
            {
                return Err(ImportError::InvalidInput(format!(
                    "subject {:?} references the excluded subject {target:?}: exclude both or neither",
                    version.subject
                )));
            }
        }
        // Read the registry again if a reference is missing. A scan is not atomic, so it can find a new version but
        // miss one that it references.
        let is_complete =
            next.versions.values().flat_map(referenced_versions).all(|key| next.versions.contains_key(&key));
        if is_complete { Ok(next) } else { next.read_registry(registry).await }
    }

    async fn read_registry(&self, registry: &RegistryClient) -> Result<Self, ImportError> {
        let subjects = list_subjects(registry).await?;
        let reads: Vec<_> = subjects.iter().map(|subject| self.read_versions(registry, subject)).collect();
        let versions: Vec<Vec<v1::SchemaVersion>> =
            stream::iter(reads).buffered(MAX_CONCURRENT_SUBJECT_READS).try_collect().await?;

        let mut levels = BTreeSet::from([String::new()]);
        for subject in subjects {
            let context = split_context_and_name(&subject).0;
            levels.extend((context != DEFAULT_CONTEXT).then(|| format!(":{context}:")));
            levels.insert(subject);
        }
        let reads: Vec<_> = levels.iter().map(|level| self.read_config(registry, level)).collect();
        let configs: Vec<RegistryConfig> =
            stream::iter(reads).buffered(MAX_CONCURRENT_SUBJECT_READS).try_collect().await?;
        let mut versions: Vec<_> = versions.into_iter().flatten().collect();
        resolve_latest_references(&mut versions);
        Ok(Self {
            versions: versions.into_iter().map(|version| (version_key(&version), version)).collect(),
            configs: levels.into_iter().zip(configs).collect(),
        })
    }

    async fn read_versions(
        &self,
        registry: &RegistryClient,
        subject: &str,
    ) -> Result<Vec<v1::SchemaVersion>, ImportError> {
        let path = format!("/subjects/{}/versions", encode_path_segment(subject));
        let numbers: Vec<u32> = registry.get(&format!("{path}?deleted=true")).await?.unwrap_or_default();
        let mut live_numbers: Option<Vec<u32>> = None;
        let mut versions = Vec::new();
        for number in numbers {
            if let Some(known) = self.versions.get(&(subject.to_owned(), number)) {
                versions.push(known.clone());
                continue;
            }
            if live_numbers.is_none() {
                live_numbers = Some(registry.get(&path).await?.unwrap_or_default());
            }
            let deleted = !live_numbers.as_ref().is_some_and(|live| live.contains(&number));
            if let Some(response) = registry.get(&format!("{path}/{number}?deleted=true")).await? {
                versions.push(v1::SchemaVersion { deleted, ..to_schema_version(subject, number, response)? });
            }
        }
        Ok(versions)
    }

    async fn read_config(
        &self,
        registry: &RegistryClient,
        level: &str,
    ) -> Result<RegistryConfig, ImportError> {
        if let Some(known) = self.configs.get(level) {
            return Ok(known.clone());
        }
        let path = if level.is_empty() {
            "/config".to_owned()
        } else {
            format!("/config/{}", encode_path_segment(level))
        };
        let response: Option<Value> = registry.get(&path).await?;
        to_registry_config(level, &response.unwrap_or_default())
    }
}

/// Replaces each reference to "the latest version", which some registries store as -1, with that version's number.
fn resolve_latest_references(versions: &mut [v1::SchemaVersion]) {
    let mut live_keys: Vec<VersionKey> =
        versions.iter().filter(|version| !version.deleted).map(version_key).collect();
    live_keys.sort();
    let latest_by_subject: BTreeMap<String, u32> = live_keys.into_iter().collect();
    for version in versions {
        let targets = referenced_versions(version);
        let references = version.schema.iter_mut().flat_map(|schema| &mut schema.references);
        for (reference, (subject, _)) in references.zip(targets).filter(|(_, (_, number))| *number == 0) {
            reference.version = latest_by_subject.get(&subject).copied().unwrap_or_default();
        }
    }
}

/// Lists the subjects of all contexts, including soft-deleted subjects, except those that the user excluded.
async fn list_subjects(registry: &RegistryClient) -> Result<BTreeSet<String>, ImportError> {
    let mut subjects = BTreeSet::new();
    loop {
        let offset = subjects.len();
        let path = format!("/subjects?deleted=true&offset={offset}");
        let page: Vec<String> = registry.get(&path).await?.ok_or_else(|| {
            ImportError::InvalidInput(
                "the --schema-registry URL has no /subjects: specify the registry's base URL".to_owned(),
            )
        })?;
        let is_last_page = page.len() < SUBJECT_LIST_TRUNCATION_THRESHOLD;
        subjects.extend(page);
        if is_last_page || subjects.len() == offset {
            subjects.retain(|subject| !matches_any(&registry.settings.excluded_subjects, subject));
            return Ok(subjects);
        }
    }
}

fn to_schema_version(
    subject: &str,
    number: u32,
    response: VersionResponse,
) -> Result<v1::SchemaVersion, ImportError> {
    let refuse = |fault: &str| {
        ImportError::InvalidInput(format!(
            "cannot copy version {number} of subject {subject:?}: {fault}. Skip the subject with --exclude-subjects"
        ))
    };
    if !is_empty_json(&response.rule_set) {
        return Err(refuse("it has a rule set (ruleSet), and rule sets are not supported"));
    }
    let format = match response.schema_type.as_deref() {
        None | Some("" | "AVRO") => v1::SchemaFormat::Avro,
        Some("PROTOBUF") => v1::SchemaFormat::Protobuf,
        Some("JSON") => v1::SchemaFormat::Json,
        Some(other) => return Err(refuse(&format!("the schema type {other:?} is not supported"))),
    };
    let references =
        response.references.into_iter().flatten().map(|SchemaReference { name, subject, version }| {
            v1::SchemaReference { name, subject, version: version.max(0).unsigned_abs() }
        });
    // Drop empty metadata fields, as Meridian's REST API does, so that a client that registers this schema again gets
    // the same id.
    let mut metadata = response.metadata.unwrap_or_default();
    metadata.retain(|_, value| !is_empty_json(value));
    let metadata_json = if metadata.is_empty() { String::new() } else { Value::Object(metadata).to_string() };
    let schema = v1::SchemaDefinition {
        format: format.into(),
        text: response.schema,
        references: references.collect(),
        metadata_json,
    };
    Ok(v1::SchemaVersion {
        subject: subject.to_owned(),
        version: number,
        id: response.id,
        guid: response.guid.unwrap_or_default(),
        schema: Some(schema),
        deleted: false,
        registered_at_ms: response.registered_at_ms.unwrap_or_default(),
    })
}

fn to_registry_config(level: &str, response: &Value) -> Result<RegistryConfig, ImportError> {
    let refuse = |fault: String| {
        ImportError::InvalidInput(format!(
            "cannot copy the settings of {}: {fault}. Change them in the source registry",
            describe_config_level(level)
        ))
    };
    if let Some(name) =
        ["defaultRuleSet", "overrideRuleSet"].into_iter().find(|name| !is_empty_json(&response[*name]))
    {
        return Err(refuse(format!("they have a rule set ({name}), and rule sets are not supported")));
    }
    let mut settings =
        v1::SchemaSettings { normalize: response["normalize"].as_bool(), ..Default::default() };
    if let Some(name) = response["compatibilityLevel"].as_str() {
        let mode = v1::SchemaCompatibility::from_str_name(&format!("SCHEMA_COMPATIBILITY_{name}"));
        settings
            .set_compatibility(mode.ok_or_else(|| refuse(format!("unknown compatibility level {name:?}")))?);
    }
    if let Some(name) = response["compatibilityPolicy"].as_str() {
        let policy =
            v1::SchemaCompatibilityPolicy::from_str_name(&format!("SCHEMA_COMPATIBILITY_POLICY_{name}"));
        settings.set_compatibility_policy(
            policy.ok_or_else(|| refuse(format!("unknown compatibility policy {name:?}")))?,
        );
    }
    let unsupported_settings =
        UNSUPPORTED_REGISTRY_SETTINGS.into_iter().filter(|name| !is_empty_json(&response[*name])).collect();
    Ok(RegistryConfig { settings, unsupported_settings })
}

pub(super) fn describe_config_level(level: &str) -> String {
    match split_context_and_name(level) {
        (DEFAULT_CONTEXT, "") => "the registry".to_owned(),
        (context, "") => format!("context {context:?}"),
        _ => format!("subject {level:?}"),
    }
}

fn is_empty_json(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty_json),
        value => value.is_null(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn converts_versions_and_drops_empty_metadata() {
        let response = json!({
            "id": 7, "schema": "{}", "schemaType": "JSON", "references": null, "ruleSet": {"domainRules": []},
            "metadata": {"tags": {}, "properties": {"owner": "shop"}},
        });
        let version = to_schema_version("s", 2, serde_json::from_value(response).unwrap()).unwrap();
        let schema = version.schema.unwrap();
        assert_eq!((version.id, version.version, schema.format()), (7, 2, v1::SchemaFormat::Json));
        assert_eq!(schema.metadata_json, r#"{"properties":{"owner":"shop"}}"#);
    }

    #[test]
    fn resolves_a_reference_to_the_latest_version() {
        let version = |subject, number, references| {
            let response = json!({"id": number, "schema": "{}", "references": references});
            to_schema_version(subject, number, serde_json::from_value(response).unwrap()).unwrap()
        };
        let reference = json!([{"name": "Money", "subject": "money", "version": -1}]);
        let mut versions =
            [version("a", 1, reference), version("money", 2, json!([])), version("money", 1, json!([]))];
        resolve_latest_references(&mut versions);
        assert_eq!(referenced_versions(&versions[0]), [("money".to_owned(), 2)]);
    }

    #[test]
    fn converts_settings_and_refuses_rule_sets() {
        let response =
            json!({"compatibilityLevel": "FULL_TRANSITIVE", "compatibilityPolicy": "LENIENT", "alias": "t"});
        let RegistryConfig { settings, unsupported_settings } = to_registry_config("s", &response).unwrap();
        assert_eq!(settings.compatibility(), v1::SchemaCompatibility::FullTransitive);
        assert_eq!(settings.compatibility_policy(), v1::SchemaCompatibilityPolicy::Lenient);
        assert_eq!(unsupported_settings, ["alias"]);

        let response = json!({"defaultRuleSet": {"domainRules": [{"name": "encrypt"}]}});
        let reason = to_registry_config(":.eu:", &response).err().unwrap().to_string();
        assert!(reason.contains("context \".eu\"") && reason.contains("defaultRuleSet"), "{reason}");
    }
}
