//! Implements `meridian transaction`, which lists and skips stalled Kafka transactions. Such a transaction blocks
//! readers because the region that started it is unreachable.

mod excluded;

use std::time::Duration;

use clap::{Args, Subcommand};
use meridian_connect::target::ConnectionFlags;
use meridian_sdk::StalledTransactions;
use meridian_sdk::v1::stalled_transaction::State;
use meridian_sdk::v1::{SkipTransactionsRequest, StalledTransaction, StreamSettings};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output::TextPage;
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{human, output, prompt, suggest, table};
use meridian_types::settings::{Setting as _, SkipStalledAfter};
use serde::Serialize;

use crate::overview::ClusterOverviewClient;

/// Subcommands of `meridian transaction`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// List Kafka transactions that are blocking readers or have been skipped. Skipped transactions are listed even if
    /// they were committed later. With --region, list only the transactions that affect readers in that region.
    List(ListTransactionsArgs),
    /// Skip a stream's stalled Kafka transactions to unblock the readers in one region. These readers never receive the
    /// skipped events, even if the transactions were committed. Meridian clients are notified of the gap; Kafka
    /// consumers receive one error.
    Skip(SkipTransactionsArgs),
    /// List the Kafka transactions that a stream's old home committed, but that a forced move excluded. Readers treat
    /// them as aborted. With --events, print their events so that you can publish them again.
    Excluded(excluded::Args),
}

