//! Implements `invoice replay` and `invoice explain`. Both compute locally from the usage stream by default, so an
//! invoice can be verified without trusting a node.

use clap::Args;
use meridian_access::Permission;
use meridian_invoice::Explanation;
use meridian_ledger::{Booked, Books, USAGE_STREAM};
use meridian_sdk::v1::get_invoice_request::Format;
use meridian_sdk::{Client, v1};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::output::{self, Page};
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{human, moment, table};
use meridian_types::TenantName;
use serde_json::{Value, json};

use super::page;
use super::which::{self, Which};
use crate::asking::{Asked, failure};

/// Options shared by `invoice replay` and `invoice explain`.
#[derive(Debug, Args)]
struct How {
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
    asked: Asked,
}

/// Arguments for `invoice replay`.
#[derive(Debug, Args)]
pub struct Replay {
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    how: How,
}

/// Arguments for `invoice explain`.
#[derive(Debug, Args)]
pub struct Explain {
    #[command(flatten)]
    which: Which,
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
    how: How,
}

/// Checks that the caller can read the usage stream. Access to an invoice does not imply access to the usage of all
/// tenants.
async fn check_may_read(client: &Client) -> Result<(), Failure> {
    let stream = format!("{}/{USAGE_STREAM}", TenantName::system());
    if client
        .admin()
        .check_access(None, Permission::Consume.as_str(), &stream)
        .await
        .map_err(failure)?
        .allowed
    {
        return Ok(());
    }
    let message = format!(
        "cannot read stream {stream} (the usage of all tenants): permission denied; add --at-node to run \
         the computation on a node"
    );
    Err(Failure { exit: Exit::Refused, message })
}

/// Rebuilds the ledger as it was when the invoice was drafted.
async fn books(
    client: &Client,
    invoice: &v1::Invoice,
    watch: &mut dyn FnMut(Booked),
) -> Result<Books, Failure> {
    let cut = invoice.cut.clone().unwrap_or_default();
    meridian_sinks::fold(client, Some(&cut), watch).await.map_err(crate::sink::to_failure)
}

/// Runs `invoice replay`.
pub async fn replay(Replay { which, how }: Replay) -> Outcome {
    let client = how.asked.client_in(how.region.clone())?;
    let admin = client.admin();
    let sealed = which::sealed(&admin, &which.named()).await?;
    let checked = if how.at_node {
        let named = v1::InvoiceRef { number: sealed.number.clone(), ..Default::default() };
        admin.check_invoice(named).await.map_err(failure)?
    } else {
        check_may_read(&client).await?;
        meridian_invoice::replay(&books(&client, &sealed, &mut |_| {}).await?, &sealed)
    };
    let is_same = checked.differences.is_empty();
    if how.json {
        output::json(&json!({
            "number": checked.number, "same": is_same, "at_node": how.at_node, "frames": checked.frames,
            "sealed_digest": checked.sealed_digest, "replayed_digest": checked.replayed_digest, "differences": checked.differences,
        }))?;
    } else {
        output::text(replayed(&sealed, &checked, how.at_node).text())?;
    }
    Ok(if is_same { Exit::Ok } else { Exit::NotSo })
}

fn replayed(sealed: &v1::Invoice, checked: &v1::CheckInvoiceResponse, at_node: bool) -> Page {
    let mut page = Page::default();
    let (by, frames) =
        (if at_node { "on a node" } else { "locally" }, human::counted(checked.frames, "usage frame"));
    page.line(format_args!("{}, recomputed {by} from {frames}", page::title(sealed)));
    page.line(format_args!("sealed:   {}", human::plain(&checked.sealed_digest)));
    page.line(format_args!("replayed: {}", human::plain(&checked.replayed_digest)));
    for difference in &checked.differences {
        page.line(format_args!("DIFFERS: {}", human::plain(difference)));
    }
    if checked.differences.is_empty() {
        page.line(human::plain(&format!("identical: {} {}", sealed.total, sealed.currency)));
    }
    page
}

/// Runs `invoice explain`.
pub async fn explain(Explain { which, line, limit, after, how }: Explain) -> Outcome {
    let client = how.asked.client_in(how.region.clone())?;
    let (admin, named) = (client.admin(), which.named());
    let invoice = which::fetch(&admin, &named, Format::Unspecified).await?.invoice.unwrap_or_default();
    let request = v1::ListLineFramesRequest {
        invoice: Some(named),
        line,
        page_size: limit,
        page_token: after.unwrap_or_default(),
    };
    let found = if how.at_node {
        admin.line_frames(request).await.map_err(failure)?
    } else {
        check_may_read(&client).await?;
        // Only the complete ledger shows which organisation a frame belongs to. Read the stream twice instead of
        // keeping all frames in memory.
        let whole = books(&client, &invoice, &mut |_| {}).await?;
        let mut explanation =
            Explanation::new(&whole, &invoice, &request).map_err(|error| failure(error.into()))?;
        drop(whole);
        let again = books(&client, &invoice, &mut |booked| explanation.note(booked)).await?;
        explanation.finish(&again)
    };
    if how.json { output::json(&as_json(&found)) } else { output::text(explained(&invoice, &found).text()) }?;
    if !how.json && !found.next_page_token.is_empty() {
        eprintln!("to see more frames, add --after {}", human::plain(&found.next_page_token));
    }
    Ok(if sums_up(&found) { Exit::Ok } else { Exit::NotSo })
}

