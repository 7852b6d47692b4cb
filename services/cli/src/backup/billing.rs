//! `meridian backup usage` and `meridian backup invoice`: usage and invoices computed from a backup, without a cluster.

use meridian_backup::BackupError;
use meridian_billing_cli::invoice::export::OutputArgs;
use meridian_billing_cli::invoice::{page, selector};
use meridian_billing_cli::usage::UsageQuery;
use meridian_ledger::{Ledger, OutOfOrderError};
use meridian_rating::Month;
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::output;

use super::{LocationArgs, LocationOutputArgs, to_failure};

/// `backup usage`.
#[derive(Debug, clap::Args)]
pub struct UsageArgs {
    #[command(flatten)]
    source: LocationArgs,
    /// Backup number to read. Default: the latest backup.
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
    #[command(flatten)]
    query: UsageQuery,
}

/// `backup invoices`.
#[derive(Debug, clap::Args)]
pub struct InvoicesArgs {
    #[command(flatten)]
    source: LocationOutputArgs,
    /// Backup number to read. Default: the latest backup.
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
}

/// `backup invoice`.
#[derive(Debug, clap::Args)]
pub struct InvoiceArgs {
    #[command(flatten)]
    source: LocationArgs,
    /// Backup number to read. Default: the latest backup.
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
    #[command(flatten)]
    selector: selector::InvoiceSelector,
    #[command(flatten)]
    output: OutputArgs,
}

/// Returns the usage ledger of a backup, and the month in which the backup was created.
async fn load_ledger(
    location_args: &LocationArgs,
    backup_number: Option<u64>,
) -> Result<(Ledger, Month), Failure> {
    let (mut ledger, mut result) = (Ledger::default(), Ok(()));
    let backup_created_at = meridian_backup::read_usage(
        &location_args.location()?,
        backup_number,
        &mut |origin, offset, frame| {
            if result.is_ok() {
                result = ledger.apply(origin, offset, frame);
            }
        },
    )
    .await
    .map_err(to_failure)?;
    result.map_err(|OutOfOrderError { origin, later_origin }| {
        to_failure(BackupError::Damaged(format!(
            "the backup is corrupt: its usage records are \
             out of order (origin {origin} must come before origin {later_origin}); run \
             `meridian backup verify`, or select another backup with --backup"
        )))
    })?;
    Ok((ledger, Month::of(backup_created_at)))
}

/// Runs `backup usage`.
pub async fn show_usage(args: UsageArgs) -> Outcome {
    let (ledger, backup_month) = load_ledger(&args.source, args.backup).await?;
    args.query.print_ledger_usage(&ledger, backup_month)
}

/// Runs `backup invoices`.
pub async fn list_invoices(args: InvoicesArgs) -> Outcome {
    let (ledger, _) = load_ledger(&args.source.location_args, args.backup).await?;
    let summaries: Vec<_> = ledger
        .billing_history()
        .invoices()
        .iter()
        .rev()
        .map(|document| meridian_invoice::to_summary(&document.load()))
        .collect();
    match args.source.json {
        true => summaries.iter().try_for_each(|invoice| output::print_json(&page::summary_json(invoice)))?,
        false => output::print_text(page::render_list(&summaries).print_text())?,
    }
    Ok(Exit::Ok)
}

/// Rewrites the commands suggested in an error message to their `meridian backup` equivalents.
fn rewrite_to_backup_commands(message: &str) -> String {
    message
        .replace("`meridian invoice list`", "`meridian backup invoices`")
        .replace("`meridian organisation list`", "`meridian backup usage --by organisation`")
}

/// Runs `backup invoice`.
pub async fn show_invoice(args: InvoiceArgs) -> Outcome {
    let (ledger, backup_month) = load_ledger(&args.source, args.backup).await?;
    let result = meridian_invoice::find_invoice(&ledger, &args.selector.to_ref(), backup_month);
    let invoice = result.map_err(|error| Failure::bad_input(rewrite_to_backup_commands(&error.message)))?;
    let documents = ledger.billing_history().invoices_of(invoice.organisation_id);
    let credit_notes =
        documents.iter().filter(|note| !invoice.number.is_empty() && note.corrects == invoice.number);
    let credit_notes: Vec<_> = credit_notes.map(|note| meridian_invoice::to_summary(note)).collect();
    args.output.render(&invoice, &credit_notes)
}