/// Arguments for `transaction list`.
#[derive(Debug, Args)]
pub struct ListTransactionsArgs {
    /// List only the transactions of streams with this name.
    stream: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Omit any region that does not respond within this time.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// Arguments for `transaction skip`.
#[derive(Debug, Args)]
pub struct SkipTransactionsArgs {
    /// Name of the stream.
    stream: String,
    /// Skip only transactions that were written in this region.
    #[arg(long, value_name = "REGION")]
    origin: Option<String>,
    /// Skip only transactions in this partition. Can be repeated.
    #[arg(long, value_name = "N")]
    partition: Vec<u32>,
    /// List the transactions that would be skipped, without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt. Without a terminal, the command proceeds unless standard input is "no".
    #[arg(long, short)]
    yes: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Fail if no node responds within this time.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// The option of `stream create` and `stream update` that skips stalled transactions automatically.
#[derive(Debug, Args)]
pub struct SkipStalledTransactionsArgs {
    /// Automatically skip a Kafka transaction from an unreachable region after it has blocked readers for this long
    /// (see `transaction skip`). At least 5s, or `never`. Default for a new stream: `never`.
    #[arg(long, value_name = "TIME", value_parser = parse_transaction_skip_delay)]
    skip_stalled_transactions_after: Option<Duration>,
}

fn parse_transaction_skip_delay(text: &str) -> Result<Duration, String> {
    if text == "never" { Ok(Duration::MAX) } else { human::parse_duration(text) }
}

impl SkipStalledTransactionsArgs {
    /// Stores `--skip-stalled-transactions-after` as a stream label, or removes the label for `never`. Does nothing
    /// without the option.
    pub fn apply_to(&self, settings: &mut StreamSettings) {
        let Some(skip_delay) = self.skip_stalled_transactions_after else { return };
        if skip_delay == Duration::MAX {
            settings.labels.remove(SkipStalledAfter::LABEL);
        } else {
            SkipStalledAfter(skip_delay).set(&mut settings.labels);
        }
    }
}

/// A transaction in one partition, as shown in text and JSON output.
#[derive(Debug, PartialEq, Serialize)]
pub struct StalledTransactionRow {
    /// The region whose readers are affected.
    pub region: String,
    pub tenant: String,
    pub stream: String,
    pub partition: u32,
    pub origin: String,
    /// The transaction's events lie within the offsets `first_offset..end_offset`.
    #[serde(rename = "first")]
    pub first_offset: u64,
    #[serde(rename = "next")]
    pub end_offset: u64,
    pub producer_id: i64,
    /// One of `stalled`, `skipped` and `committed`.
    pub state: &'static str,
    /// Time that the transaction has been in this state.
    #[serde(rename = "age_ms")]
    pub time_in_state_ms: u64,
}

impl StalledTransactionRow {
    pub fn new(region: &str, transaction: &StalledTransaction) -> Self {
        let name = transaction.stream.clone().unwrap_or_default();
        Self {
            region: region.to_owned(),
            tenant: name.tenant,
            stream: name.stream,
            partition: transaction.lane.map_or(0, |lane| lane.partition),
            origin: transaction.origin_region.clone(),
            first_offset: transaction.first,
            end_offset: transaction.next,
            producer_id: transaction.producer_id,
            state: match transaction.state() {
                State::Stalled | State::Unspecified => "stalled",
                State::Skipped => "skipped",
                State::Committed => "committed",
            },
            time_in_state_ms: transaction.age_ms,
        }
    }
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::List(args) => list_transactions(args).await,
        Command::Skip(args) => skip_transactions(args).await,
        Command::Excluded(args) => Box::pin(excluded::run(args)).await,
    }
}

async fn list_transactions(args: ListTransactionsArgs) -> CommandOutcome {
    let (overview, _) = ClusterOverviewClient::new(&args.connection, args.timeout, args.timeout)?
        .fetch_with_fallback()
        .await?;
    let mut rows = Vec::new();
    let selected_region = args.connection.region_name();
    let regions: Vec<_> = overview
        .regions
        .iter()
        .filter(|region| selected_region.is_none_or(|name| region.name == name))
        .collect();
    for region in &regions {
        if !region.unreachable.is_empty() {
            eprintln!(
                "meridian: cannot list the transactions of region {}: {}",
                region.name, region.unreachable
            );
            continue;
        }
        let inbound_links =
            overview.links.iter().filter(|link| link.region == region.name).flat_map(|link| &link.link);
        let transactions = inbound_links.flat_map(|link| &link.transactions);
        rows.extend(transactions.map(|transaction| StalledTransactionRow::new(&region.name, transaction)));
    }
    if regions.iter().all(|region| !region.unreachable.is_empty()) {
        return Ok(CommandExitCode::Unreachable);
    }
    rows.retain(|row| args.stream.as_ref().is_none_or(|stream| row.stream == *stream));
    print_transactions(&rows, args.json, "no transaction is stalled or skipped")
}

async fn skip_transactions(args: SkipTransactionsArgs) -> CommandOutcome {
    let admin = args.connection.region_admin(args.timeout).await?;
    let (admin, args) = (&admin, &args);
    let send_skip = |dry_run: bool| async move {
        let request = SkipTransactionsRequest {
            stream: None,
            origin_region: args.origin.clone().unwrap_or_default(),
            partitions: args.partition.clone(),
            dry_run,
        };
        let response = admin.skip_transactions(&args.stream, request).await;
        let response = suggest::with_stream_suggestions(admin, &args.stream, response).await?;
        let rows = response
            .transactions
            .iter()
            .map(|transaction| StalledTransactionRow::new(&response.region, transaction));
        Ok::<Vec<_>, CommandFailure>(rows.collect())
    };
    let no_match_message =
        format!("stream {} has no matching stalled transaction in this region", args.stream);
    if args.dry_run {
        return print_transactions(&send_skip(true).await?, args.json, &no_match_message);
    }
    if !args.yes && prompt::is_interactive() {
        let dry_run_rows = send_skip(true).await?;
        if dry_run_rows.is_empty() {
            return print_transactions(&dry_run_rows, args.json, &no_match_message);
        }
        eprint!("{}", render_table(&dry_run_rows).as_str());
        prompt::confirm("skip these transactions? If they were committed, readers will miss their events.")?;
    } else if !args.yes {
        prompt::confirm_script()?;
    }
    let mut skipped_rows = send_skip(false).await?;
    for row in &mut skipped_rows {
        (row.state, row.time_in_state_ms) = ("skipped", 0);
    }
    print_transactions(&skipped_rows, args.json, &no_match_message)
}

fn print_transactions(rows: &[StalledTransactionRow], as_json: bool, empty_message: &str) -> CommandOutcome {
    if as_json {
        output::print_json(&rows)?;
    } else if rows.is_empty() {
        eprintln!("{empty_message}");
    } else {
        output::print_text(render_table(rows).as_str())?;
    }
    Ok(CommandExitCode::Ok)
}

fn render_table(rows: &[StalledTransactionRow]) -> TextPage {
    let columns = [
        Text("region"),
        Text("stream"),
        Number("partition"),
        Text("origin"),
        Number("from offset"),
        Number("producer"),
        Text("state"),
        Number("age"),
    ];
    let to_cells = |row: &StalledTransactionRow| {
        vec![
            row.region.clone(),
            format!("{}/{}", row.tenant, row.stream),
            row.partition.to_string(),
            row.origin.clone(),
            row.first_offset.to_string(),
            row.producer_id.to_string(),
            row.state.to_owned(),
            if row.time_in_state_ms == 0 {
                String::new()
            } else {
                human::format_duration(Duration::from_millis(row.time_in_state_ms))
            },
        ]
    };
    table::table_page(&columns, rows.iter().map(to_cells))
}

/// Awaits `read_future`, and prints to stderr each transaction that stalls the read.
pub async fn await_reporting_stalled_transactions<T>(
    mut stalls: StalledTransactions,
    read_future: impl Future<Output = T>,
) -> T {
    let mut read_future = std::pin::pin!(read_future);
    let mut reported_stalls: Vec<StalledTransaction> = Vec::new();
    loop {
        let result = tokio::select! {
            biased;
            result = &mut read_future => Some(result),
            Ok(()) = stalls.changed() => None,
        };
        // Check for stalled transactions even after the read has finished, because the final progress message may be
        // the first to report a stall.
        let current_stalls = stalls.borrow_and_update().clone();
        for new_stall in current_stalls.iter().filter(|row| !reported_stalls.contains(row)) {
            eprintln!("meridian: {}", new_stall.message);
        }
        reported_stalls = current_stalls;
        if let Some(result) = result {
            return result;
        }
    }
}
