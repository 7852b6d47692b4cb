//! The `/config` and `/mode` endpoints, for a subject, a context or the tenant.

use meridian_wire::v1::{self, SchemaCompatibility, SchemaCompatibilityPolicy, SchemaMode};
use serde_json::{Value, json};

use crate::body::Fields;
use crate::error::{
    CONFIG_NOT_FOUND, INVALID_COMPATIBILITY, INVALID_MODE, INVALID_REQUEST, MODE_NOT_FOUND, RestError,
    excerpt,
};
use crate::query::Query;
use crate::session::Session;

const LEVELS: [(&str, SchemaCompatibility); 7] = [
    ("NONE", SchemaCompatibility::None),
    ("BACKWARD", SchemaCompatibility::Backward),
    ("BACKWARD_TRANSITIVE", SchemaCompatibility::BackwardTransitive),
    ("FORWARD", SchemaCompatibility::Forward),
    ("FORWARD_TRANSITIVE", SchemaCompatibility::ForwardTransitive),
    ("FULL", SchemaCompatibility::Full),
    ("FULL_TRANSITIVE", SchemaCompatibility::FullTransitive),
];
const POLICIES: [(&str, SchemaCompatibilityPolicy); 2] =
    [("STRICT", SchemaCompatibilityPolicy::Strict), ("LENIENT", SchemaCompatibilityPolicy::Lenient)];
const MODES: [(&str, SchemaMode); 4] = [
    ("READWRITE", SchemaMode::ReadWrite),
    ("READONLY", SchemaMode::ReadOnly),
    ("READONLY_OVERRIDE", SchemaMode::ReadOnlyOverride),
    ("IMPORT", SchemaMode::Import),
];

/// Serves one request.
pub(crate) struct SettingsEndpoints<'a, S> {
    pub session: &'a S,
    pub tenant: &'a str,
    /// A subject, a context, or empty for the tenant.
    pub subject: &'a str,
    pub query: &'a Query,
}

