//! Implements `meridian schema config`, which shows and changes the registry's settings.

use meridian_sdk::v1;
use meridian_terminal::change::{ChangeArgsWithJson, Confirm};
use meridian_terminal::exit::CommandFailure;
use meridian_terminal::table::Column::Text;
use meridian_terminal::{output, table};
use serde_json::{Value, json};

use crate::connection::ConnectionArgs;
use crate::registry::to_failure;
use crate::values::{Compatibility, CompatibilityPolicy, Mode};

/// Arguments for `schema config`.
#[derive(Debug, clap::Args)]
pub struct ConfigArgs {
    /// Name of a subject, or a schema context such as `:.staging:`. Default: the tenant, whose settings all subjects
    /// inherit.
    subject: Option<String>,
    /// Rule for new versions. With `backward`, a new schema must be able to read events of the previous version. `forward`
    /// is the reverse, `full` is both, and `none` allows any change. `backward-transitive`, `forward-transitive` and
    /// `full-transitive` check all versions.
    #[arg(long, value_name = "MODE", value_enum, ignore_case = true)]
    compatibility: Option<Compatibility>,
    /// How JSON Schemas are compared: `strict`, or `lenient`, which allows adding and removing optional properties.
    #[arg(long, value_name = "POLICY", value_enum, ignore_case = true)]
    compatibility_policy: Option<CompatibilityPolicy>,
    /// Normalize schemas before they are registered or looked up. To turn this off, use `--normalize=false`.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    normalize: Option<bool>,
    /// Changes that the registry accepts: `read-write`, `read-only`, `read-only-override` (also for subjects that have their
    /// own mode) or `import` (clients choose ids and versions).
    #[arg(long, value_enum, ignore_case = true)]
    mode: Option<Mode>,
    /// First unset all settings at this level, so that they are inherited.
    #[arg(long)]
    reset: bool,
    /// Allow `--mode import` although schemas are already registered.
    #[arg(long, requires = "mode")]
    force: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgsWithJson,
}

pub async fn run(args: ConfigArgs) -> Result<(), CommandFailure> {
    let admin = args.connection.admin()?;
    let subject = args.subject.unwrap_or_default();
    let changes = v1::SchemaSettings {
        compatibility: args.compatibility.map_or(0, Compatibility::to_api),
        compatibility_policy: args.compatibility_policy.map_or(0, CompatibilityPolicy::to_api),
        normalize: args.normalize,
        mode: args.mode.map_or(0, Mode::to_api),
    };
    if args.reset || changes != v1::SchemaSettings::default() {
        let request = v1::UpdateSchemaSettingsRequest {
            subject: subject.clone(),
            settings: Some(changes),
            clear_config: args.reset,
            clear_mode: args.reset,
            force: args.force,
            ..Default::default()
        };
        args.change
            .run(&admin, Confirm::IfHarmful, async |admin| {
                admin.update_schema_settings(request.clone()).await.map_err(to_failure)
            })
            .await?;
    }
    let request = v1::GetSchemaSettingsRequest { subject: subject.clone(), ..Default::default() };
    let response = admin.get_schema_settings(request).await.map_err(to_failure)?;
    let own = setting_values(&response.own.unwrap_or_default());
    let effective = setting_values(&response.effective.unwrap_or_default());
    if args.change.json {
        let to_object = |values: &[(&str, Value)]| values.iter().cloned().collect::<Value>();
        return output::print_json(
            &json!({ "subject": subject, "own": to_object(&own), "effective": to_object(&effective) }),
        );
    }
    let unset_source = if subject.is_empty() { "default" } else { "inherited" };
    let rows = effective.iter().zip(&own).map(|((name, value), (_, own_value))| {
        vec![
            name.replace('_', "-"),
            value.as_str().map_or_else(|| value.to_string(), str::to_owned),
            if own_value.is_null() { unset_source } else { "set" }.to_owned(),
        ]
    });
    output::print_text(table::table_page(&[Text("setting"), Text("value"), Text("source")], rows).as_str())
}

/// Returns the name and value of each setting. An unset value is null.
fn setting_values(settings: &v1::SchemaSettings) -> [(&'static str, Value); 4] {
    fn to_json_string_or_null(value: Option<impl ToString>) -> Value {
        value.map(|value| value.to_string()).into()
    }
    [
        ("compatibility", to_json_string_or_null(Compatibility::from_api(settings.compatibility))),
        (
            "compatibility_policy",
            to_json_string_or_null(CompatibilityPolicy::from_api(settings.compatibility_policy)),
        ),
        ("normalize", settings.normalize.into()),
        ("mode", to_json_string_or_null(Mode::from_api(settings.mode))),
    ]
}
