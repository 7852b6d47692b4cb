//! Implements `meridian invoice`, which manages drafts, sealed invoices and credit notes.

mod audit;
pub mod export;
pub mod page;
pub mod selector;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use meridian_rating::Month;
use meridian_sdk::v1;
use meridian_terminal::change::{ChangeArgsWithJson, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output};
use serde_json::{Value, json};

use self::export::InvoiceOutputArgs;
use self::selector::InvoiceSelector;
use super::common::{
    ConnectionArgs, ResourceName, add_name_suggestions, check_organisation_exists_if_list_empty, to_failure,
};
use super::text;

/// Subcommands of `meridian invoice`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show an organisation's draft invoice for a month, or the sealed invoice if there is one.
    Preview(PreviewInvoiceArgs),
    /// Seal (finalise) the invoices of a month.
    ///
    /// A sealed invoice has a number and never changes. Safe to repeat. Exits with code 1 if an organisation could not
    /// be invoiced.
    #[command(visible_aliases = ["finalise", "finalize"])]
    Seal(SealInvoicesArgs),
    /// List the sealed invoices and credit notes you can access, newest first.
    List(ListInvoicesArgs),
    /// Show an invoice or a credit note, or export it as HTML, PDF or CSV.
    #[command(aliases = ["get", "describe"])]
    Show(ShowInvoiceArgs),
    /// Issue a credit note for all or part of a sealed invoice. Repeating the command returns the same credit note.
    Credit(CreditNoteArgs),
    /// Verify a sealed invoice by recomputing it locally from the stream system/usage. Exits with code 1 if the result
    /// differs.
    #[command(visible_alias = "verify")]
    Replay(audit::ReplayInvoiceArgs),
    /// Show the pricing steps and usage frames (usage records) behind an invoice line. Exits with code 1 if the sum of
    /// the frames differs from the line.
    Explain(audit::ExplainInvoiceLineArgs),
}

