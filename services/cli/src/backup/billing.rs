//! `meridian backup usage` and `meridian backup invoice`: usage and invoices computed from a backup, without a cluster.

use meridian_backup::BackupError;
use meridian_billing_cli::invoice::form::Form;
use meridian_billing_cli::invoice::{page, which};
use meridian_billing_cli::usage::Query;
use meridian_ledger::{Books, OutOfOrder};
use meridian_rating::Month;
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::output;

use super::{Backups, Where, to_failure};

/// `backup usage`.
#[derive(Debug, clap::Args)]
pub struct Usage {
    #[command(flatten)]
    from: Backups,
    /// Backup number to read. Default: the latest backup.
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
    #[command(flatten)]
    query: Query,
}

/// `backup invoices`.
#[derive(Debug, clap::Args)]
pub struct Invoices {
    #[command(flatten)]
    from: Where,
    /// Backup number to read. Default: the latest backup.
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
}

/// `backup invoice`.
#[derive(Debug, clap::Args)]
pub struct Invoice {
    #[command(flatten)]
    from: Backups,
    /// Backup number to read. Default: the latest backup.
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
    #[command(flatten)]
    which: which::Which,
    #[command(flatten)]
    form: Form,
}

/// Returns the usage ledger of a backup, and the month in which the backup was created.
async fn books(from: &Backups, number: Option<u64>) -> Result<(Books, Month), Failure> {
    let (mut books, mut folded) = (Books::default(), Ok(()));
    let made_at = meridian_backup::read_usage(&from.place()?, number, &mut |origin, offset, frame| {
        if folded.is_ok() {
            folded = books.apply(origin, offset, frame);
        }
    })
    .await
    .map_err(to_failure)?;
    folded.map_err(|OutOfOrder { origin, later }| {
        to_failure(BackupError::Damaged(format!(
            "the backup's usage frames are out of order ({origin} follows {later}); run `meridian backup \
             verify`, or select another backup with --backup"
        )))
    })?;
    Ok((books, Month::of(made_at)))
}

/// Runs `backup usage`.
pub async fn usage(args: Usage) -> Outcome {
    let (books, present) = books(&args.from, args.backup).await?;
    args.query.print_from(&books, present)
}

/// Runs `backup invoices`.
pub async fn invoices(args: Invoices) -> Outcome {
    let (books, _) = books(&args.from.backups, args.backup).await?;
    let all: Vec<_> =
        books.facts().invoices().iter().rev().map(|one| meridian_invoice::summary(one)).collect();
    match args.from.json {
        true => all.iter().try_for_each(|invoice| output::json(&page::summary_json(invoice)))?,
        false => output::text(page::listed(&all).text())?,
    }
    Ok(Exit::Ok)
}

/// Replaces the commands that an error suggests for a cluster with those that read the backup.
fn with_backup_commands(message: &str) -> String {
    message
        .replace("`meridian invoice list`", "`meridian backup invoices`")
        .replace("`meridian organisation list`", "`meridian backup usage --by organisation`")
}

/// Runs `backup invoice`.
pub async fn invoice(args: Invoice) -> Outcome {
    let (books, present) = books(&args.from, args.backup).await?;
    let found = meridian_invoice::find(&books, &args.which.named(), present);
    let invoice = found.map_err(|error| Failure::input(with_backup_commands(&error.message)))?;
    let of_organisation = books.facts().invoices_of(invoice.organisation_id).iter();
    let notes = of_organisation.filter(|note| !invoice.number.is_empty() && note.corrects == invoice.number);
    let notes: Vec<_> = notes.map(|note| meridian_invoice::summary(note)).collect();
    args.form.render(&invoice, &notes)
}
