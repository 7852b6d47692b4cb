//! Implements `meridian schema diff`, which compares the formatted text of two schemas.

use std::path::PathBuf;
use std::time::Duration;

use meridian_sdk::{Admin, v1};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output;
use serde_json::json;
use similar::TextDiff;

use crate::connection::ConnectionArgs;
use crate::file::{SchemaFile, SchemaFileArgs};
use crate::registry::{
    LATEST_VERSION, RegisteredSchema, fetch_dependencies, to_failure, with_subject_suggestions,
};
use crate::values::parse_version;

/// Time limit for finding the shortest diff. After it, a longer diff is accepted.
const DIFF_TIMEOUT: Duration = Duration::from_secs(2);

/// Arguments for `schema diff`.
#[derive(Debug, clap::Args)]
pub struct DiffArgs {
    /// Name of the subject.
    subject: String,
    /// Version number to compare from. Default: the version before the latest. If you give only a file, it is compared with
    /// the latest version.
    #[arg(value_parser = parse_operand)]
    old: Option<DiffOperand>,
    /// Version number or file to compare to, or - for standard input. Default: the latest version.
    #[arg(value_parser = parse_operand)]
    new: Option<DiffOperand>,
    #[command(flatten)]
    file_options: SchemaFileArgs,
    /// Exit with code 1 if the schemas differ.
    #[arg(long)]
    exit_code: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// One side of a comparison.
#[derive(Clone, Debug)]
enum DiffOperand {
    Version(u32),
    File(PathBuf),
}

fn parse_operand(text: &str) -> Result<DiffOperand, String> {
    if text == "latest" || text.bytes().all(|byte| byte.is_ascii_digit()) {
        return parse_version(text).map(DiffOperand::Version);
    }
    Ok(DiffOperand::File(text.into()))
}

pub async fn run(args: DiffArgs) -> CommandOutcome {
    let (admin, subject) = (args.connection.admin()?, &args.subject);
    let has_operands = args.old.is_some();
    let (old_version, new) = match (args.old, args.new) {
        (Some(DiffOperand::Version(old)), new) => (old, new.unwrap_or(DiffOperand::Version(LATEST_VERSION))),
        (Some(file), None) => (LATEST_VERSION, file),
        (Some(_), Some(_)) => {
            return Err(CommandFailure::bad_input(
                "only the last argument can be a file; put the version number first",
            ));
        }
        (None, _) => (previous_version(&admin, subject).await?, DiffOperand::Version(LATEST_VERSION)),
    };
    let old = fetch_schema_version(&admin, subject, old_version).await?;
    let old_schema = old.parse()?;
    let mut old_text = with_single_trailing_newline(&old_schema.pretty());
    let (new_name, new_text) = match new {
        DiffOperand::Version(version) => {
            let new = fetch_schema_version(&admin, subject, version).await?;
            old_text += &format_references(&old);
            (new.name(), with_single_trailing_newline(&new.parse()?.pretty()) + &format_references(&new))
        }
        DiffOperand::File(path) => {
            let file = SchemaFile::read(&path, &args.file_options)?;
            let references = &args.file_options.reference;
            let schema = match file.parse(&fetch_dependencies(&admin, references).await?) {
                // Without `--reference`, assume that the file has the same references as the registered version.
                Err(_) if references.is_empty() => file.parse(&old.dependencies)?,
                result => result?,
            };
            // Show no diff if `schema register` would treat the schemas as equal, for example if only the order of JSON
            // keys differs.
            let is_same =
                schema.format() == old_schema.format() && schema.identity() == old_schema.identity();
            (
                file.name,
                if is_same { old_text.clone() } else { with_single_trailing_newline(&schema.pretty()) },
            )
        }
    };
    let old_name = old.name();
    let changes = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(&old_text, &new_text);
    let diff = changes.unified_diff().header(&old_name, &new_name).to_string();
    let is_changed = old_text != new_text;
    if args.json {
        output::print_json(
            &json!({ "old": old_name, "new": new_name, "changed": is_changed, "diff": diff }),
        )?;
    } else if is_changed {
        output::write_bytes_to_stdout(diff.as_bytes())?;
    } else if !has_operands && old_name == new_name {
        eprintln!("nothing to compare: {old_name} is the subject's only version");
    } else {
        eprintln!("no differences between {old_name} and {new_name}");
    }
    Ok(if is_changed && args.exit_code { CommandExitCode::CheckFailed } else { CommandExitCode::Ok })
}

async fn fetch_schema_version(
    admin: &Admin,
    subject: &str,
    version: u32,
) -> Result<RegisteredSchema, CommandFailure> {
    with_subject_suggestions(admin, subject, RegisteredSchema::fetch(admin, subject, version).await).await
}

/// Returns the version before the latest, or the latest if the subject has no other.
async fn previous_version(admin: &Admin, subject: &str) -> Result<u32, CommandFailure> {
    let request =
        v1::ListSchemaVersionsRequest { subject: subject.to_owned(), omit_text: true, ..Default::default() };
    let versions = admin.list_schema_versions(request).await.map_err(to_failure)?;
    Ok(versions.iter().rev().nth(1).map_or(LATEST_VERSION, |previous| previous.version))
}

/// Ends `text` with exactly one line break.
fn with_single_trailing_newline(text: &str) -> String {
    format!("{}\n", text.trim_end())
}

/// Lists the references of a version, because two versions may differ only in them.
fn format_references(schema: &RegisteredSchema) -> String {
    let to_line =
        |v1::SchemaReference { name, subject, version }| format!("reference {name}={subject}@{version}\n");
    schema.definition().references.into_iter().map(to_line).collect()
}