/// Arguments for `invoice preview`.
#[derive(Debug, Args)]
pub struct PreviewInvoiceArgs {
    /// Name of the organisation.
    organisation: String,
    /// Month in UTC: YYYY-MM, `this` or `last`. Default: the current month.
    #[arg(long, value_name = "MONTH", value_parser = text::parse_month)]
    month: Option<Month>,
    /// Preview the invoice that `invoice seal --final` would create, including any unspent part of an active spending
    /// commitment.
    #[arg(long = "final")]
    is_final: bool,
    #[command(flatten)]
    output_args: InvoiceOutputArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Arguments for `invoice seal`.
#[derive(Debug, Args)]
pub struct SealInvoicesArgs {
    /// Organisation to invoice. Default: all organisations that have a rate card.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    organisation: Option<String>,
    /// Month in UTC: YYYY-MM, `this` or `last`.
    #[arg(long, value_name = "MONTH", default_value = "last", value_parser = text::parse_month)]
    month: Month,
    /// Seal even if the month has not ended in all regions. The usage recorded so far is billed, and the rest becomes
    /// an adjustment on the next invoice.
    #[arg(long)]
    early: bool,
    /// Seal the last invoice of an organisation that is leaving. This also bills any unspent part of an active spending
    /// commitment.
    #[arg(long = "final", requires = "organisation")]
    is_final: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgsWithJson,
}

/// Arguments for `invoice list`.
#[derive(Debug, Args)]
pub struct ListInvoicesArgs {
    /// List only the invoices of this organisation.
    organisation: Option<String>,
    /// List only the invoices for this month: YYYY-MM, `this` or `last`.
    #[arg(long, value_name = "MONTH", value_parser = text::parse_month)]
    month: Option<Month>,
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Arguments for `invoice show`.
#[derive(Debug, Args)]
pub struct ShowInvoiceArgs {
    #[command(flatten)]
    invoice_selector: InvoiceSelector,
    #[command(flatten)]
    output_args: InvoiceOutputArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Arguments for `invoice credit`.
#[derive(Debug, Args)]
pub struct CreditNoteArgs {
    #[command(flatten)]
    invoice_selector: InvoiceSelector,
    /// Reason for the credit, printed on the credit note.
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// Invoice line number to credit. Default: the whole invoice.
    #[arg(long, value_name = "LINE", value_parser = clap::value_parser!(u32).range(1..))]
    line: Option<u32>,
    /// Amount to credit, such as 12.50. Default: the full amount, minus earlier credit notes.
    #[arg(long, value_name = "AMOUNT", value_parser = NonEmptyStringValueParser::new())]
    amount: Option<String>,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgsWithJson,
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Preview(PreviewInvoiceArgs { organisation, month, is_final, output_args, connection }) => {
            let (admin, invoice_ref) =
                (connection.admin()?, selector::invoice_ref_for_month(&organisation, month));
            let exit_code = if is_final {
                Box::pin(output_args.preview_final_invoice(&admin, &invoice_ref)).await?
            } else {
                output_args.fetch_and_write(&admin, &invoice_ref).await?
            };
            // A sealed invoice excludes usage that was recorded after sealing. Ask the cost API what was excluded, and
            // print the answer.
            let request = v1::GetCostRequest { organisation, month: invoice_ref.month, ..Default::default() };
            let exclusion_reasons = admin.cost(request).await.map(|cost| cost.left_out).unwrap_or_default();
            exclusion_reasons
                .iter()
                .for_each(|reason| eprintln!("not included: {}", human::escape_control_chars(reason)));
            Ok(exit_code)
        }
        Command::Show(ShowInvoiceArgs { invoice_selector, output_args, connection }) => {
            output_args.fetch_and_write(&connection.admin()?, &invoice_selector.to_ref()).await
        }
        Command::Seal(args) => seal_invoices(args).await,
        Command::List(args) => list_invoices(args).await,
        Command::Credit(args) => issue_credit_note(args).await,
        Command::Replay(args) => Box::pin(audit::replay_invoice(args)).await,
        Command::Explain(args) => Box::pin(audit::explain_invoice_line(args)).await,
    }
}

async fn seal_invoices(
    SealInvoicesArgs { organisation, month, early, is_final, change, connection }: SealInvoicesArgs,
) -> CommandOutcome {
    let admin = connection.admin()?;
    let invoices_description =
        organisation.as_ref().map_or("the invoices of all organisations".to_owned(), |name| {
            format!("the {}invoice of {name}", if is_final { "final " } else { "" })
        });
    let confirm = Confirm::Always(format!(
        "seal {invoices_description} for {month}? A sealed invoice cannot be changed, only corrected with a credit note."
    ));
    let organisation = organisation.unwrap_or_default();
    let mut request =
        v1::SealInvoicesRequest { organisation: organisation.clone(), early, ..Default::default() };
    match is_final {
        true => request.final_month = month.to_string(),
        false => request.month = month.to_string(),
    }
    let sealing = change.run(&admin, confirm, async |admin| {
        let result = admin.seal_invoices(request.clone()).await;
        let response =
            add_name_suggestions(admin, [ResourceName::Organisation(&organisation)], result).await?;
        if change.dry_run && !response.left_out.is_empty() {
            let reasons = response.left_out.join("; ");
            let message = format!("would skip: {}", human::escape_control_chars(&reasons));
            return Err(CommandFailure { exit_code: CommandExitCode::CheckFailed, message });
        }
        Ok(response)
    });
    let response: v1::SealInvoicesResponse = sealing.await?;
    if change.json {
        let sealed_json: Value = response.sealed.iter().map(page::invoice_summary_json).collect();
        output::print_json(
            &json!({ "sealed": sealed_json, "sealed_before": response.sealed_before, "left_out": response.left_out }),
        )?;
    } else if !response.sealed.is_empty() {
        output::print_text(page::render_invoice_list(&response.sealed).as_str())?;
    }
    if !response.sealed_before.is_empty() {
        eprintln!("already sealed: {}", response.sealed_before.join(", "));
    } else if response.sealed.is_empty() && response.left_out.is_empty() {
        eprintln!("no organisation needs an invoice for {month}");
    }
    response
        .left_out
        .iter()
        .for_each(|reason| eprintln!("meridian: skipped: {}", human::escape_control_chars(reason)));
    Ok(if response.left_out.is_empty() { CommandExitCode::Ok } else { CommandExitCode::CheckFailed })
}

async fn list_invoices(
    ListInvoicesArgs { organisation, month, json, connection }: ListInvoicesArgs,
) -> CommandOutcome {
    let (admin, organisation) = (connection.admin()?, organisation.unwrap_or_default());
    let request = v1::ListInvoicesRequest {
        organisation: organisation.clone(),
        month: text::format_month_param(month),
        ..Default::default()
    };
    let invoices = admin.list_invoices(request).await.map_err(to_failure)?;
    if month.is_none() {
        check_organisation_exists_if_list_empty(&admin, &organisation, &invoices).await?;
    }
    match json {
        true => invoices
            .iter()
            .try_for_each(|invoice| output::print_json(&page::invoice_summary_json(invoice)))?,
        false => output::print_text(page::render_invoice_list(&invoices).as_str())?,
    }
    Ok(CommandExitCode::Ok)
}

async fn issue_credit_note(
    CreditNoteArgs { invoice_selector, reason, line, amount, change, connection }: CreditNoteArgs,
) -> CommandOutcome {
    let admin = connection.admin()?;
    let invoice = selector::fetch_sealed_invoice(&admin, &invoice_selector.to_ref()).await?;
    let amount_text = amount
        .as_ref()
        .map_or("the remaining amount".to_owned(), |amount| format!("{amount} {}", invoice.currency));
    let line_text = line.map(|line| format!("line {line} of ")).unwrap_or_default();
    let confirm = Confirm::Always(format!(
        "credit {amount_text} of {line_text}{}? A credit note cannot be undone.",
        page::invoice_title(&invoice)
    ));
    let credits_remaining_amount = amount.is_none();
    let (amount, line) = (amount.unwrap_or_default(), line.unwrap_or(0));
    let request = v1::CreateCreditNoteRequest { invoice: invoice.number, amount, line, reason };
    let response = change
        .run(&admin, confirm, async |admin| {
            admin.create_credit_note(request.clone()).await.map_err(to_failure)
        })
        .await?;
    let credit_note = response.credit_note.unwrap_or_default();
    if !response.created {
        eprintln!("{} already exists", page::invoice_title(&credit_note));
    } else if line != 0 && credits_remaining_amount {
        eprintln!(
            "credited the part of invoice line {line} that had not been credited yet, up to the \
             invoice's remaining amount"
        );
    }
    if change.json {
        output::print_json(&page::invoice_summary_json(&credit_note))
    } else {
        output::print_text(page::render_invoice_list(&[credit_note]).as_str())
    }?;
    Ok(CommandExitCode::Ok)
}
