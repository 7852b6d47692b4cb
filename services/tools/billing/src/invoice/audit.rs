//! Implements `invoice replay` and `invoice explain`. Both compute locally from the usage stream by default, so an
//! invoice can be verified without trusting a node.

use clap::Args;
use meridian_access::Permission;
use meridian_invoice::InvoiceLineExplainer;
use meridian_ledger::{Ledger, LedgerEvent, USAGE_STREAM_NAME};
use meridian_sdk::v1::get_invoice_request::Format;
use meridian_sdk::{Client, v1};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output::{self, TextPage};
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{human, table, timestamp};
use meridian_types::TenantName;
use serde_json::{Value, json};

use super::page;
use super::selector::{self, InvoiceSelector};
use crate::common::{ConnectionArgs, to_failure};

/// Options shared by `invoice replay` and `invoice explain`.
#[derive(Debug, Args)]
struct InvoiceAuditArgs {
    /// Recompute the invoice on a node instead of locally. Use this if you cannot read system/usage, for example as an organisation
    /// owner.
    #[arg(long, visible_alias = "server-side")]
    at_node: bool,
    /// Read system/usage from this region. Default: any region.
    #[arg(long, value_name = "REGION")]
    region: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Arguments for `invoice replay`.
#[derive(Debug, Args)]
pub struct ReplayInvoiceArgs {
    #[command(flatten)]
    invoice_selector: InvoiceSelector,
    #[command(flatten)]
    audit_args: InvoiceAuditArgs,
}

/// Arguments for `invoice explain`.
#[derive(Debug, Args)]
pub struct ExplainInvoiceLineArgs {
    #[command(flatten)]
    invoice_selector: InvoiceSelector,
    /// Invoice line number.
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    line: u32,
    /// Maximum number of usage frames to show, up to 10,000. The sum always covers all frames.
    #[arg(long, value_name = "NUMBER", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    /// Show the next page, using the token that the previous command printed.
    #[arg(long, value_name = "TOKEN", visible_alias = "page-token")]
    after: Option<String>,
    #[command(flatten)]
    audit_args: InvoiceAuditArgs,
}

/// Checks that the caller can read the usage stream. Access to an invoice does not imply access to the usage of all
/// tenants.
async fn check_usage_access(client: &Client) -> Result<(), CommandFailure> {
    let stream = format!("{}/{USAGE_STREAM_NAME}", TenantName::system());
    if client
        .admin()
        .check_access(None, Permission::Consume.as_str(), &stream)
        .await
        .map_err(to_failure)?
        .allowed
    {
        return Ok(());
    }
    let message = format!(
        "permission denied on stream {stream}, which holds the usage of all tenants; add --at-node to \
         run the computation on a node instead"
    );
    Err(CommandFailure { exit_code: CommandExitCode::Rejected, message })
}

/// Rebuilds the ledger as it was when the invoice was drafted.
async fn load_ledger(
    client: &Client,
    invoice: &v1::Invoice,
    on_entry: &mut dyn FnMut(LedgerEvent),
) -> Result<Ledger, CommandFailure> {
    let usage_cut = invoice.cut.clone().unwrap_or_default();
    meridian_sinks::build_ledger(client, Some(&usage_cut), on_entry).await.map_err(crate::sink::to_failure)
}

/// Runs `invoice replay`.
pub async fn replay_invoice(
    ReplayInvoiceArgs { invoice_selector, audit_args }: ReplayInvoiceArgs,
) -> CommandOutcome {
    let client = audit_args.connection.client_in_region(audit_args.region.clone())?;
    let admin = client.admin();
    let sealed_invoice = selector::fetch_sealed_invoice(&admin, &invoice_selector.to_ref()).await?;
    let replay_report = if audit_args.at_node {
        let invoice_ref = v1::InvoiceRef { number: sealed_invoice.number.clone(), ..Default::default() };
        admin.check_invoice(invoice_ref).await.map_err(to_failure)?
    } else {
        check_usage_access(&client).await?;
        meridian_invoice::recompute_and_check_invoice(
            &load_ledger(&client, &sealed_invoice, &mut |_| {}).await?,
            &sealed_invoice,
        )
    };
    let is_identical = replay_report.differences.is_empty();
    if audit_args.json {
        output::print_json(&json!({
            "number": replay_report.number, "same": is_identical, "at_node": audit_args.at_node, "frames": replay_report.frames,
            "sealed_digest": replay_report.sealed_digest, "replayed_digest": replay_report.replayed_digest, "differences": replay_report.differences,
        }))?;
    } else {
        output::print_text(
            render_invoice_replay(&sealed_invoice, &replay_report, audit_args.at_node).as_str(),
        )?;
    }
    Ok(if is_identical { CommandExitCode::Ok } else { CommandExitCode::CheckFailed })
}

fn render_invoice_replay(
    sealed_invoice: &v1::Invoice,
    report: &v1::CheckInvoiceResponse,
    at_node: bool,
) -> TextPage {
    let mut page = TextPage::default();
    let (location, frames) = (
        if at_node { "on a node" } else { "locally" },
        human::format_count_with_noun(report.frames, "usage frame"),
    );
    page.append_line(format_args!(
        "{}, recomputed {location} from {frames}",
        page::invoice_title(sealed_invoice)
    ));
    page.append_line(format_args!("sealed:   {}", human::escape_control_chars(&report.sealed_digest)));
    page.append_line(format_args!("replayed: {}", human::escape_control_chars(&report.replayed_digest)));
    for difference in &report.differences {
        page.append_line(format_args!("DIFFERS: {}", human::escape_control_chars(difference)));
    }
    if report.differences.is_empty() {
        page.append_line(human::escape_control_chars(&format!(
            "identical: {} {}",
            sealed_invoice.total, sealed_invoice.currency
        )));
    }
    page
}

/// Runs `invoice explain`.
pub async fn explain_invoice_line(
    ExplainInvoiceLineArgs { invoice_selector, line, limit, after, audit_args }: ExplainInvoiceLineArgs,
) -> CommandOutcome {
    let client = audit_args.connection.client_in_region(audit_args.region.clone())?;
    let (admin, invoice_ref) = (client.admin(), invoice_selector.to_ref());
    let invoice =
        selector::fetch_invoice(&admin, &invoice_ref, Format::Unspecified).await?.invoice.unwrap_or_default();
    let request = v1::ListLineFramesRequest {
        invoice: Some(invoice_ref),
        line,
        page_size: limit,
        page_token: after.unwrap_or_default(),
    };
    let response = if audit_args.at_node {
        admin.line_frames(request).await.map_err(to_failure)?
    } else {
        check_usage_access(&client).await?;
        // Read the usage stream twice, because only the complete ledger shows which organisation a frame belongs to,
        // and keeping all frames would take too much memory.
        let ledger = load_ledger(&client, &invoice, &mut |_| {}).await?;
        let mut line_explainer = InvoiceLineExplainer::new(&ledger, &invoice, &request)
            .map_err(|error| to_failure(error.into()))?;
        drop(ledger);
        let second_pass_ledger =
            load_ledger(&client, &invoice, &mut |entry| line_explainer.on_ledger_entry(entry)).await?;
        line_explainer.finish(&second_pass_ledger)
    };
    if audit_args.json {
        output::print_json(&line_explanation_to_json(&response))
    } else {
        output::print_text(render_line_explanation(&invoice, &response).as_str())
    }?;
    if !audit_args.json && !response.next_page_token.is_empty() {
        eprintln!(
            "to see more frames, add --after {}",
            human::escape_control_chars(&response.next_page_token)
        );
    }
    Ok(if frames_sum_to_invoice_line(&response) { CommandExitCode::Ok } else { CommandExitCode::CheckFailed })
}

/// Returns whether the frames sum to the line's quantity. A line without a meter, such as a credit, has no frames.
fn frames_sum_to_invoice_line(response: &v1::ListLineFramesResponse) -> bool {
    let is_zero = |quantity: &str| ["", "0"].contains(&quantity);
    response.line.as_ref().is_some_and(|line| {
        line.counted == response.counted || (is_zero(&line.counted) && is_zero(&response.counted))
    })
}

fn render_line_explanation(invoice: &v1::Invoice, response: &v1::ListLineFramesResponse) -> TextPage {
    let (mut page, line) = (TextPage::default(), response.line.clone().unwrap_or_default());
    page.append_line(format_args!("{}\n", page::invoice_title(invoice)));
    page::add_lines_table(&mut page, std::slice::from_ref(&line), &invoice.currency);
    line.steps
        .iter()
        .for_each(|step| page.append_line(format_args!("      {}", human::escape_control_chars(step))));
    page.append_line("");
    if response.count == 0 && frames_sum_to_invoice_line(response) {
        page.append_line("no usage frames contribute to this line");
        return page;
    }
    let unit = line.meter.parse::<meridian_rating::Meter>().map_or("counted", |meter| meter.unit_name());
    let rows = response.frames.iter().cloned().map(|frame| {
        // A table row that does not come from a usage frame has no stream position. An example is a day of usage that
        // was moved to another organisation.
        let position_cells = frame.origin.map(|origin| {
            let incarnation_suffix =
                if origin.incarnation > 1 { format!("@{}", origin.incarnation) } else { String::new() };
            [
                format!("{}{incarnation_suffix}", frame.region),
                frame.offset.to_string(),
                timestamp::format_utc(frame.window_ms),
            ]
        });
        let detail_cells = [frame.tenant, frame.stream, frame.counted, frame.source];
        position_cells.unwrap_or_default().into_iter().chain(detail_cells).collect()
    });
    let columns = [
        Text("region"),
        Number("offset"),
        Text("window"),
        Text("tenant"),
        Text("stream"),
        Number(unit),
        Text("source"),
    ];
    table::append_table(&mut page, &columns, rows);
    let match_text = if frames_sum_to_invoice_line(response) {
        "which matches the line".to_owned()
    } else {
        format!("MISMATCH: the line has {}", line.counted)
    };
    page.append_line(human::escape_control_chars(&format!(
        "sum of {}: {} {unit}, {match_text}",
        human::format_count_with_noun(response.count, "row"),
        response.counted
    )));
    page
}

fn line_explanation_to_json(response: &v1::ListLineFramesResponse) -> Value {
    let frames = response.frames.iter().map(|frame| {
        json!({
            "origin": frame.origin.map(page::origin_json), "offset": frame.offset, "region": frame.region, "window_ms": frame.window_ms,
            "tenant": frame.tenant, "stream": frame.stream, "counted": frame.counted, "source": frame.source,
        })
    });
    json!({
        "line": response.line.as_ref().map(page::invoice_line_to_json), "frames": frames.collect::<Value>(), "count": response.count, "counted": response.counted,
        "sums_up": frames_sum_to_invoice_line(response), "after": response.next_page_token,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differing_replay_is_not_reported_as_identical() {
        let sealed_invoice = v1::Invoice {
            number: "INV-000001".into(),
            total: "1.50".into(),
            currency: "EUR".into(),
            ..Default::default()
        };
        let mut report = v1::CheckInvoiceResponse { frames: 1200, ..Default::default() };
        let page = render_invoice_replay(&sealed_invoice, &report, false);
        assert!(
            page.as_str().contains("locally from 1,200 usage frames")
                && page.as_str().ends_with("identical: 1.50 EUR\n")
        );
        report.differences.push("line 2: 1.40 and 1.50".into());
        let page = render_invoice_replay(&sealed_invoice, &report, true);
        assert!(
            page.as_str().contains("on a node")
                && page.as_str().ends_with("DIFFERS: line 2: 1.40 and 1.50\n")
        );
    }

    #[test]
    fn reports_mismatch_between_frames_and_line() {
        let line = v1::InvoiceLine {
            meter: "ingress".into(),
            counted: "70".into(),
            steps: vec!["10 free".into()],
            ..Default::default()
        };
        let frame =
            v1::LineFrame { region: "us".into(), offset: 4, counted: "70".into(), ..Default::default() };
        let mut response = v1::ListLineFramesResponse {
            line: Some(line),
            frames: vec![frame],
            count: 1,
            counted: "70".into(),
            ..Default::default()
        };
        let render_explanation = |response: &v1::ListLineFramesResponse| {
            render_line_explanation(&v1::Invoice::default(), response).as_str().to_owned()
        };
        assert!(
            render_explanation(&response).contains("      10 free\n")
                && render_explanation(&response)
                    .ends_with("sum of 1 row: 70 bytes, which matches the line\n")
        );
        response.counted = "69".into();
        assert!(
            !frames_sum_to_invoice_line(&response)
                && render_explanation(&response).ends_with("69 bytes, MISMATCH: the line has 70\n")
        );
        let credit_line_response = v1::ListLineFramesResponse {
            line: Some(v1::InvoiceLine::default()),
            counted: "0".into(),
            ..Default::default()
        };
        assert!(
            frames_sum_to_invoice_line(&credit_line_response)
                && render_explanation(&credit_line_response)
                    .ends_with("no usage frames contribute to this line\n")
        );
    }
}
