//! Implements `meridian usage`, which reports the usage of a month.

use meridian_ledger::Ledger;
use meridian_rating::{Meter, Month};
use meridian_sdk::v1;
use meridian_terminal::exit::{CommandExitCode, CommandOutcome};
use meridian_terminal::output::{self, TextPage};
use meridian_terminal::table::Column::{self, Number, Text};
use meridian_terminal::{human, table, timestamp};
use serde_json::{Map, Value, json};

use super::common::{ConnectionArgs, ResourceName, to_failure};
use super::text;

/// Arguments for `meridian usage`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    query: UsageQuery,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Filters and output options of a usage report.
#[derive(Debug, clap::Args)]
pub struct UsageQuery {
    /// Comma-separated dimensions to group by. `day` cannot be combined with `stream` or `principal`.
    #[arg(
        long,
        visible_alias = "group-by",
        value_name = "DIMENSION",
        value_delimiter = ',',
        default_value = "tenant"
    )]
    by: Vec<UsageDimension>,
    /// Month in UTC: YYYY-MM, `this` or `last`. Default: the current month.
    #[arg(long, value_name = "MONTH", value_parser = text::parse_month)]
    month: Option<Month>,
    /// Show only the usage of this organisation.
    #[arg(long, value_name = "ORGANISATION", aliases = ["org", "organization"])]
    organisation: Option<String>,
    /// Show only the usage of this tenant.
    #[arg(long, value_name = "TENANT")]
    tenant: Option<String>,
    /// Show only the usage of streams with this name.
    #[arg(long, value_name = "STREAM")]
    stream: Option<String>,
    /// Show only the usage in this region.
    #[arg(long, value_name = "REGION")]
    region: Option<String>,
    /// Print JSON. Quantities are exact and are encoded as strings. The units are bytes, byte-seconds, stream-seconds
    /// and requests.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum UsageDimension {
    #[value(alias = "org", alias = "organization")]
    Organisation,
    Tenant,
    Stream,
    Region,
    Principal,
    Day,
}

impl UsageDimension {
    fn as_str(self) -> &'static str {
        match self {
            Self::Organisation => "organisation",
            Self::Tenant => "tenant",
            Self::Stream => "stream",
            Self::Region => "region",
            Self::Principal => "principal",
            Self::Day => "day",
        }
    }
}

impl UsageQuery {
    fn to_request(&self) -> v1::GetUsageRequest {
        v1::GetUsageRequest {
            month: text::format_month_param(self.month),
            by: self.by.iter().map(|dimension| dimension.as_str().to_owned()).collect(),
            organisation: self.organisation.clone().unwrap_or_default(),
            tenant: self.tenant.clone().unwrap_or_default(),
            stream: self.stream.clone().unwrap_or_default(),
            region: self.region.clone().unwrap_or_default(),
            page_size: 10_000,
            page_token: String::new(),
        }
    }

    /// Prints the usage in a locally computed ledger. `current_month` is the default month.
    pub fn print_ledger_usage(&self, ledger: &Ledger, current_month: Month) -> CommandOutcome {
        let (mut request, month) = (self.to_request(), self.month.unwrap_or(current_month));
        let read_page = |request: &v1::GetUsageRequest| {
            ledger.usage(request, month, &|_, _| true).map_err(|error| to_failure(error.into()))
        };
        let mut usage = read_page(&request)?;
        while !usage.next_page_token.is_empty() {
            request.page_token = usage.next_page_token;
            let page = read_page(&request)?;
            usage.rows.extend(page.rows);
            usage.next_page_token = page.next_page_token;
        }
        self.print(&usage)
    }

    fn print(&self, usage: &v1::GetUsageResponse) -> CommandOutcome {
        let dimensions: Vec<&str> = self.by.iter().map(|dimensions| dimensions.as_str()).collect();
        if self.json {
            output::print_json(&usage_to_json(&dimensions, usage))?;
        } else {
            output::print_text(render_usage(&dimensions, usage).as_str())?;
            eprintln!("{}", provisional_or_final_note(usage));
        }
        Ok(CommandExitCode::Ok)
    }
}

pub async fn run(args: Args) -> CommandOutcome {
    let request = args.query.to_request();
    let admin = args.connection.admin()?;
    let usage = admin.usage(request.clone()).await.map_err(to_failure)?;
    if usage.rows.is_empty() {
        // A deleted organisation or tenant may have had usage, so an unknown name is only a warning.
        for name in [ResourceName::Organisation(&request.organisation), ResourceName::Tenant(&request.tenant)]
        {
            name.warn_if_missing(&admin).await;
        }
    }
    args.query.print(&usage)
}

fn meter_quantity(row: &v1::UsageRow, meter: Meter) -> &str {
    row.counted.get(meter.as_str()).map_or("0", String::as_str)
}

/// Returns the meters to print. Tiered storage is omitted if no row uses it.
fn shown_meters(usage: &v1::GetUsageResponse) -> Vec<Meter> {
    let is_used = |meter: Meter| usage.rows.iter().any(|row| row.counted.contains_key(meter.as_str()));
    Meter::ALL.into_iter().filter(|&meter| meter != Meter::TieredStorage || is_used(meter)).collect()
}

