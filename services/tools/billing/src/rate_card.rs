//! Implements `meridian rate-card`, which manages price lists defined in TOML files.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use meridian_rating::RateCard;
use meridian_sdk::v1;
use meridian_terminal::change::{ChangeArgs, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{human, output, table, timestamp};
use serde_json::{Value, json};

use super::common::{ConnectionArgs, IgnoreNotFoundArgs, ResourceName, to_failure};

/// Read limit for a rate card file, far above the size of a valid card in any encoding.
const MAX_RATE_CARD_FILE_BYTES: u64 = 1 << 20;

/// Subcommands of `meridian rate-card`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Validate rate card files. Does not need a cluster. Exits with code 2 if a file is invalid.
    #[command(alias = "validate")]
    Check(CheckRateCardsArgs),
    /// Create a rate card from a file, or add a new version to an existing rate card. Safe to repeat.
    Apply(ApplyRateCardArgs),
    /// List the rate cards you can access.
    List(ListRateCardsArgs),
    /// Print the TOML source of a rate card.
    #[command(aliases = ["get", "describe"])]
    Show(ShowRateCardArgs),
    /// Delete a rate card. Fails if an organisation uses the rate card. `invoice replay` still works for invoices that
    /// used it.
    Delete(DeleteRateCardArgs),
}

/// Arguments for `rate-card check`.
#[derive(Debug, Args)]
pub struct CheckRateCardsArgs {
    /// Rate card files in TOML, or - for standard input.
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
}

/// Arguments for `rate-card apply`.
#[derive(Debug, Args)]
pub struct ApplyRateCardArgs {
    /// Name of the rate card.
    card: String,
    /// Rate card file in TOML, or - for standard input.
    file: PathBuf,
    /// Check whether the cluster would accept the rate card, without changing anything.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Arguments for `rate-card list`.
#[derive(Debug, Args)]
pub struct ListRateCardsArgs {
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Arguments for `rate-card show`.
#[derive(Debug, Args)]
pub struct ShowRateCardArgs {
    /// Name of the rate card.
    card: String,
    /// Version to show, as printed on an invoice. Default: the latest version.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    version: Option<u64>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Arguments for `rate-card delete`.
#[derive(Debug, Args)]
pub struct DeleteRateCardArgs {
    /// Name of the rate card.
    card: String,
    #[command(flatten)]
    ignore_not_found: IgnoreNotFoundArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Check(CheckRateCardsArgs { files }) => return validate_rate_card_files(&files),
        Command::Apply(args) => apply_rate_card(&args).await?,
        Command::Show(args) => show_rate_card(&args).await?,
        Command::List(ListRateCardsArgs { json, connection }) => {
            let cards = connection.admin()?.list_rate_cards().await.map_err(to_failure)?;
            if json {
                cards.iter().try_for_each(|card| output::print_json(&rate_card_to_json(card)))?;
            } else {
                let to_row = |card: v1::RateCard| {
                    vec![
                        card.name,
                        card.version.to_string(),
                        card.currency,
                        timestamp::format_utc(card.changed_at_ms),
                    ]
                };
                let columns = [Text("rate card"), Number("version"), Text("currency"), Text("changed")];
                output::print_text(table::table_page(&columns, cards.into_iter().map(to_row)).as_str())?;
            }
        }
        Command::Delete(DeleteRateCardArgs { card, ignore_not_found, change, connection }) => {
            let admin = connection.admin()?;
            if admin.rate_card(&card, 0).await.map_err(to_failure)?.is_none() {
                return ignore_not_found
                    .handle_missing(ResourceName::RateCard(&card).build_not_found_error(&admin).await);
            }
            let confirm = Confirm::Always(format!("delete rate card {card}?"));
            change
                .run(&admin, confirm, async |admin| admin.delete_rate_card(&card).await.map_err(to_failure))
                .await?;
            eprintln!("deleted rate card {card}");
        }
    }
    Ok(CommandExitCode::Ok)
}

/// Reads a rate card file and returns its text and the parsed card.
fn read_rate_card(file: &Path) -> Result<(String, RateCard), CommandFailure> {
    let card_source = if file == Path::new("-") {
        read_rate_card_text(io::stdin())
    } else {
        File::open(file).and_then(read_rate_card_text)
    };
    let input_error = |reason: String| {
        CommandFailure::bad_input(human::escape_multiline_text(&format!("{}: {reason}", file.display())))
    };
    let card_source = card_source.map_err(|error| input_error(error.to_string()))?;
    let card = RateCard::parse(&card_source).map_err(|error| input_error(error.to_string()))?;
    Ok((card_source, card))
}

fn read_rate_card_text(file: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if file.take(MAX_RATE_CARD_FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_RATE_CARD_FILE_BYTES {
        return Err(io::Error::other("the rate card file is too large: the maximum size is 1 MiB"));
    }
    meridian_files::decode_utf8_or_utf16(&bytes)
}

fn validate_rate_card_files(files: &[PathBuf]) -> CommandOutcome {
    let mut exit_code = CommandExitCode::Ok;
    for file in files {
        match read_rate_card(file) {
            Ok((_, card)) => output::print_line(format_args!(
                "{}: valid rate card in {}",
                file.display(),
                card.currency()
            ))?,
            Err(error) => {
                eprintln!("meridian: {}", error.message);
                exit_code = error.exit_code;
            }
        }
    }
    Ok(exit_code)
}

async fn apply_rate_card(
    ApplyRateCardArgs { card: name, file, dry_run, connection }: &ApplyRateCardArgs,
) -> Result<(), CommandFailure> {
    let (text, _) = read_rate_card(file)?;
    let response = connection.admin()?.put_rate_card(name, &text, *dry_run).await.map_err(to_failure)?;
    let version = response.rate_card.unwrap_or_default().version;
    match (response.changed, dry_run) {
        (false, _) => eprintln!("rate card {name} is unchanged at version {version}"),
        (true, true) => eprintln!("rate card {name} is valid (dry run; nothing was changed)"),
        (true, false) => eprintln!("rate card {name} is now at version {version}"),
    }
    Ok(())
}

async fn show_rate_card(
    ShowRateCardArgs { card: name, version, json, connection }: &ShowRateCardArgs,
) -> Result<(), CommandFailure> {
    let admin = connection.admin()?;
    match (admin.rate_card(name, version.unwrap_or(0)).await.map_err(to_failure)?, version) {
        (Some(card), _) if *json => output::print_json(&rate_card_to_json(&card)),
        (Some(card), _) => output::write_bytes_to_stdout(card.text.as_bytes()),
        (None, None) => Err(ResourceName::RateCard(name).build_not_found_error(&admin).await),
        (None, Some(version)) => {
            let message = format!(
                "version {version} of rate card {name} does not exist; run `meridian rate-card list` to \
                 see the latest versions"
            );
            Err(CommandFailure { exit_code: CommandExitCode::Rejected, message })
        }
    }
}

fn rate_card_to_json(card: &v1::RateCard) -> Value {
    json!({ "name": card.name, "version": card.version, "currency": card.currency, "changed_at_ms": card.changed_at_ms, "text": card.text })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_bom_files_and_rejects_oversized_input() {
        let text = "currency = \"EUR\" # €\r\n";
        let utf16: Vec<u8> =
            [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        assert_eq!(read_rate_card_text(&utf16[..]).unwrap(), text);
        assert_eq!(read_rate_card_text(format!("\u{feff}{text}").as_bytes()).unwrap(), text);
        assert!(read_rate_card_text(io::repeat(b'#')).unwrap_err().to_string().contains("too large"));
    }
}
