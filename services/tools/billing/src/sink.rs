//! Implements `meridian sink`, which exports sealed usage and invoices to the systems configured in a file.

use std::path::PathBuf;
use std::time::Duration;

use meridian_connect::target::ClusterConnectionFlags;
use meridian_sdk::Client;
use meridian_sinks::{
    SinkError, SinkEvent, SinkRunOptions, SinkStatus, SinksFileConfig, UsageStreamSource as _,
};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::human::{self, escape_control_chars};
use meridian_terminal::signals::TerminationSignals;
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{output, table, timestamp};
use meridian_types::TenantName;
use serde_json::json;

/// Subcommands of `meridian sink`.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Export sealed usage, adjustments, invoices and credit notes to the configured sinks. Runs until interrupted.
    /// Running the command again resumes the export.
    Run {
        /// Send the records that the region currently stores, then exit. The exit code is 1 if a sink rejected records,
        /// or 4 if a sink kept failing until --timeout expired.
        #[arg(long)]
        once: bool,
        /// Options that select the sink configuration and the cluster.
        #[command(flatten)]
        sinks: SinkArgs,
    },
    /// Test the configuration file, secrets and connections without sending usage. Exits with code 1 if a sink fails
    /// the test.
    Check(SinkArgs),
    /// Show the progress and errors of each sink. Exits with code 1 if a sink is failing or has rejected records.
    Status {
        /// Print JSON.
        #[arg(long)]
        json: bool,
        /// The sinks and their cluster.
        #[command(flatten)]
        sinks: SinkArgs,
    },
}

/// Options that select the sink configuration and the cluster.
#[derive(Debug, clap::Args)]
pub struct SinkArgs {
    /// Sink configuration file in TOML.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Fail if no node responds within this time. After startup, `sink run` retries indefinitely unless you pass
    /// --once.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ClusterConnectionFlags,
}

impl SinkArgs {
    fn client(&self) -> Result<Client, CommandFailure> {
        self.connection.tenant_client(TenantName::system(), self.timeout)
    }
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Run { once, sinks } => Box::pin(export_to_sinks(&sinks, once)).await,
        Command::Check(sinks) => Box::pin(test_sinks(&sinks)).await,
        Command::Status { json, sinks } => Box::pin(show_sink_status(&sinks, json)).await,
    }
}

async fn export_to_sinks(sinks: &SinkArgs, once: bool) -> CommandOutcome {
    let (config, client) = (SinksFileConfig::read(&sinks.config).map_err(to_failure)?, sinks.client()?);
    let signals = TerminationSignals::listen()?;
    let run_options =
        SinkRunOptions { run_once_retry_timeout: once.then_some(sinks.timeout), ..SinkRunOptions::default() };
    let sink_failures = tokio::select! {
        sink_failures = Box::pin(meridian_sinks::run_sinks(&config, &client, run_options, &log_sink_event)) => sink_failures.map_err(to_failure)?,
        // Without `--once`, a signal is the normal way to stop and is not a failure.
        exit_status = signals.wait() => return Ok(if once { exit_status } else { CommandExitCode::Ok }),
    };
    let mut exit_status =
        print_sink_statuses(&meridian_sinks::read_sink_statuses(&config, None).map_err(to_failure)?, false)?;
    for (sink, error) in sink_failures {
        let failure = to_failure(error);
        eprintln!(
            "meridian: sink {sink} did not finish (the next run resumes from the same position): {}",
            failure.message
        );
        exit_status = failure.exit_code;
    }
    Ok(exit_status)
}

fn log_sink_event(sink: &str, event: SinkEvent) {
    let event_description = match event {
        SinkEvent::Failed { reason, retry_in } => {
            format!("{reason}; retrying in {}", human::format_duration(retry_in))
        }
        SinkEvent::Recovered => "recovered".to_owned(),
        SinkEvent::RecordsRejected { record_count, first_record_id, reason } => {
            format!(
                "{} rejected by the destination. The next run will send the rejected records again. \
                 First rejected record: {first_record_id} ({reason})",
                human::format_count_with_noun(record_count as u64, "record")
            )
        }
        SinkEvent::Notice(note) => note,
    };
    eprintln!("meridian: sink {sink}: {}", escape_control_chars(&event_description));
}

