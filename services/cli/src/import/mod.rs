//! Implements `meridian import`, which copies data from another system while that system keeps running.

mod report;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use meridian_connect::target::ConnectionFlags;
use meridian_import::{
    ImportError, ImportPlan, ImportSelection, KafkaSettings, NamePattern, OffsetMode, RegistrySettings,
    RunningImport, SkipOptions,
};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::signals::TerminationSignals;
use meridian_terminal::{human, suggest};
use meridian_types::StreamName;

use self::report::ImportReporter;

/// The systems that can be imported from.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Copy topics, schemas and consumer group offsets from a running Kafka cluster.
    ///
    /// The import keeps copying new events, and reports when consumers and producers can switch over. Running the
    /// command again resumes the import. With --dry-run or --until-caught-up, exits with code 1 if a topic cannot be
    /// copied.
    Kafka(Args),
}

/// Arguments for `import kafka`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Comma-separated Kafka brokers. Default: bootstrap.servers in the --command-config file.
    #[arg(long, value_name = "HOST:PORT", alias = "bootstrap-servers")]
    bootstrap_server: Option<String>,
    /// Kafka client.properties file with TLS and SASL settings, as used by Kafka's own tools.
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// Also copy this Confluent-compatible schema registry, with its ids. Credentials come from the --command-config
    /// file, or from SCHEMA_REGISTRY_USER_INFO (USER:PASSWORD) or SCHEMA_REGISTRY_TOKEN.
    #[arg(long, value_name = "URL")]
    schema_registry: Option<String>,
    /// Skip subjects whose entire name matches this regular expression.
    #[arg(long, value_name = "REGEX", requires = "schema_registry")]
    exclude_subjects: Vec<NamePattern>,
    /// Topic to import. Comma-separated or repeated. Without --topic or --include, all non-internal topics are
    /// imported.
    #[arg(long, value_name = "TOPIC", value_delimiter = ',', value_parser = parse_topic, alias = "topics")]
    topic: Vec<String>,
    /// Import topics whose entire name matches this regular expression, including topics created later.
    #[arg(long, value_name = "REGEX")]
    include: Vec<NamePattern>,
    /// Skip topics whose entire name matches this regular expression.
    #[arg(long, value_name = "REGEX")]
    exclude: Vec<NamePattern>,
    /// Import a topic into a stream with a different name.
    #[arg(long, value_name = "TOPIC=STREAM", value_parser = parse_topic_rename)]
    rename: Vec<(String, StreamName)>,
    /// Import only the consumer groups that match this regular expression.
    #[arg(long, value_name = "REGEX")]
    groups: Vec<NamePattern>,
    /// Do not import consumer group offsets.
    #[arg(long, conflicts_with = "groups")]
    no_groups: bool,
    /// Import the groups that match this regular expression as global groups, which can fail over to another region.
    #[arg(long, value_name = "REGEX", conflicts_with = "no_groups")]
    global_groups: Vec<NamePattern>,
    /// Create home streams, whose home is this region. It must be the region that the import connects to,
    /// unless you pass `--order global`.
    #[arg(long, value_name = "REGION")]
    home: Option<String>,
    /// With `global`, create ordered streams. Compacted topics and `*-repartition` topics become home streams in the
    /// region that the import connects to, because Kafka Streams and Kafka Connect need the offsets of what they produce.
    #[arg(long, value_name = "ORDER")]
    order: Option<crate::stream_home::StreamOrderArg>,
    /// Give every event the offset that it has in Kafka, so that offsets stored outside Kafka stay valid. No other client
    /// may publish to the streams until Kafka is drained. Ordered streams cannot keep offsets.
    #[arg(long)]
    keep_offsets: bool,
    /// Skip events that exceed the stream's size limit, and report each one.
    #[arg(long)]
    skip_too_large: bool,
    /// Continue even if Kafka has deleted events that were not yet copied. The missing offsets are reported.
    #[arg(long)]
    skip_dropped: bool,
    /// Confirm that only the import has written to the streams. Required to resume a killed import after retention or a
    /// trim has deleted the imported events.
    #[arg(long, visible_alias = "assume-import-only")]
    only_copies: bool,
    /// Exit after copying everything that Kafka had committed when the import started.
    #[arg(long)]
    until_caught_up: bool,
    /// Show what would be copied, without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Fail if Kafka or the cluster is unreachable for this long.
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = human::parse_duration)]
    timeout: Duration,
    /// Print a line of JSON whenever the import's progress changes.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionFlags,
}

fn parse_topic(text: &str) -> Result<String, &'static str> {
    if text.is_empty() { Err("empty topic name: check for an extra comma") } else { Ok(text.to_owned()) }
}

