//! Implements `meridian schema register`, `list`, `show` and `delete`.

use std::path::PathBuf;

use meridian_schema::Format;
use meridian_sdk::{Admin, SdkError, v1};
use meridian_terminal::change::{ChangeArgsWithJson, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{human, output, table, timestamp};
use serde_json::{Value, json};

use crate::check::CompatibilityReport;
use crate::connection::ConnectionArgs;
use crate::file::{SchemaFile, SchemaFileArgs};
use crate::registry::{
    ALL_SCHEMA_CONTEXTS_PREFIX, LATEST_VERSION, RegisteredSchema, SUBJECT_NOT_FOUND_CODE,
    VERSION_NOT_FOUND_CODE, missing_subject_hint, parse_definition, to_failure, with_subject_suggestions,
};
use crate::values::{SchemaFormat, parse_version};

/// The registry codes for a subject and for a version that are already soft-deleted.
const ALREADY_DELETED_CODES: [u32; 2] = [40404, 40406];

/// Arguments for `schema register`.
#[derive(Debug, clap::Args)]
pub struct RegisterArgs {
    /// Name of the subject. By convention, `orders-value` holds the schemas of the values in stream `orders`, and
    /// `orders-key` those of its keys.
    subject: String,
    /// Avro, Protobuf or JSON Schema file, or - for standard input.
    file: PathBuf,
    #[command(flatten)]
    file_options: SchemaFileArgs,
    /// Normalize the schema first, so that schemas that differ only in insignificant ordering get the same id.
    #[arg(long)]
    normalize: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgsWithJson,
}

/// Arguments for `schema list`.
#[derive(Debug, clap::Args)]
pub struct ListArgs {
    /// List the versions of this subject. Default: the latest version of each subject.
    subject: Option<String>,
    /// List only subjects that start with this text. `:.staging:` selects the subjects of schema context `staging`.
    #[arg(long, value_name = "TEXT", conflicts_with = "subject")]
    prefix: Option<String>,
    /// Include soft-deleted versions.
    #[arg(long)]
    deleted: bool,
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Arguments for `schema show`.
#[derive(Debug, clap::Args)]
pub struct GetArgs {
    /// Name of the subject. With `--id`, selects the schema context, such as `:.staging:`.
    #[arg(required_unless_present = "id")]
    subject: Option<String>,
    /// Version to print. Default: the latest version.
    #[arg(long, value_name = "NUMBER", value_parser = parse_version, conflicts_with = "id")]
    version: Option<u32>,
    /// Print the schema with this id or GUID.
    #[arg(long)]
    id: Option<String>,
    /// Include soft-deleted versions.
    #[arg(long)]
    deleted: bool,
    /// Print JSON, with the id and the references.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Arguments for `schema delete`.
#[derive(Debug, clap::Args)]
pub struct DeleteArgs {
    /// Name of the subject.
    subject: String,
    /// Version to delete: a number, or `latest`. Default: all versions.
    #[arg(long, value_name = "NUMBER", value_parser = parse_version)]
    version: Option<u32>,
    /// Remove versions that are already soft-deleted. Fails if retained events may still use one of the schemas.
    #[arg(long)]
    permanent: bool,
    /// Remove the versions even if retained events may use them. Consumers can then no longer decode those events.
    #[arg(long, requires = "permanent")]
    force: bool,
    /// Succeed even if the subject or version does not exist.
    #[arg(long)]
    ignore_not_found: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgsWithJson,
}

pub async fn register_schema(args: RegisterArgs) -> CommandOutcome {
    let file = SchemaFile::read_for_subject(&args.subject, &args.file, &args.file_options)?;
    let admin = args.connection.admin()?;
    let request = v1::RegisterSchemaRequest {
        subject: args.subject.clone(),
        schema: Some(file.definition.clone()),
        normalize: args.normalize,
        ..Default::default()
    };
    let result = args
        .change
        .run(&admin, Confirm::IfHarmful, async |admin| {
            admin.register_schema(request.clone()).await.map_err(to_failure)
        })
        .await;
    let response = match result {
        // Run a compatibility check to list the reasons separately, because the error joins them into one line.
        Err(failure) if failure.exit_code == CommandExitCode::CheckFailed && !args.change.dry_run => {
            let request = v1::CheckSchemaRequest {
                subject: args.subject,
                schema: Some(file.definition),
                normalize: args.normalize,
                ..Default::default()
            };
            return match CompatibilityReport::fetch(&admin, file.name, request).await {
                Ok(report) if !report.is_compatible() => report.print(args.change.json),
                _ => Err(failure),
            };
        }
        result => result?,
    };
    let version = response.version.unwrap_or_default();
    if args.change.json {
        let mut row = version_json(&version);
        row["created"] = response.created.into();
        return output::print_json(&row).map(|()| CommandExitCode::Ok);
    }
    output::print_line(format_args!(
        "{} {} as {} version {} (id {})",
        file.name,
        if response.created { "registered" } else { "is already registered" },
        human::escape_control_chars(&version.subject),
        version.version,
        version.id
    ))?;
    Ok(CommandExitCode::Ok)
}

pub async fn list_schema_versions(args: ListArgs) -> Result<(), CommandFailure> {
    let admin = args.connection.admin()?;
    let request = v1::ListSchemaVersionsRequest {
        subject: args.subject.clone().unwrap_or_default(),
        subject_prefix: args.prefix.unwrap_or_else(|| ALL_SCHEMA_CONTEXTS_PREFIX.to_owned()),
        include_deleted: args.deleted,
        latest_only: args.subject.is_none(),
        omit_text: true,
        ..Default::default()
    };
    let versions = admin.list_schema_versions(request).await.map_err(to_failure)?;
    if let Some(subject) = args.subject.filter(|_| versions.is_empty()) {
        let message = format!(
            "subject {subject:?} has no versions{}; run `meridian schema list --deleted` to see all subjects",
            missing_subject_hint(&admin, &subject).await
        );
        return Err(CommandFailure { exit_code: CommandExitCode::Rejected, message });
    }
    if args.json {
        return versions.iter().try_for_each(|version| output::print_json(&version_json(version)));
    }
    let columns =
        [Text("subject"), Number("version"), Number("id"), Text("format"), Text("registered"), Text("state")];
    let to_row = |version: v1::SchemaVersion| {
        vec![
            version.subject,
            version.version.to_string(),
            version.id.to_string(),
            SchemaFormat::of(&version.schema.unwrap_or_default()).to_string(),
            timestamp::format_utc(version.registered_at_ms),
            if version.deleted { "deleted" } else { "active" }.to_owned(),
        ]
    };
    output::print_text(table::table_page(&columns, versions.into_iter().map(to_row)).as_str())
}

pub async fn get_schema(args: GetArgs) -> Result<(), CommandFailure> {
    let admin = args.connection.admin()?;
    let subject = args.subject.unwrap_or_default();
    let (mut row, definition, dependencies) = if let Some(id) = args.id {
        let (id, guid) = match (id.parse::<u32>(), id.parse::<uuid::Uuid>()) {
            (Ok(number), _) => (number, String::new()),
            (_, Ok(guid)) => (0, guid.to_string()),
            _ => {
                return Err(CommandFailure::bad_input(format!(
                    "invalid value {id:?} for --id: expected a number or a GUID"
                )));
            }
        };
        let request = v1::GetSchemaRequest { id, guid, subject, ..Default::default() };
        let response = admin.get_schema(request).await.map_err(to_failure)?;
        (
            json!({ "id": response.id, "guid": response.guid }),
            response.schema.unwrap_or_default(),
            response.dependencies,
        )
    } else {
        let request = v1::GetSchemaVersionRequest {
            subject: subject.clone(),
            version: args.version.unwrap_or(LATEST_VERSION),
            include_deleted: args.deleted,
            ..Default::default()
        };
        let result = admin.get_schema_version(request).await;
        let schema = RegisteredSchema::from(with_subject_suggestions(&admin, &subject, result).await?);
        (version_json(&schema.version), schema.definition(), schema.dependencies)
    };
    if args.json {
        add_definition_fields(&mut row, &definition);
        row["schema"] = definition.text.into();
        return output::print_json(&row);
    }
    let version = row.get("version").map(|version| format!("version {version}, ")).unwrap_or_default();
    eprintln!("{version}id {}, {}", row["id"], Format::from(SchemaFormat::of(&definition)));
    for v1::SchemaReference { name, subject, version } in &definition.references {
        eprintln!("{}", human::escape_control_chars(&format!("reference {name}={subject}@{version}")));
    }
    let text = parse_definition(&definition, &dependencies).map_or(definition.text, |schema| schema.pretty());
    output::write_bytes_to_stdout(format!("{}\n", text.trim_end()).as_bytes())
}

pub async fn delete_schema_versions(args: DeleteArgs) -> Result<(), CommandFailure> {
    let DeleteArgs { subject, version, permanent, force, ignore_not_found, .. } = args;
    let admin = args.connection.admin()?;
    let adverb = if permanent { "permanently " } else { "" };
    let selection = match version {
        None => "all versions".to_owned(),
        Some(LATEST_VERSION) => "the latest version".to_owned(),
        Some(number) => format!("version {number}"),
    };
    let confirm = Confirm::Always(format!("{adverb}delete {selection} of subject {subject:?}?"));
    // Resolve `latest` to a version number first. Otherwise a retried request would also delete the previous version.
    let delete = async |admin: &Admin| -> Result<v1::DeleteSchemaVersionsResponse, SdkError> {
        let mut request = v1::DeleteSchemaVersionsRequest {
            subject: subject.clone(),
            version,
            permanent,
            force,
            ..Default::default()
        };
        if version == Some(LATEST_VERSION) {
            let latest = v1::GetSchemaVersionRequest {
                subject: subject.clone(),
                include_deleted: permanent,
                ..Default::default()
            };
            request.version =
                admin.get_schema_version(latest).await?.version.map(|latest| latest.version).or(version);
        }
        admin.delete_schema_versions(request).await
    };
    let is_missing = |code: u32| {
        [SUBJECT_NOT_FOUND_CODE, VERSION_NOT_FOUND_CODE].contains(&code)
            || ALREADY_DELETED_CODES.contains(&code)
    };
    let deletion = args.change.run(&admin, confirm, async |admin| match Box::pin(delete(admin)).await {
        Err(error) if ignore_not_found && error.registry_code().is_some_and(is_missing) => Ok(Vec::new()),
        result => Ok(with_subject_suggestions(admin, &subject, result).await?.versions),
    });
    let versions: Vec<u32> = deletion.await?;
    if args.change.json {
        return output::print_json(
            &json!({ "subject": subject, "versions": versions, "permanent": permanent }),
        );
    }
    let numbers: Vec<String> = versions.iter().map(u32::to_string).collect();
    match &numbers[..] {
        [] => eprintln!("nothing to delete in subject {subject:?}"),
        [number] => eprintln!("{adverb}deleted version {number} of subject {subject:?}"),
        _ => eprintln!("{adverb}deleted versions {} of subject {subject:?}", numbers.join(", ")),
    }
    Ok(())
}

/// Converts a version to JSON, without the schema's text.
fn version_json(version: &v1::SchemaVersion) -> Value {
    let mut row = json!({
        "subject": version.subject,
        "version": version.version,
        "id": version.id,
        "guid": version.guid,
        "deleted": version.deleted,
        "registered_at_ms": version.registered_at_ms,
    });
    if let Some(definition) = &version.schema {
        add_definition_fields(&mut row, definition);
    }
    row
}

fn add_definition_fields(row: &mut Value, definition: &v1::SchemaDefinition) {
    let to_json = |reference: &v1::SchemaReference| json!({ "name": reference.name, "subject": reference.subject, "version": reference.version });
    row["format"] = SchemaFormat::of(definition).to_string().into();
    row["references"] = definition.references.iter().map(to_json).collect();
    if let Ok(metadata) = serde_json::from_str::<Value>(&definition.metadata_json) {
        row["metadata"] = metadata;
    }
}
