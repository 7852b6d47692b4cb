//! Implements `meridian sink`, which exports sealed usage and invoices to the systems configured in a file.

use std::path::PathBuf;
use std::time::Duration;

use meridian_connect::target::Anywhere;
use meridian_sdk::Client;
use meridian_sinks::{Config, News, Pace, SinkError, Source as _, Standing};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::human::{self, plain};
use meridian_terminal::signals::Signals;
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{moment, output, table};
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
        /// The sinks and their cluster.
        #[command(flatten)]
        sinks: Sinks,
    },
    /// Test the configuration file, secrets and connections without sending usage. Exits with code 1 if a sink fails
    /// the test.
    Check(Sinks),
    /// Show the progress and errors of each sink. Exits with code 1 if a sink is failing or has rejected records.
    Status {
        /// Print JSON.
        #[arg(long)]
        json: bool,
        /// The sinks and their cluster.
        #[command(flatten)]
        sinks: Sinks,
    },
}

/// Options that select the sink configuration and the cluster.
#[derive(Debug, clap::Args)]
pub struct Sinks {
    /// Sink configuration file in TOML.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Fail if no node responds within this time. After startup, `sink run` retries indefinitely unless you pass
    /// --once.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_time)]
    timeout: Duration,
    #[command(flatten)]
    whom: Anywhere,
}

impl Sinks {
    fn client(&self) -> Result<Client, Failure> {
        self.whom.client_of(TenantName::system(), self.timeout)
    }
}

pub async fn run(command: Command) -> Outcome {
    match command {
        Command::Run { once, sinks } => Box::pin(carry(&sinks, once)).await,
        Command::Check(sinks) => Box::pin(check(&sinks)).await,
        Command::Status { json, sinks } => Box::pin(status(&sinks, json)).await,
    }
}

async fn carry(sinks: &Sinks, once: bool) -> Outcome {
    let (config, client) = (Config::read(&sinks.config).map_err(to_failure)?, sinks.client()?);
    let signals = Signals::listen()?;
    let pace = Pace { once: once.then_some(sinks.timeout), ..Pace::default() };
    let failed = tokio::select! {
        failed = Box::pin(meridian_sinks::run(&config, &client, pace, &tell)) => failed.map_err(to_failure)?,
        // Without `--once`, a signal is the normal way to stop and is not a failure.
        exit = signals.wait() => return Ok(if once { exit } else { Exit::Ok }),
    };
    let mut exit = show(&meridian_sinks::status(&config, None).map_err(to_failure)?, false)?;
    for (sink, error) in failed {
        let failure = to_failure(error);
        eprintln!(
            "meridian: sink {sink} did not finish; the next run resumes from the same position: {}",
            failure.message
        );
        exit = failure.exit;
    }
    Ok(exit)
}

fn tell(sink: &str, news: News) {
    let text = match news {
        News::Failed { why, again_in } => format!("{why}; retrying in {}", human::time(again_in)),
        News::Recovered => "recovered".to_owned(),
        News::SetAside { records, first, why } => {
            format!(
                "{} rejected; the next run will retry. First rejected record: {first} ({why})",
                human::counted(records as u64, "record")
            )
        }
        News::Note(note) => note,
    };
    eprintln!("meridian: sink {sink}: {}", plain(&text));
}

async fn check(sinks: &Sinks) -> Outcome {
    let checked = meridian_sinks::check(&Config::read(&sinks.config).map_err(to_failure)?, &sinks.client()?)
        .await
        .map_err(to_failure)?;
    let rows = checked.iter().map(|checked| match &checked.found {
        Ok(found) => vec![checked.sink.clone(), "yes".to_owned(), found.clone()],
        Err(why) => vec![checked.sink.clone(), "NO".to_owned(), why.clone()],
    });
    output::text(table::page(&[Text("sink"), Text("ok"), Text("details")], rows).text())?;
    Ok(if checked.iter().all(|checked| checked.found.is_ok()) { Exit::Ok } else { Exit::NotSo })
}

async fn status(sinks: &Sinks, json: bool) -> Outcome {
    let config = Config::read(&sinks.config).map_err(to_failure)?;
    // Most of the status comes from local files, so it is available even if the cluster is down.
    let held = async { sinks.client()?.held().await.map_err(to_failure) }.await;
    let held = held.inspect_err(|failure| {
        eprintln!("meridian: cannot determine the lag of the sinks: {}", failure.message)
    });
    show(&meridian_sinks::status(&config, held.ok().as_ref()).map_err(to_failure)?, json)
}

fn show(all: &[Standing], json: bool) -> Outcome {
    let is_well = all.iter().all(|sink| sink.trouble.is_none() && sink.set_aside == 0);
    let exit = if is_well { Exit::Ok } else { Exit::NotSo };
    if json {
        return output::json(&json!({ "sinks": all })).map(|()| exit);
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
    let rows = all.iter().map(|sink| {
        let through = sink.through.map(|through| moment::text(through.0)).unwrap_or_default();
        let behind = sink.frames_behind.map(human::count).unwrap_or_default();
        let counts = [sink.sent, sink.passed_over, sink.set_aside].map(human::count);
        [sink.name.clone(), sink.kind.clone(), through, behind].into_iter().chain(counts).collect()
    });
    let mut page = table::page(&columns, rows);
    for Standing { name, trouble, set_aside, refused_file, .. } in all {
        if let Some(trouble) = trouble {
            page.line(format_args!(
                "{name} has been failing since {}: {}",
                moment::text(trouble.since.0),
                plain(&trouble.why)
            ));
        }
        if *set_aside > 0 {
            let file = refused_file.display();
            page.line(format_args!(
                "{name}: see {file} for the rejected records and the reasons; each run retries these \
                 records first"
            ));
        }
    }
    output::text(page.text()).map(|()| exit)
}

/// Chooses the exit code and the message for `error`.
pub(crate) fn to_failure(error: SinkError) -> Failure {
    match error {
        SinkError::Client(error) => error.into(),
        SinkError::Consume(error) => error.into(),
        SinkError::Input(message) => Failure::input(plain(&message)),
        SinkError::Lacking(message) => Failure { exit: Exit::Refused, message },
        SinkError::GivenUp(message) => Failure { exit: Exit::Unreachable, message: plain(&message) },
    }
}