fn collect_topic_renames(
    pairs: Vec<(String, StreamName)>,
) -> Result<BTreeMap<String, StreamName>, ImportError> {
    let mut renames = BTreeMap::new();
    for (topic, stream) in pairs {
        if let Some(previous_stream) =
            renames.insert(topic.clone(), stream.clone()).filter(|previous_stream| *previous_stream != stream)
        {
            return Err(ImportError::InvalidInput(format!(
                "--rename maps topic {topic} to two streams, {previous_stream} and {stream}: specify only one"
            )));
        }
    }
    Ok(renames)
}

fn parse_topic_rename(text: &str) -> Result<(String, StreamName), String> {
    let (topic, stream) = text.split_once('=').ok_or("expected TOPIC=STREAM")?;
    Ok((topic.to_owned(), StreamName::new(stream).map_err(|error| error.to_string())?))
}

pub async fn run(Command::Kafka(args): Command) -> CommandOutcome {
    let signals = TerminationSignals::listen()?;
    let mut import = None;
    let mut reporter = ImportReporter::new(args.json, args.until_caught_up);
    let outcome = tokio::select! {
        outcome = Box::pin(run_import(args, &mut import, &mut reporter)) => outcome,
        signal = signals.wait() => {
            let (message, exit) = reporter.signal_message_and_exit_code(signal);
            eprintln!("meridian: {message}");
            Ok(exit)
        }
    };
    if let Some(import) = import {
        Box::pin(import.stop()).await;
    }
    outcome
}

/// Plans and runs the import. The import is stored in `running_import`, so that the caller can shut it down even if
/// this future is dropped.
async fn run_import(
    args: Args,
    running_import: &mut Option<RunningImport>,
    reporter: &mut ImportReporter,
) -> CommandOutcome {
    let settings = KafkaSettings::read(args.bootstrap_server.as_deref(), args.command_config.as_deref())
        .map_err(import_error_to_failure)?;
    let registry =
        args.schema_registry.map(|url| RegistrySettings::read(&url, args.command_config.as_deref()));
    let mut registry = registry.transpose().map_err(import_error_to_failure)?;
    if let Some(registry) = &mut registry {
        registry.excluded_subjects = args.exclude_subjects;
    }
    let client = args.connection.region_client(args.timeout)?;
    let selection = ImportSelection {
        topics: args.topic,
        include_patterns: args.include,
        exclude_patterns: args.exclude,
        renames: collect_topic_renames(args.rename).map_err(import_error_to_failure)?,
        group_patterns: args.groups,
        skip_groups: args.no_groups,
        global_group_patterns: args.global_groups,
        home_region: args.home,
        creates_ordered_streams: args.order.is_some(),
        offset_mode: if args.keep_offsets { OffsetMode::Keep } else { OffsetMode::Renumber },
    };
    let skip_options = SkipOptions {
        skip_oversized_events: args.skip_too_large,
        skip_deleted_events: args.skip_dropped,
        assume_deleted_events_were_imported: args.only_copies,
    };
    let plan = ImportPlan::new(settings, registry, selection, skip_options, client, args.timeout)
        .await
        .map_err(import_error_to_failure)?;
    plan.take_warnings().iter().for_each(|warning| eprintln!("meridian: {warning}"));
    if args.dry_run {
        return report::print_import_plan(&plan, args.json);
    }
    let import = running_import.insert(RunningImport::start(plan).await.map_err(import_error_to_failure)?);
    loop {
        let next_progress = import.next_progress().await;
        import.take_warnings().iter().for_each(|warning| eprintln!("meridian: {warning}"));
        match next_progress.map_err(import_error_to_failure)? {
            Ok(progress) if args.until_caught_up && progress.has_caught_up => {
                return reporter.finish(&progress);
            }
            Ok(progress) => reporter.on_progress(progress)?,
            Err(reason) => reporter.on_error(reason),
        }
    }
}

/// Chooses the exit code and the message for `error`.
fn import_error_to_failure(error: ImportError) -> CommandFailure {
    let (exit_code, message) = match error {
        ImportError::Client(error) => return error.into(),
        ImportError::Consume(error) => return error.into(),
        ImportError::Publish(error) => return error.into(),
        ImportError::TopicNotFound { name, available_topics } => {
            let name_suggestion = suggest::did_you_mean(&name, available_topics.iter().map(String::as_str));
            (
                CommandExitCode::BadInput,
                format!(
                    "topic {name} does not exist in Kafka{name_suggestion}, or the Kafka user is not authorized \
                         to see the topic"
                ),
            )
        }
        ImportError::InvalidInput(message) => (CommandExitCode::BadInput, message),
        ImportError::Rejected(message) => (CommandExitCode::Rejected, message),
        ImportError::Unreachable(message) => (CommandExitCode::Unreachable, message),
    };
    CommandFailure { exit_code, message }
}