fn render_usage(dimensions: &[&str], usage: &v1::GetUsageResponse) -> TextPage {
    let meters = shown_meters(usage);
    let meter_columns = meters.iter().map(|&meter| Number(meter.as_str()));
    let columns: Vec<Column<'_>> = dimensions.iter().copied().map(Text).chain(meter_columns).collect();
    let rows = usage.rows.iter().map(|row| {
        let quantities =
            meters.iter().map(|&meter| text::format_quantity(meter.as_str(), meter_quantity(row, meter)));
        row.keys.iter().cloned().chain(quantities).collect()
    });
    let mut page = table::table_page(&columns, rows);
    if !usage.adjustments.is_empty() {
        page.append_line("\nAdjustments included above (usage recorded after its window was sealed):");
        let rows = usage.adjustments.iter().cloned().map(|row| {
            let quantity = text::format_quantity(&row.meter, &row.counted);
            vec![
                timestamp::format_utc(row.window_ms),
                row.tenant,
                row.region,
                row.meter,
                quantity,
                row.reason,
            ]
        });
        let columns = [
            Text("window"),
            Text("tenant"),
            Text("region"),
            Text("meter"),
            Number("adjustment"),
            Text("reason"),
        ];
        table::append_table(&mut page, &columns, rows);
    }
    page
}

fn provisional_or_final_note(usage: &v1::GetUsageResponse) -> String {
    let month = human::escape_control_chars(&usage.month);
    match usage.sealed_through_ms {
        0 => format!(
            "{month}: all figures are provisional and may still increase, because no usage window is \
             final (sealed by every region) yet"
        ),
        sealed_ms if usage.month.parse::<Month>().is_ok_and(|month| month.end().0 <= sealed_ms) => {
            format!("{month}: all usage windows are sealed")
        }
        sealed_ms => {
            format!(
                "{month}: sealed through {}; usage after that time may still increase",
                timestamp::format_utc(sealed_ms)
            )
        }
    }
}

fn usage_to_json(dimensions: &[&str], usage: &v1::GetUsageResponse) -> Value {
    let meters = shown_meters(usage);
    let rows = usage.rows.iter().map(|row| {
        let dimension_values = dimensions.iter().copied().zip(row.keys.iter().map(String::as_str));
        let quantities = meters.iter().map(|&meter| (meter.as_str(), meter_quantity(row, meter)));
        dimension_values
            .chain(quantities)
            .map(|(name, value)| (name.to_owned(), Value::from(value)))
            .collect::<Map<_, _>>()
    });
    let adjustments = usage.adjustments.iter().map(|row| {
        json!({
            "tenant": row.tenant, "region": row.region, "meter": row.meter, "window_ms": row.window_ms, "booked_ms": row.booked_ms,
            "counted": row.counted, "reason": row.reason,
        })
    });
    json!({
        "month": usage.month, "sealed_through_ms": usage.sealed_through_ms, "rows": rows.collect::<Value>(),
        "adjustments": adjustments.collect::<Value>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_usage() -> v1::GetUsageResponse {
        let quantities_by_meter =
            [("ingress", "1536"), ("requests", "340282366920938463463374607431768211455")];
        let quantities_by_meter = quantities_by_meter
            .map(|(meter, quantities_by_meter)| (meter.to_owned(), quantities_by_meter.to_owned()))
            .into();
        let rows =
            vec![v1::UsageRow { keys: vec!["shop".into(), String::new()], counted: quantities_by_meter }];
        v1::GetUsageResponse { month: "2024-03".into(), rows, ..Default::default() }
    }

    #[test]
    fn table_uses_units_and_json_is_exact() {
        let dimensions = ["tenant", "principal"];
        let page = render_usage(&dimensions, &sample_usage());
        assert!(
            page.as_str().starts_with("TENANT  PRINCIPAL  INGRESS  EGRESS  TRANSFER"),
            "{}",
            page.as_str()
        );
        assert!(
            page.as_str().contains("\nshop    -          1.5 KiB     0 B       0 B"),
            "{}",
            page.as_str()
        );
        let row = &usage_to_json(&dimensions, &sample_usage())["rows"][0];
        assert_eq!([&row["tenant"], &row["ingress"], &row["egress"]], ["shop", "1536", "0"]);
        assert_eq!(row["requests"], u128::MAX.to_string());
    }

    #[test]
    fn notes_which_usage_may_still_increase() {
        let note_when_sealed_through = |sealed_through_ms| {
            provisional_or_final_note(&v1::GetUsageResponse { sealed_through_ms, ..sample_usage() })
        };
        assert!(note_when_sealed_through(0).contains("no usage window"));
        assert!(note_when_sealed_through(1_709_553_600_000).contains("sealed through 2024-03-04T12:00:00Z"));
        assert!(note_when_sealed_through(1_711_929_600_000).contains("all usage windows"));
    }
}