/// Returns whether the frames sum to the line's quantity. A line without a meter, such as a credit, has no frames.
fn sums_up(found: &v1::ListLineFramesResponse) -> bool {
    let is_none = |counted: &str| ["", "0"].contains(&counted);
    found.line.as_ref().is_some_and(|line| {
        line.counted == found.counted || (is_none(&line.counted) && is_none(&found.counted))
    })
}

fn explained(invoice: &v1::Invoice, found: &v1::ListLineFramesResponse) -> Page {
    let (mut page, line) = (Page::default(), found.line.clone().unwrap_or_default());
    page.line(format_args!("{}\n", page::title(invoice)));
    page::lines(&mut page, std::slice::from_ref(&line), &invoice.currency);
    line.steps.iter().for_each(|step| page.line(format_args!("      {}", human::plain(step))));
    page.line("");
    if found.count == 0 && sums_up(found) {
        page.line("no usage frames contribute to this line");
        return page;
    }
    let unit = line.meter.parse::<meridian_rating::Meter>().map_or("counted", |meter| meter.unit());
    let rows = found.frames.iter().cloned().map(|frame| {
        // A row that no frame contributed, such as a day moved to another organisation, has no stream position.
        let place = frame.origin.map(|origin| {
            let past =
                if origin.incarnation > 1 { format!("@{}", origin.incarnation) } else { String::new() };
            [format!("{}{past}", frame.region), frame.offset.to_string(), moment::text(frame.window_ms)]
        });
        let what = [frame.tenant, frame.stream, frame.counted, frame.source];
        place.unwrap_or_default().into_iter().chain(what).collect()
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
    table::add(&mut page, &columns, rows);
    let verdict = if sums_up(found) {
        "which matches the line".to_owned()
    } else {
        format!("MISMATCH: the line has {}", line.counted)
    };
    page.line(human::plain(&format!(
        "sum of {}: {} {unit}, {verdict}",
        human::counted(found.count, "row"),
        found.counted
    )));
    page
}

fn as_json(found: &v1::ListLineFramesResponse) -> Value {
    let frames = found.frames.iter().map(|frame| {
        json!({
            "origin": frame.origin.map(page::origin_json), "offset": frame.offset, "region": frame.region, "window_ms": frame.window_ms,
            "tenant": frame.tenant, "stream": frame.stream, "counted": frame.counted, "source": frame.source,
        })
    });
    json!({
        "line": found.line.as_ref().map(page::line_json), "frames": frames.collect::<Value>(), "count": found.count, "counted": found.counted,
        "sums_up": sums_up(found), "after": found.next_page_token,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replay_that_differs_never_says_that_it_is_the_same() {
        let sealed = v1::Invoice {
            number: "INV-000001".into(),
            total: "1.50".into(),
            currency: "EUR".into(),
            ..Default::default()
        };
        let mut checked = v1::CheckInvoiceResponse { frames: 1200, ..Default::default() };
        let page = replayed(&sealed, &checked, false);
        assert!(
            page.text().contains("locally from 1,200 usage frames")
                && page.text().ends_with("identical: 1.50 EUR\n")
        );
        checked.differences.push("line 2: 1.40 and 1.50".into());
        let page = replayed(&sealed, &checked, true);
        assert!(
            page.text().contains("on a node") && page.text().ends_with("DIFFERS: line 2: 1.40 and 1.50\n")
        );
    }

    #[test]
    fn frames_that_do_not_sum_to_their_line_are_told() {
        let line = v1::InvoiceLine {
            meter: "ingress".into(),
            counted: "70".into(),
            steps: vec!["10 free".into()],
            ..Default::default()
        };
        let frame =
            v1::LineFrame { region: "us".into(), offset: 4, counted: "70".into(), ..Default::default() };
        let mut found = v1::ListLineFramesResponse {
            line: Some(line),
            frames: vec![frame],
            count: 1,
            counted: "70".into(),
            ..Default::default()
        };
        let text =
            |found: &v1::ListLineFramesResponse| explained(&v1::Invoice::default(), found).text().to_owned();
        assert!(
            text(&found).contains("      10 free\n")
                && text(&found).ends_with("sum of 1 row: 70 bytes, which matches the line\n")
        );
        found.counted = "69".into();
        assert!(!sums_up(&found) && text(&found).ends_with("69 bytes, MISMATCH: the line has 70\n"));
        let credit = v1::ListLineFramesResponse {
            line: Some(v1::InvoiceLine::default()),
            counted: "0".into(),
            ..Default::default()
        };
        assert!(sums_up(&credit) && text(&credit).ends_with("no usage frames contribute to this line\n"));
    }
}
