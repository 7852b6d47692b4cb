//! The `/config` and `/mode` endpoints, for a subject, a context or the tenant.

use meridian_wire::v1::{self, SchemaCompatibility, SchemaCompatibilityPolicy, SchemaMode};
use serde_json::{Value, json};

use crate::body::BodyFields;
use crate::error::{
    CONFIG_NOT_FOUND_CODE, INVALID_COMPATIBILITY_CODE, INVALID_MODE_CODE, INVALID_REQUEST_CODE,
    MODE_NOT_FOUND_CODE, RestError, excerpt_for_error,
};
use crate::query::QueryParams;
use crate::session::AuthenticatedSession;

const COMPATIBILITY_LEVEL_NAMES: [(&str, SchemaCompatibility); 7] = [
    ("NONE", SchemaCompatibility::None),
    ("BACKWARD", SchemaCompatibility::Backward),
    ("BACKWARD_TRANSITIVE", SchemaCompatibility::BackwardTransitive),
    ("FORWARD", SchemaCompatibility::Forward),
    ("FORWARD_TRANSITIVE", SchemaCompatibility::ForwardTransitive),
    ("FULL", SchemaCompatibility::Full),
    ("FULL_TRANSITIVE", SchemaCompatibility::FullTransitive),
];
const COMPATIBILITY_POLICY_NAMES: [(&str, SchemaCompatibilityPolicy); 2] =
    [("STRICT", SchemaCompatibilityPolicy::Strict), ("LENIENT", SchemaCompatibilityPolicy::Lenient)];
const SCHEMA_MODE_NAMES: [(&str, SchemaMode); 4] = [
    ("READWRITE", SchemaMode::ReadWrite),
    ("READONLY", SchemaMode::ReadOnly),
    ("READONLY_OVERRIDE", SchemaMode::ReadOnlyOverride),
    ("IMPORT", SchemaMode::Import),
];

/// The `/config` and `/mode` endpoints, bound to one request.
pub(crate) struct SettingsEndpoints<'a, S> {
    pub session: &'a S,
    pub tenant: &'a str,
    /// A subject, a context, or empty for the tenant.
    pub subject: &'a str,
    pub query: &'a QueryParams,
}

