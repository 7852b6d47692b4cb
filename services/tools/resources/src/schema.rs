//! The spec of a subject in the schema registry.

use meridian_sdk::{Admin, v1};
use meridian_types::TenantName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::calls::Calls;
use crate::error::{Error, none_if_not_found};
use crate::model::{to_message, to_spec};
use crate::object::DeletionPolicy;
use crate::units::{is_default, sorted_unique};

/// A subject of the schema registry, with its current schema.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct SchemaSpec {
    /// Name of the subject, such as `orders-value`. Defaults to `metadata.name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// Tenant of the subject. Required only if several tenants list the namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Language of the schema.
    pub format: SchemaFormat,
    /// Rule that each new version must satisfy. Defaults to the tenant's setting, which defaults to `BACKWARD`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compatibility: Option<Compatibility>,
    /// How versions of a JSON Schema are compared. Defaults to the tenant's setting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compatibility_policy: Option<CompatibilityPolicy>,
    /// Whether schemas are normalised before they are registered. Defaults to the tenant's setting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub normalize: Option<bool>,
    /// Schemas that `text` refers to.
    #[serde(default, deserialize_with = "crate::units::null_as_empty", skip_serializing_if = "is_default")]
    pub references: Vec<SchemaReference>,
    /// Source of the schema. It is registered as a new version, unless the subject already has it.
    pub text: String,
    /// Versions 1, 2 and so on, which a new subject gets before `text`, without compatibility checks. `{}` stands for a
    /// deleted version. Ignored if the subject exists.
    #[serde(default, deserialize_with = "crate::units::null_as_empty", skip_serializing_if = "is_default")]
    pub earlier_versions: Vec<EarlierSchema>,
    /// Whether deleting this resource soft-deletes all versions of the subject. Defaults to `Retain`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deletion_policy: Option<DeletionPolicy>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SchemaFormat {
    #[default]
    Avro,
    Protobuf,
    Json,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Compatibility {
    None,
    Backward,
    BackwardTransitive,
    Forward,
    ForwardTransitive,
    Full,
    FullTransitive,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum CompatibilityPolicy {
    Strict,
    Lenient,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct SchemaReference {
    /// Name in `text`: an Avro type name, a Protobuf import path or a `$ref` URL.
    pub name: String,
    /// Subject of the referenced schema.
    pub subject: String,
    /// Version of the referenced schema.
    #[schemars(range(min = 1, max = 2_147_483_647))]
    pub version: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct EarlierSchema {
    /// Language of the schema. Defaults to `avro`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub format: Option<SchemaFormat>,
    /// Schemas that `text` refers to.
    #[serde(default, deserialize_with = "crate::units::null_as_empty", skip_serializing_if = "is_default")]
    pub references: Vec<SchemaReference>,
    /// Source of the schema.
    #[serde(default, skip_serializing_if = "is_default")]
    pub text: String,
}

/// Returns the full name of a subject that a schema of subject `from` references, by default in its own context.
pub(crate) fn referenced_subject(from: &str, subject: &str) -> String {
    match from.strip_prefix(":.").and_then(|rest| rest.split_once(':')) {
        Some((context, _)) if !subject.starts_with(":.") => format!(":.{context}:{subject}"),
        _ => subject.trim_start_matches(":.:").to_owned(),
    }
}

/// Returns the settings under which any sequence of versions is stored unchanged.
fn settings_for_history() -> v1::SchemaSettings {
    let compatibility = v1::SchemaCompatibility::None.into();
    v1::SchemaSettings { compatibility, normalize: Some(false), ..Default::default() }
}

impl SchemaSpec {
    pub(crate) fn into_canonical(self, subject: &str) -> Result<Self, Error> {
        if subject.is_empty() || subject.ends_with(':') || subject.contains(char::is_control) {
            return Err(Error::invalid_field("subject", format!("invalid subject {subject:?}")));
        }
        self.definitions()?;
        Ok(Self { subject: Some(subject.to_owned()), tenant: None, deletion_policy: None, ..self })
    }

    /// Reads a subject's latest version and its settings.
    pub(crate) async fn read(admin: &Admin, subject: &str) -> Result<Option<Self>, Error> {
        let request = v1::GetSchemaVersionRequest { subject: subject.to_owned(), ..Default::default() };
        let Some(latest) = none_if_not_found(admin.get_schema_version(request).await)? else {
            return Ok(None);
        };
        let latest = v1::SchemaVersion { subject: subject.to_owned(), ..latest.version.unwrap_or_default() };
        let request = v1::GetSchemaSettingsRequest { subject: subject.to_owned(), ..Default::default() };
        let settings = none_if_not_found(admin.get_schema_settings(request).await)?;
        Self::from_wire(&latest, settings.and_then(|settings| settings.own)).map(Some)
    }

    pub(crate) fn from_wire(
        latest: &v1::SchemaVersion,
        settings: Option<v1::SchemaSettings>,
    ) -> Result<Self, Error> {
        to_spec(to_spec(Self::default(), latest)?, &settings.unwrap_or_default())
    }

    fn subject(&self) -> String {
        self.subject.clone().unwrap_or_default()
    }

    fn definition(&self) -> Result<v1::SchemaDefinition, Error> {
        to_message("", self)
    }

    /// Returns the versions of a new subject. A placeholder uses up the number of each deleted one.
    fn definitions(&self) -> Result<Vec<v1::SchemaDefinition>, Error> {
        let earlier = self.earlier_versions.iter().enumerate().map(|(index, row)| {
            if !is_default(row) {
                return to_message::<v1::SchemaDefinition>("earlierVersions.", row);
            }
            let text = format!(r#"{{"title":"deleted version {}"}}"#, index + 1);
            Ok(v1::SchemaDefinition { format: v1::SchemaFormat::Json.into(), text, ..Default::default() })
        });
        earlier.chain([self.definition()]).collect()
    }

    /// Returns the other subjects that any version references.
    pub(crate) fn referenced_subjects(&self) -> Vec<String> {
        let (own, earlier) = (self.subject(), self.earlier_versions.iter().flat_map(|row| &row.references));
        let subjects = earlier.chain(&self.references).map(|row| referenced_subject(&own, &row.subject));
        sorted_unique(subjects.filter(|subject| *subject != own).collect())
    }

    /// Drops the earlier versions, unless an interrupted apply has left the subject at one of them.
    pub(crate) fn keep_current_history(&mut self, current: &Self) -> Result<(), Error> {
        let is_interrupted = current.settings()? == settings_for_history()
            && current.definition() != self.definition()
            && self.definitions()?.contains(&current.definition()?);
        if !is_interrupted {
            self.earlier_versions.clear();
        }
        Ok(())
    }

    fn settings(&self) -> Result<v1::SchemaSettings, Error> {
        to_message("", self)
    }

    /// Gives `current` this spec's schema if any version of the subject is equivalent to it, so that none is registered.
    pub(crate) async fn adopt_if_registered(&self, admin: &Admin, current: &mut Self) -> Result<(), Error> {
        if current.definition() == self.definition() {
            return Ok(());
        }
        let (subject, schema) = (self.subject(), Some(self.definition()?));
        match admin.lookup_schema(v1::LookupSchemaRequest { subject, schema, ..Default::default() }).await {
            Ok(_) => {
                let Self { format, references, text, .. } = self.clone();
                (current.format, current.references, current.text) = (format, references, text);
            }
            Err(error) if error.registry_code().is_none() => return Err(error.into()),
            Err(_) => {}
        }
        Ok(())
    }

    pub(crate) fn calls(&self, tenant: &TenantName, current: Option<&Self>) -> Result<Calls, Error> {
        let mut calls = Calls::default();
        let configure = |settings: v1::SchemaSettings| {
            let (tenant, subject, settings) = (tenant.to_string(), self.subject(), Some(settings));
            v1::UpdateSchemaSettingsRequest {
                tenant,
                subject,
                settings,
                clear_config: true,
                ..Default::default()
            }
        };
        let register = |version: u32, schema: v1::SchemaDefinition| {
            let (tenant, subject, schema) = (tenant.to_string(), self.subject(), Some(schema));
            v1::RegisterSchemaRequest { tenant, subject, schema, version, ..Default::default() }
        };
        if !self.earlier_versions.is_empty() {
            calls.add(&configure(settings_for_history()));
            for (version, schema) in (1..).zip(self.definitions()?) {
                calls.add(&register(version, schema));
            }
            for (version, _) in (1u32..).zip(&self.earlier_versions).filter(|(_, row)| is_default(*row)) {
                let (tenant, subject, version) = (tenant.to_string(), self.subject(), Some(version));
                calls.add(&v1::DeleteSchemaVersionsRequest {
                    tenant,
                    subject,
                    version,
                    ..Default::default()
                });
            }
            calls.add(&configure(self.settings()?));
            return Ok(calls);
        }
        // Apply the settings first, because they determine whether the schema is accepted.
        if self.settings()? != current.map(Self::settings).transpose()?.unwrap_or_default() {
            calls.add(&configure(self.settings()?));
        }
        if current.is_none_or(|current| current.definition() != self.definition()) {
            calls.add(&register(0, self.definition()?));
        }
        Ok(calls)
    }
}