async fn test_sinks(sinks: &SinkArgs) -> CommandOutcome {
    let check_result = meridian_sinks::check_sinks(
        &SinksFileConfig::read(&sinks.config).map_err(to_failure)?,
        &sinks.client()?,
    )
    .await
    .map_err(to_failure)?;
    let rows = check_result.iter().map(|check_result| match &check_result.result {
        Ok(details) => vec![check_result.sink.clone(), "yes".to_owned(), details.clone()],
        Err(reason) => vec![check_result.sink.clone(), "NO".to_owned(), reason.clone()],
    });
    output::print_text(table::table_page(&[Text("sink"), Text("ok"), Text("details")], rows).as_str())?;
    Ok(if check_result.iter().all(|check_result| check_result.result.is_ok()) {
        CommandExitCode::Ok
    } else {
        CommandExitCode::CheckFailed
    })
}

async fn show_sink_status(sinks: &SinkArgs, json: bool) -> CommandOutcome {
    let config = SinksFileConfig::read(&sinks.config).map_err(to_failure)?;
    // Most of the status comes from local files, so it is available even if the cluster is down.
    let usage_log_extent = async { sinks.client()?.stream_info().await.map_err(to_failure) }.await;
    let usage_log_extent = usage_log_extent.inspect_err(|failure| {
        eprintln!("meridian: cannot determine the lag of the sinks: {}", failure.message)
    });
    print_sink_statuses(
        &meridian_sinks::read_sink_statuses(&config, usage_log_extent.ok().as_ref()).map_err(to_failure)?,
        json,
    )
}

fn print_sink_statuses(statuses: &[SinkStatus], json: bool) -> CommandOutcome {
    let is_healthy = statuses.iter().all(|sink| sink.ongoing_failure.is_none() && sink.rejected_records == 0);
    let exit = if is_healthy { CommandExitCode::Ok } else { CommandExitCode::CheckFailed };
    if json {
        return output::print_json(&json!({ "sinks": statuses })).map(|()| exit);
    }
    let columns = [
        Text("sink"),
        Text("kind"),
        Text("through"),
        Number("lag"),
        Number("sent"),
        Number("skipped"),
        Number("rejected"),
    ];
    let rows = statuses.iter().map(|sink| {
        let exported_through = sink
            .delivered_through
            .map(|exported_through| timestamp::format_utc(exported_through.0))
            .unwrap_or_default();
        let frames_behind_text = sink.frames_behind.map(human::format_count).unwrap_or_default();
        let record_count_cells =
            [sink.sent_records, sink.skipped_records, sink.rejected_records].map(human::format_count);
        [sink.name.clone(), sink.kind.clone(), exported_through, frames_behind_text]
            .into_iter()
            .chain(record_count_cells)
            .collect()
    });
    let mut page = table::table_page(&columns, rows);
    for SinkStatus { name, ongoing_failure: error, rejected_records, rejected_records_file, .. } in statuses {
        if let Some(error) = error {
            page.append_line(format_args!(
                "{name} has been failing since {}: {}",
                timestamp::format_utc(error.failing_since.0),
                escape_control_chars(&error.last_error)
            ));
        }
        if *rejected_records > 0 {
            let file = rejected_records_file.display();
            page.append_line(format_args!(
                "{name}: see {file} for the rejected records and the reasons; each run retries these \
                 records first"
            ));
        }
    }
    output::print_text(page.as_str()).map(|()| exit)
}

/// Chooses the exit code and the message for `error`.
pub(crate) fn to_failure(error: SinkError) -> CommandFailure {
    match error {
        SinkError::Client(error) => error.into(),
        SinkError::Consume(error) => error.into(),
        SinkError::InvalidInput(message) => CommandFailure::bad_input(escape_control_chars(&message)),
        SinkError::MissingFrames(message) => CommandFailure { exit_code: CommandExitCode::Rejected, message },
        SinkError::DeliveryFailed(message) => CommandFailure {
            exit_code: CommandExitCode::Unreachable,
            message: escape_control_chars(&message),
        },
    }
}
