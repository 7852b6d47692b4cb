//! Implements `meridian cost`, which breaks down the cost of a month.

use meridian_rating::Month;
use meridian_sdk::v1;
use meridian_terminal::exit::{CommandExitCode, CommandOutcome};
use meridian_terminal::output::{self, TextPage};
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{human, table};
use serde_json::{Value, json};

use super::common::{ConnectionArgs, ResourceName, add_name_suggestions};
use super::text;

/// Arguments for `meridian cost`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Group by organisation, tenant, stream, region, principal, meter, day, or a label key such as team or project.
    #[arg(long, visible_alias = "group-by", value_name = "DIMENSION", default_value = "organisation")]
    by: String,
    /// Month in UTC: YYYY-MM, `this` or `last`. Default: the current month.
    #[arg(long, value_name = "MONTH", value_parser = text::parse_month)]
    month: Option<Month>,
    /// Show only the cost of this organisation.
    #[arg(long, value_name = "ORGANISATION", aliases = ["org", "organization"])]
    organisation: Option<String>,
    /// Print JSON, with amounts as strings.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub async fn run(args: Args) -> CommandOutcome {
    let dimension =
        if ["org", "organization"].contains(&args.by.as_str()) { "organisation" } else { &args.by };
    let request = v1::GetCostRequest {
        month: text::format_month_param(args.month),
        by: dimension.to_owned(),
        organisation: args.organisation.unwrap_or_default(),
        page_size: 10_000,
        page_token: String::new(),
    };
    let admin = args.connection.admin()?;
    let cost = add_name_suggestions(
        &admin,
        [ResourceName::Organisation(&request.organisation)],
        admin.cost(request.clone()).await,
    )
    .await?;
    if args.json {
        output::print_json(&cost_to_json(dimension, &cost))?;
    } else {
        output::print_text(render_cost(dimension, &cost).as_str())?;
        cost_notes(dimension, &cost)
            .iter()
            .for_each(|note| eprintln!("{}", human::escape_control_chars(note)));
    }
    Ok(CommandExitCode::Ok)
}

fn render_cost(dimension: &str, cost: &v1::GetCostResponse) -> TextPage {
    let rows = cost.rows.iter().cloned().map(|row| vec![row.key, row.amount, row.currency]);
    let totals = cost
        .totals
        .iter()
        .map(|(currency, total)| vec!["(total)".to_owned(), total.clone(), currency.clone()]);
    table::table_page(&[Text(dimension), Number("cost"), Text("currency")], rows.chain(totals))
}

fn cost_notes(dimension: &str, cost: &v1::GetCostResponse) -> Vec<String> {
    let finality_text = if cost.sealed {
        "final, according to the sealed invoices and credit notes"
    } else {
        "provisional, because not all invoices are sealed"
    };
    let mut notes = vec![format!("{}: {finality_text}", cost.month)];
    if cost.rows.is_empty() && cost.totals.is_empty() && cost.left_out.is_empty() {
        let hint = "only an organisation's owners and the billing role can see its cost";
        return vec![format!(
            "cannot show the cost for {}: {hint}. Run `meridian usage` to see tenant usage",
            cost.month
        )];
    }
    if !cost.rows.is_empty() && cost.rows.iter().all(|row| row.key.is_empty()) {
        let reason = match dimension {
            "principal" => {
                "principals are recorded only when authentication is enabled, and only for ingress, \
                 egress and requests"
            }
            "tenant" | "stream" | "region" | "meter" | "day" => {
                "the cost consists of minimums, commitments or credits, which do not support this grouping"
            }
            _ if cost.sealed => "a sealed invoice keeps the labels from the time it was sealed",
            _ => "run `meridian organisation show` to see the existing labels",
        };
        notes.push(format!("cannot group the cost by {dimension}: {reason}"));
    }
    notes.extend(cost.left_out.iter().map(|reason| format!("not included: {reason}")));
    notes
}

fn cost_to_json(dimension: &str, cost: &v1::GetCostResponse) -> Value {
    let rows =
        cost.rows.iter().map(|row| json!({ "key": row.key, "currency": row.currency, "amount": row.amount }));
    json!({
        "month": cost.month, "by": dimension, "rows": rows.collect::<Value>(), "totals": cost.totals, "sealed": cost.sealed,
        "left_out": cost.left_out,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_per_currency_and_explains_unattributed_cost() {
        let cost_row = |key: &str, amount: &str, currency: &str| v1::CostRow {
            key: key.into(),
            currency: currency.into(),
            amount: amount.into(),
        };
        let mut cost = v1::GetCostResponse {
            month: "2024-03".into(),
            rows: vec![cost_row("web", "10.50", "EUR"), cost_row("", "300", "JPY")],
            totals: [("EUR".to_owned(), "10.50".to_owned()), ("JPY".to_owned(), "300".to_owned())].into(),
            ..Default::default()
        };
        let expected_output = "\
TEAM      COST  CURRENCY
web      10.50  EUR
-          300  JPY
(total)  10.50  EUR
(total)    300  JPY
";
        assert_eq!(render_cost("team", &cost).as_str(), expected_output);
        assert_eq!(cost_notes("team", &cost).len(), 1);
        cost.rows.remove(0);
        assert!(cost_notes("taem", &cost)[1].contains("cannot group the cost by taem"));
        assert!(cost_notes("principal", &cost)[1].contains("authentication is enabled"));
        cost.sealed = true;
        assert!(cost_notes("team", &cost)[1].contains("keeps the labels"));
        assert!(cost_notes("team", &v1::GetCostResponse::default())[0].contains("cannot show the cost for"));
    }
}
