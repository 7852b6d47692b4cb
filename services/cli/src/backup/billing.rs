//! `meridian backup usage` and `meridian backup invoice`: usage and invoices computed from a backup, without a cluster.

use meridian_backup::BackupError;
use meridian_billing_cli::invoice::export::InvoiceOutputArgs;
use meridian_billing_cli::invoice::{page, selector};
use meridian_billing_cli::usage::UsageQuery;
use meridian_ledger::{FrameOutOfOrderError, Ledger};
use meridian_rating::Month;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output;

use super::{BackupLocationAndFormatArgs, BackupLocationArgs, backup_error_to_failure};

/// `backup usage`.
#[derive(Debug, clap::Args)]
pub struct UsageArgs {
    #[command(flatten)]
    source: BackupLocationArgs,
    /// Backup number to read. Default: the latest backup.
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
    #[command(flatten)]
    query: UsageQuery,
}

/// `backup invoices`.
#[derive(Debug, clap::Args)]
pub struct ListInvoicesArgs {
    #[command(flatten)]
    source: BackupLocationAndFormatArgs,
    /// Backup number to read. Default: the latest backup.
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
}

/// `backup invoice`.
#[derive(Debug, clap::Args)]
pub struct ShowInvoiceArgs {
    #[command(flatten)]
    source: BackupLocationArgs,
    /// Backup number to read. Default: the latest backup.
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
    #[command(flatten)]
    selector: selector::InvoiceSelector,
    #[command(flatten)]
    output: InvoiceOutputArgs,
}

/// Returns the usage ledger of a backup, and the month in which the backup was created.
async fn load_ledger(
    location_args: &BackupLocationArgs,
    backup_number: Option<u64>,
) -> Result<(Ledger, Month), CommandFailure> {
    let (mut ledger, mut result) = (Ledger::default(), Ok(()));
    let backup_created_at = meridian_backup::read_usage_from_backup(
        &location_args.location()?,
        backup_number,
        &mut |origin, offset, frame| {
            if result.is_ok() {
                result = ledger.apply(origin, offset, frame);
            }
        },
    )
    .await
    .map_err(backup_error_to_failure)?;
    result.map_err(|FrameOutOfOrderError { origin, later_origin }| {
        backup_error_to_failure(BackupError::Damaged(format!(
            "the backup is corrupt: its usage records are \
             out of order (origin {origin} must come before origin {later_origin}); run \
             `meridian backup verify`, or select another backup with --backup"
        )))
    })?;
    Ok((ledger, Month::of(backup_created_at)))
}

/// Runs `backup usage`.
pub async fn show_usage(args: UsageArgs) -> CommandOutcome {
    let (ledger, backup_month) = load_ledger(&args.source, args.backup).await?;
    args.query.print_ledger_usage(&ledger, backup_month)
}

/// Runs `backup invoices`.
pub async fn list_invoices(args: ListInvoicesArgs) -> CommandOutcome {
    let (ledger, _) = load_ledger(&args.source.location_args, args.backup).await?;
    let summaries: Vec<_> = ledger
        .billing_history()
        .invoices()
        .iter()
        .rev()
        .map(|document| meridian_invoice::invoice_summary(&document.load()))
        .collect();
    match args.source.json {
        true => summaries
            .iter()
            .try_for_each(|invoice| output::print_json(&page::invoice_summary_json(invoice)))?,
        false => output::print_text(page::render_invoice_list(&summaries).as_str())?,
    }
    Ok(CommandExitCode::Ok)
}

/// Rewrites the commands suggested in an error message to their `meridian backup` equivalents.
fn rewrite_hints_to_backup_commands(message: &str) -> String {
    message
        .replace("`meridian invoice list`", "`meridian backup invoices`")
        .replace("`meridian organisation list`", "`meridian backup usage --by organisation`")
}

/// Runs `backup invoice`.
pub async fn show_invoice(args: ShowInvoiceArgs) -> CommandOutcome {
    let (ledger, backup_month) = load_ledger(&args.source, args.backup).await?;
    let result = meridian_invoice::find_invoice(&ledger, &args.selector.to_ref(), backup_month);
    let invoice = result
        .map_err(|error| CommandFailure::bad_input(rewrite_hints_to_backup_commands(&error.message)))?;
    let documents = ledger.billing_history().invoices_of(invoice.organisation_id);
    let credit_notes =
        documents.iter().filter(|note| !invoice.number.is_empty() && note.corrects == invoice.number);
    let credit_notes: Vec<_> = credit_notes.map(|note| meridian_invoice::invoice_summary(note)).collect();
    args.output.render_and_write(&invoice, &credit_notes)
}
