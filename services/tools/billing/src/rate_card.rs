//! Implements `meridian rate-card`, which manages price lists defined in TOML files.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use meridian_rating::Card;
use meridian_sdk::v1;
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{human, moment, output, table};
use serde_json::{Value, json};

use super::asking::{Asked, IfThere, Name, Sure, failure};

/// Read limit for a rate card file, far above the size of a valid card in any encoding.
const FILE_BYTES: u64 = 1 << 20;

/// Subcommands of `meridian rate-card`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Validate rate card files. Does not need a cluster. Exits with code 2 if a file is invalid.
    #[command(visible_alias = "validate")]
    Check(Check),
    /// Create a rate card from a file, or add a new version to an existing rate card. Safe to repeat.
    Apply(Apply),
    /// List the rate cards you can access.
    List(List),
    /// Print the TOML source of a rate card.
    Show(Show),
    /// Delete a rate card. Fails if an organisation uses the rate card. `invoice replay` still works for invoices that
    /// used it.
    Delete(Delete),
}

/// Arguments for `rate-card check`.
#[derive(Debug, Args)]
pub struct Check {
    /// Rate card files in TOML, or - for standard input.
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
}

/// Arguments for `rate-card apply`.
#[derive(Debug, Args)]
pub struct Apply {
    /// Name of the rate card.
    card: String,
    /// Rate card file in TOML, or - for standard input.
    file: PathBuf,
    /// Check whether the cluster would accept the rate card, without changing anything.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    asked: Asked,
}

/// Arguments for `rate-card list`.
#[derive(Debug, Args)]
pub struct List {
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    asked: Asked,
}

/// Arguments for `rate-card show`.
#[derive(Debug, Args)]
pub struct Show {
    /// Name of the rate card.
    card: String,
    /// Version to show, as printed on an invoice. Default: the latest version.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    version: Option<u64>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    asked: Asked,
}

/// Arguments for `rate-card delete`.
#[derive(Debug, Args)]
pub struct Delete {
    /// Name of the rate card.
    card: String,
    #[command(flatten)]
    if_there: IfThere,
    #[command(flatten)]
    sure: Sure,
    #[command(flatten)]
    asked: Asked,
}

pub async fn run(command: Command) -> Outcome {
    match command {
        Command::Check(Check { files }) => return check(&files),
        Command::Apply(args) => apply(&args).await?,
        Command::Show(args) => show(&args).await?,
        Command::List(List { json, asked }) => {
            let all = asked.admin()?.list_rate_cards().await.map_err(failure)?;
            if json {
                all.iter().try_for_each(|card| output::json(&as_json(card)))?;
            } else {
                let row = |card: v1::RateCard| {
                    vec![card.name, card.version.to_string(), card.currency, moment::text(card.changed_at_ms)]
                };
                let columns = [Text("rate card"), Number("version"), Text("currency"), Text("changed")];
                output::text(table::page(&columns, all.into_iter().map(row)).text())?;
            }
        }
        Command::Delete(Delete { card, if_there, sure, asked }) => {
            let admin = asked.admin()?;
            if admin.rate_card(&card, 0).await.map_err(failure)?.is_none() {
                return if_there.is_not(Name::RateCard(&card).missing(&admin).await);
            }
            sure.ask(&format!("delete rate card {card}?"))?;
            admin.delete_rate_card(&card).await.map_err(failure)?;
            eprintln!("deleted rate card {card}");
        }
    }
    Ok(Exit::Ok)
}

/// Reads a rate card file and returns its text and the parsed card.
fn read(file: &Path) -> Result<(String, Card), Failure> {
    let text = if file == Path::new("-") { text_of(io::stdin()) } else { File::open(file).and_then(text_of) };
    let refused = |why: String| Failure::input(human::plain_lines(&format!("{}: {why}", file.display())));
    let text = text.map_err(|error| refused(error.to_string()))?;
    let card = Card::parse(&text).map_err(|error| refused(error.to_string()))?;
    Ok((text, card))
}

fn text_of(file: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if file.take(FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES {
        return Err(io::Error::other("the file is too long for a rate card"));
    }
    meridian_files::text(&bytes)
}

fn check(files: &[PathBuf]) -> Outcome {
    let mut exit = Exit::Ok;
    for file in files {
        match read(file) {
            Ok((_, card)) => {
                output::line(format_args!("{}: valid rate card in {}", file.display(), card.currency()))?
            }
            Err(refused) => {
                eprintln!("meridian: {}", refused.message);
                exit = refused.exit;
            }
        }
    }
    Ok(exit)
}

async fn apply(Apply { card: name, file, dry_run, asked }: &Apply) -> Result<(), Failure> {
    let (text, _) = read(file)?;
    let put = asked.admin()?.put_rate_card(name, &text, *dry_run).await.map_err(failure)?;
    let version = put.rate_card.unwrap_or_default().version;
    match (put.changed, dry_run) {
        (false, _) => eprintln!("rate card {name} is unchanged at version {version}"),
        (true, true) => eprintln!("rate card {name} is valid (dry run; nothing was changed)"),
        (true, false) => eprintln!("rate card {name} is now at version {version}"),
    }
    Ok(())
}

async fn show(Show { card: name, version, json, asked }: &Show) -> Result<(), Failure> {
    let admin = asked.admin()?;
    match (admin.rate_card(name, version.unwrap_or(0)).await.map_err(failure)?, version) {
        (Some(card), _) if *json => output::json(&as_json(&card)),
        (Some(card), _) => output::file(card.text.as_bytes()),
        (None, None) => Err(Name::RateCard(name).missing(&admin).await),
        (None, Some(version)) => {
            let message = format!(
                "version {version} of rate card {name} does not exist; run `meridian rate-card list` to \
                 see the latest versions"
            );
            Err(Failure { exit: Exit::Refused, message })
        }
    }
}

fn as_json(card: &v1::RateCard) -> Value {
    json!({ "name": card.name, "version": card.version, "currency": card.currency, "changed_at_ms": card.changed_at_ms, "text": card.text })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_as_people_save_it_and_an_endless_one_is_not() {
        let text = "currency = \"EUR\" # €\r\n";
        let wide: Vec<u8> =
            [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        assert_eq!(text_of(&wide[..]).unwrap(), text);
        assert_eq!(text_of(format!("\u{feff}{text}").as_bytes()).unwrap(), text);
        assert!(text_of(io::repeat(b'#')).unwrap_err().to_string().contains("too long"));
    }
}