impl<S: AuthenticatedSession> SettingsEndpoints<'_, S> {
    pub async fn config(&self) -> Result<Value, RestError> {
        self.read_config(self.query.bool_param("defaultToGlobal")?).await
    }

    pub async fn put_config(&self, body: &[u8]) -> Result<Value, RestError> {
        let mut fields = BodyFields::parse(body)?;
        // Also accept the name that the field has in responses.
        let level = fields.take("compatibility")?.or(fields.take("compatibilityLevel")?);
        let policy = fields.take("compatibilityPolicy")?;
        let settings = v1::SchemaSettings {
            compatibility: parse_setting_value(
                &COMPATIBILITY_LEVEL_NAMES,
                level,
                "compatibility level",
                INVALID_COMPATIBILITY_CODE,
            )?,
            compatibility_policy: parse_setting_value(
                &COMPATIBILITY_POLICY_NAMES,
                policy,
                "compatibility policy",
                INVALID_COMPATIBILITY_CODE,
            )?,
            normalize: fields.take("normalize")?,
            ..Default::default()
        };
        fields.reject_remaining_fields()?;
        if settings == v1::SchemaSettings::default() {
            let message = "the request sets nothing: expected \"compatibility\", \"compatibilityPolicy\" or \"normalize\"";
            return Err(RestError::new(INVALID_REQUEST_CODE, message));
        }
        let request =
            v1::UpdateSchemaSettingsRequest { settings: Some(settings), ..self.build_update_request() };
        self.session.call(request).await?;
        Ok(settings_to_config_json(&settings, "compatibility"))
    }

    /// Deletes the configuration at this level, and returns the previous configuration.
    pub async fn delete_config(&self) -> Result<Value, RestError> {
        let previous = self.read_config(false).await?;
        self.session
            .call(v1::UpdateSchemaSettingsRequest { clear_config: true, ..self.build_update_request() })
            .await?;
        Ok(previous)
    }

    pub async fn mode(&self) -> Result<Value, RestError> {
        self.read_mode(self.query.bool_param("defaultToGlobal")?).await
    }

    pub async fn put_mode(&self, body: &[u8]) -> Result<Value, RestError> {
        let mut fields = BodyFields::parse(body)?;
        let name = fields.take("mode")?.unwrap_or_default();
        let mode = parse_setting_value(&SCHEMA_MODE_NAMES, Some(name), "mode", INVALID_MODE_CODE)?;
        fields.reject_remaining_fields()?;
        let settings = v1::SchemaSettings { mode, ..Default::default() };
        let request = v1::UpdateSchemaSettingsRequest {
            settings: Some(settings),
            force: self.query.bool_param("force")?,
            ..self.build_update_request()
        };
        self.session.call(request).await?;
        Ok(json!({ "mode": setting_value_name(&SCHEMA_MODE_NAMES, settings.mode()) }))
    }

    /// Deletes the mode at this level, and returns the previous mode.
    pub async fn delete_mode(&self) -> Result<Value, RestError> {
        let previous = self.read_mode(false).await?;
        self.session
            .call(v1::UpdateSchemaSettingsRequest { clear_mode: true, ..self.build_update_request() })
            .await?;
        Ok(previous)
    }

    async fn read_config(&self, inherits: bool) -> Result<Value, RestError> {
        let (own, effective) = self.own_and_effective_settings().await?;
        let own = v1::SchemaSettings { mode: 0, ..own };
        let shown = if inherits && !self.subject.is_empty() {
            // Leave out the defaults of the newer fields, which some clients do not know.
            let is_strict = effective.compatibility_policy() == SchemaCompatibilityPolicy::Strict;
            v1::SchemaSettings {
                compatibility_policy: if is_strict {
                    own.compatibility_policy
                } else {
                    effective.compatibility_policy
                },
                normalize: own.normalize.or(effective.normalize.filter(|normalize| *normalize)),
                ..effective
            }
        } else if self.subject.is_empty() || own != v1::SchemaSettings::default() {
            v1::SchemaSettings { compatibility: effective.compatibility, ..own }
        } else {
            return Err(self.not_configured_error(CONFIG_NOT_FOUND_CODE, "compatibility"));
        };
        Ok(settings_to_config_json(&shown, "compatibilityLevel"))
    }

    async fn read_mode(&self, inherits: bool) -> Result<Value, RestError> {
        let (own, effective) = self.own_and_effective_settings().await?;
        let shown = if inherits || self.subject.is_empty() { effective } else { own };
        let name = setting_value_name(&SCHEMA_MODE_NAMES, shown.mode())
            .ok_or_else(|| self.not_configured_error(MODE_NOT_FOUND_CODE, "mode"))?;
        Ok(json!({ "mode": name }))
    }

    /// Returns the settings at this level, and the effective settings.
    async fn own_and_effective_settings(
        &self,
    ) -> Result<(v1::SchemaSettings, v1::SchemaSettings), RestError> {
        let request =
            v1::GetSchemaSettingsRequest { tenant: self.tenant.to_owned(), subject: self.subject.to_owned() };
        let response = self.session.call(request).await?;
        Ok((response.own.unwrap_or_default(), response.effective.unwrap_or_default()))
    }

    fn build_update_request(&self) -> v1::UpdateSchemaSettingsRequest {
        let (tenant, subject) = (self.tenant.to_owned(), self.subject.to_owned());
        v1::UpdateSchemaSettingsRequest { tenant, subject, ..Default::default() }
    }

    fn not_configured_error(&self, code: u32, setting: &str) -> RestError {
        let subject = excerpt_for_error(self.subject);
        RestError::new(code, format!("Subject '{subject}' does not have subject-level {setting} configured"))
    }
}

/// Renders the fields that are set. The compatibility level has different names in different responses.
fn settings_to_config_json(settings: &v1::SchemaSettings, level_field: &str) -> Value {
    let fields = [
        (level_field, json!(setting_value_name(&COMPATIBILITY_LEVEL_NAMES, settings.compatibility()))),
        (
            "compatibilityPolicy",
            json!(setting_value_name(&COMPATIBILITY_POLICY_NAMES, settings.compatibility_policy())),
        ),
        ("normalize", json!(settings.normalize)),
    ];
    fields.into_iter().filter(|(_, value)| !value.is_null()).collect()
}

fn setting_value_name<T: Copy + PartialEq>(names: &[(&'static str, T)], value: T) -> Option<&'static str> {
    names.iter().find(|(_, known)| *known == value).map(|(name, _)| *name)
}

/// Returns the enum value of a name, or 0 (unspecified) if there is no name.
fn parse_setting_value<T: Copy + Into<i32>>(
    names: &[(&str, T)],
    name: Option<String>,
    setting: &str,
    error_code: u32,
) -> Result<i32, RestError> {
    let Some(name) = name else { return Ok(0) };
    let found = names.iter().find(|(known, _)| known.eq_ignore_ascii_case(&name));
    found.map(|(_, value)| (*value).into()).ok_or_else(|| {
        let expected: Vec<&str> = names.iter().map(|(known, _)| *known).collect();
        let message = format!(
            "Invalid {setting} {:?}: expected one of {}",
            excerpt_for_error(&name),
            expected.join(", ")
        );
        RestError::new(error_code, message)
    })
}