impl<S: Session> SettingsEndpoints<'_, S> {
    pub async fn config(&self) -> Result<Value, RestError> {
        self.read_config(self.query.flag("defaultToGlobal")?).await
    }

    pub async fn put_config(&self, body: &[u8]) -> Result<Value, RestError> {
        let mut fields = Fields::parse(body)?;
        // Also accept the name that the field has in responses.
        let level = fields.take("compatibility")?.or(fields.take("compatibilityLevel")?);
        let policy = fields.take("compatibilityPolicy")?;
        let settings = v1::SchemaSettings {
            compatibility: parse_name(&LEVELS, level, "compatibility level", INVALID_COMPATIBILITY)?,
            compatibility_policy: parse_name(
                &POLICIES,
                policy,
                "compatibility policy",
                INVALID_COMPATIBILITY,
            )?,
            normalize: fields.take("normalize")?,
            ..Default::default()
        };
        fields.reject_unsupported()?;
        if settings == v1::SchemaSettings::default() {
            let message = "the request sets nothing: expected \"compatibility\", \"compatibilityPolicy\" or \"normalize\"";
            return Err(RestError::new(INVALID_REQUEST, message));
        }
        let request = v1::UpdateSchemaSettingsRequest { settings: Some(settings), ..self.update_request() };
        self.session.call(request).await?;
        Ok(config_json(&settings, "compatibility"))
    }

    /// Returns the previous configuration.
    pub async fn delete_config(&self) -> Result<Value, RestError> {
        let previous = self.read_config(false).await?;
        self.session
            .call(v1::UpdateSchemaSettingsRequest { clear_config: true, ..self.update_request() })
            .await?;
        Ok(previous)
    }

    pub async fn mode(&self) -> Result<Value, RestError> {
        self.read_mode(self.query.flag("defaultToGlobal")?).await
    }

    pub async fn put_mode(&self, body: &[u8]) -> Result<Value, RestError> {
        let mut fields = Fields::parse(body)?;
        let name = fields.take("mode")?.unwrap_or_default();
        let mode = parse_name(&MODES, Some(name), "mode", INVALID_MODE)?;
        fields.reject_unsupported()?;
        let settings = v1::SchemaSettings { mode, ..Default::default() };
        let request = v1::UpdateSchemaSettingsRequest {
            settings: Some(settings),
            force: self.query.flag("force")?,
            ..self.update_request()
        };
        self.session.call(request).await?;
        Ok(json!({ "mode": name_of(&MODES, settings.mode()) }))
    }

    /// Returns the previous mode.
    pub async fn delete_mode(&self) -> Result<Value, RestError> {
        let previous = self.read_mode(false).await?;
        self.session
            .call(v1::UpdateSchemaSettingsRequest { clear_mode: true, ..self.update_request() })
            .await?;
        Ok(previous)
    }

    async fn read_config(&self, inherits: bool) -> Result<Value, RestError> {
        let (own, effective) = self.settings().await?;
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
            return Err(self.not_configured(CONFIG_NOT_FOUND, "compatibility"));
        };
        Ok(config_json(&shown, "compatibilityLevel"))
    }

    async fn read_mode(&self, inherits: bool) -> Result<Value, RestError> {
        let (own, effective) = self.settings().await?;
        let shown = if inherits || self.subject.is_empty() { effective } else { own };
        let name =
            name_of(&MODES, shown.mode()).ok_or_else(|| self.not_configured(MODE_NOT_FOUND, "mode"))?;
        Ok(json!({ "mode": name }))
    }

    /// Returns the settings at this level, and the effective settings.
    async fn settings(&self) -> Result<(v1::SchemaSettings, v1::SchemaSettings), RestError> {
        let request =
            v1::GetSchemaSettingsRequest { tenant: self.tenant.to_owned(), subject: self.subject.to_owned() };
        let response = self.session.call(request).await?;
        Ok((response.own.unwrap_or_default(), response.effective.unwrap_or_default()))
    }

    fn update_request(&self) -> v1::UpdateSchemaSettingsRequest {
        let (tenant, subject) = (self.tenant.to_owned(), self.subject.to_owned());
        v1::UpdateSchemaSettingsRequest { tenant, subject, ..Default::default() }
    }

    fn not_configured(&self, code: u32, setting: &str) -> RestError {
        let subject = excerpt(self.subject);
        RestError::new(code, format!("Subject '{subject}' does not have subject-level {setting} configured"))
    }
}

/// Renders the fields that are set. The compatibility level has different names in different responses.
fn config_json(settings: &v1::SchemaSettings, level_field: &str) -> Value {
    let fields = [
        (level_field, json!(name_of(&LEVELS, settings.compatibility()))),
        ("compatibilityPolicy", json!(name_of(&POLICIES, settings.compatibility_policy()))),
        ("normalize", json!(settings.normalize)),
    ];
    fields.into_iter().filter(|(_, value)| !value.is_null()).collect()
}

fn name_of<T: Copy + PartialEq>(names: &[(&'static str, T)], value: T) -> Option<&'static str> {
    names.iter().find(|(_, known)| *known == value).map(|(name, _)| *name)
}

/// Returns the enum value of a name, or 0 (unspecified) if there is no name.
fn parse_name<T: Copy + Into<i32>>(
    names: &[(&str, T)],
    name: Option<String>,
    setting: &str,
    error_code: u32,
) -> Result<i32, RestError> {
    let Some(name) = name else { return Ok(0) };
    let found = names.iter().find(|(known, _)| known.eq_ignore_ascii_case(&name));
    found.map(|(_, value)| (*value).into()).ok_or_else(|| {
        let expected: Vec<&str> = names.iter().map(|(known, _)| *known).collect();
        let message =
            format!("Invalid {setting} {:?}: expected one of {}", excerpt(&name), expected.join(", "));
        RestError::new(error_code, message)
    })
}
