//! Implements `meridian stream`, which creates, shows, updates and deletes streams.

mod compaction_row;
mod convert;
mod fill;
mod move_row;
mod row;
mod shard_move;
mod tiering_row;

use std::time::Duration;

use clap::{Args, Subcommand};
use futures::TryFutureExt as _;
use meridian_connect::names::NodeNames;
use meridian_connect::target::ConnectionFlags;
use meridian_sdk::v1::{StreamRegions, StreamSettings, UnheardNode};
use meridian_sdk::{Admin, Reason};
use meridian_terminal::change::{ChangeArgs, ChangeArgsWithJson, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::suggest::{self, HasReason as _};
use meridian_terminal::{announce, human, output, regions};
use meridian_types::StreamId;
use meridian_types::settings::TieringPolicy;

use self::row::{StreamRow, print_stream};
use crate::deletions;
use crate::retention::{self, RetentionArgs};
use crate::stream_home::{StreamHomeArgs, StreamHomeRow};
use crate::stream_regions::{
    RegionAndPriorityArgs, dead_letter_stream_names, describe_remaining_dead_letter_streams,
};
use crate::topic_settings::KafkaTopicArgs;
use crate::transaction::SkipStalledTransactionsArgs;
use crate::verify::excluded::find_readable_group_state;

/// The permission to change and delete streams.
const MANAGE_STREAMS_PERMISSION: &str = "manage-streams";

/// Subcommands of `meridian stream`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a stream. Succeeds if the stream already exists with the same settings.
    Create(CreateStreamArgs),
    /// Show a stream's settings.
    #[command(aliases = ["get", "describe"])]
    Show(GetStreamArgs),
    /// List all streams.
    List(ListStreamsArgs),
    /// Change a stream's settings. Settings that you omit are unchanged. The partition count can only increase.
    Update(UpdateStreamArgs),
    /// Move a stream to other shards, or move its home to another region. Clients pause briefly, and keep their offsets.
    /// Only a forced move can lose anything. Safe to repeat.
    Move(shard_move::MoveStreamArgs),
    /// Convert a live stream to a home stream or an ordered stream. Publishers pause briefly, and cursors and groups stay
    /// valid. `--dry-run` shows which Kafka offsets change. A stream cannot become ordinary again. Safe to repeat.
    Convert(convert::ConvertStreamArgs),
    /// Delete a stream and its events in every region.
    Delete(DeleteStreamArgs),
    /// Delete a stream's events before a time or cursor, in every region.
    Trim(retention::TrimStreamArgs),
    /// Show which of a stream's events each region stores and when they expire. Also explains why expired events are
    /// still stored.
    #[command(visible_alias = "retention")]
    Explain(retention::ExplainRetentionArgs),
    /// Copy the events that a region lacks from other regions into its bucket: its gaps, and the history that it skipped
    /// with `region add --from`. Also verifies and repairs the stream's objects. Safe to repeat.
    Fill(fill::FillStreamArgs),
    /// Republish the leftover events of a deleted stream. Leftover events were published in a disconnected region that
    /// had not yet received the deletion.
    Recover(deletions::RecoverStrayEventsArgs),
    /// Discard the leftover events of a deleted stream. Leftover events were published in a disconnected region that
    /// had not yet received the deletion.
    #[command(visible_alias = "discard")]
    Forget(deletions::ForgetStrayEventsArgs),
}

/// The `--timeout` option of the stream commands.
#[derive(Debug, Args)]
struct TimeoutArgs {
    /// Fail if no node responds within this time.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
}

/// Arguments for `stream create`.
#[derive(Debug, Args)]
pub struct CreateStreamArgs {
    /// Name of the stream.
    stream: String,
    /// Number of partitions, 1 to 1,024. Events with the same key go to the same partition.
    #[arg(long, short, value_name = "N", default_value_t = 4)]
    partitions: u32,
    #[command(flatten)]
    home: StreamHomeArgs,
    #[command(flatten)]
    regions_and_priority: RegionAndPriorityArgs,
    #[command(flatten)]
    retention: RetentionArgs,
    /// Acknowledge events only after at least N regions have them on disk, even if the publisher requests fewer
    /// regions.
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    min_regions: u32,
    /// Prevent deletion of the stream over any protocol. Turn off with `stream update --deletion-protection=false`.
    #[arg(long)]
    deletion_protection: bool,
    #[command(flatten)]
    skip_stalled_transactions: SkipStalledTransactionsArgs,
    #[command(flatten)]
    topic_settings: KafkaTopicArgs,
    /// Add a label. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = human::parse_label)]
    label: Vec<(String, String)>,
    #[command(flatten)]
    timeout_args: TimeoutArgs,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    change: ChangeArgsWithJson,
}

/// Arguments for `stream show`.
#[derive(Debug, Args)]
pub struct GetStreamArgs {
    /// Name of the stream.
    stream: String,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    timeout_args: TimeoutArgs,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// Arguments for `stream list`.
#[derive(Debug, Args)]
pub struct ListStreamsArgs {
    /// List deleted streams that have leftover events. Leftover events were published in a disconnected region that had
    /// not yet received the deletion.
    #[arg(long)]
    deleted: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    timeout_args: TimeoutArgs,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// Arguments for `stream update`.
#[derive(Debug, Args)]
pub struct UpdateStreamArgs {
    /// Name of the stream.
    stream: String,
    /// Increase the partition count to N. Some keys move to other partitions.
    #[arg(long, short, value_name = "N")]
    partitions: Option<u32>,
    /// Force a home stream's home to another region when a majority of the regions and witnesses no longer reach it.
    /// Pass `=false` to turn this off.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    automatic_failover: Option<bool>,
    #[command(flatten)]
    regions_and_priority: RegionAndPriorityArgs,
    /// Lift the restriction of `--regions`: store the stream in all regions that its tenant may use.
    #[arg(long, conflicts_with = "regions")]
    all_regions: bool,
    /// Wait until the new regions or priority are in force, and the removed regions have erased their copies.
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    retention: RetentionArgs,
    /// Remove all retention limits, so that events are retained forever.
    #[arg(long, conflicts_with_all = ["retention", "retention_bytes"])]
    no_retention: bool,
    /// Turn off tiered storage. New events stay on the disks, and uploaded events stay readable until they expire.
    #[arg(long, conflicts_with_all = ["local_retention", "local_retention_bytes"])]
    no_tiering: bool,
    /// Remove a region's retention override. Can be repeated.
    #[arg(long, value_name = "REGION")]
    remove_region_retention: Vec<String>,
    /// Acknowledge events only after at least N regions have them on disk, even if the publisher requests fewer
    /// regions. 0 removes the minimum.
    #[arg(long, value_name = "N")]
    min_regions: Option<u32>,
    /// Prevent deletion of the stream over any protocol. Pass `=false` to turn protection off.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    deletion_protection: Option<bool>,
    #[command(flatten)]
    skip_stalled_transactions: SkipStalledTransactionsArgs,
    #[command(flatten)]
    topic_settings: KafkaTopicArgs,
    /// Set a label. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = human::parse_label)]
    label: Vec<(String, String)>,
    /// Remove a label.
    #[arg(long, value_name = "KEY")]
    remove_label: Vec<String>,
    #[command(flatten)]
    timeout_args: TimeoutArgs,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    change: ChangeArgsWithJson,
}

/// Arguments for `stream delete`.
#[derive(Debug, Args)]
pub struct DeleteStreamArgs {
    /// Name of the stream.
    stream: String,
    /// Succeed even if the stream does not exist.
    #[arg(long)]
    ignore_not_found: bool,
    #[command(flatten)]
    timeout_args: TimeoutArgs,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    change: ChangeArgs,
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Create(args) => Box::pin(create_stream(args)).await,
        Command::Show(args) => {
            let admin = args.connection.any_region_client(args.timeout_args.timeout)?.admin();
            let stream =
                suggest::with_stream_suggestions(&admin, &args.stream, admin.get_stream(&args.stream).await)
                    .await?;
            if let Some(message) = regions::blocked_erasure_message(&stream.regions) {
                eprintln!("meridian: warning: {message}");
            }
            print_stream(&StreamRow::from(stream), args.json)
        }
        Command::List(args) => list_streams(args).await,
        Command::Update(args) => Box::pin(update_stream(args)).await,
        Command::Move(args) => Box::pin(shard_move::move_stream(args)).await,
        Command::Convert(args) => Box::pin(convert::convert_stream(args)).await,
        Command::Trim(args) => retention::trim_stream(args).await,
        Command::Explain(args) => retention::explain_retention(args).await,
        Command::Fill(args) => Box::pin(fill::fill_stream(args)).await,
        Command::Recover(args) => deletions::recover_stray_events(args).await,
        Command::Forget(args) => deletions::forget_stray_events(args).await,
        Command::Delete(args) => delete_stream(args).await,
    }
}

async fn delete_stream(args: DeleteStreamArgs) -> CommandOutcome {
    let admin = args.connection.any_region_client(args.timeout_args.timeout)?.admin();
    let name = &args.stream;
    // The ID spares a stream that is created again while the prompt is open.
    let mut id = None;
    if args.change.may_prompt() {
        id = admin.get_stream(name).await.ok().map(|stream| StreamId(stream.id));
    }
    let confirm =
        Confirm::UnlessHarmless(format!("delete stream {name} and all its events in every region?"));
    let deletion = args.change.run(&admin, confirm, async |admin| {
        let result = match id {
            Some(id) => admin.delete_only(name, id).await,
            None => admin.delete(name).await,
        };
        match result {
            Err(error) if args.ignore_not_found && error.reason() == Some(Reason::StreamNotFound) => Ok(None),
            result => suggest::with_stream_suggestions(admin, name, result).await.map(Some),
        }
    });
    let Some(delete_response) = deletion.await? else {
        eprintln!("stream {name} does not exist");
        return Ok(CommandExitCode::Ok);
    };
    eprintln!("deleted stream {}", args.stream);
    eprintln!(
        "any backups keep its events until you run `meridian backup create` and `meridian backup prune`"
    );
    let consequence = "until a node has applied the deletion, it still accepts events for the deleted stream. To find such \
     events, run `meridian stream list --deleted`";
    warn_about_unconfirmed_nodes(&delete_response.unheard, consequence, &args.connection, &admin).await;
    Ok(CommandExitCode::Ok)
}

async fn create_stream(args: CreateStreamArgs) -> CommandOutcome {
    let client = args.connection.any_region_client(args.timeout_args.timeout)?;
    let mut settings = StreamSettings {
        partitions: args.partitions,
        labels: args.label.iter().cloned().collect(),
        min_regions: args.min_regions,
        deletion_protection: args.deletion_protection.then_some(true),
        home: args.home.settings(),
        ..StreamSettings::default()
    };
    args.retention.apply_to(&mut settings);
    args.skip_stalled_transactions.apply_to(&mut settings);
    args.topic_settings.apply(&mut settings);
    args.regions_and_priority.apply_to(&mut settings);
    let admin = client.admin();
    let response = args
        .change
        .run(&admin, Confirm::IfHarmful, async |admin| {
            Ok(admin.create(&args.stream, settings.clone()).await?)
        })
        .await?;
    warn_about_unconfirmed_nodes(
        &response.unheard,
        "until a node has applied the change, it may reject events for the new stream",
        &args.connection,
        &admin,
    )
    .await;
    let row = StreamRow {
        was_created: Some(response.created),
        ..StreamRow::from(response.stream.unwrap_or_default())
    };
    if !args.change.json {
        let status = if response.created { "created" } else { "already exists with these settings:" };
        eprintln!("stream {} {status}", row.name);
    }
    if let (Some(home), Some(requested)) = (&row.home, args.home.settings()) {
        if let Some(warning) = home.settings_mismatch_warning(&row.name, &requested) {
            eprintln!("meridian: warning: {warning}");
        }
        regions::warn_if_no_witness(&admin).await;
    }
    if args.connection.region_name().is_some() && row.region_states.is_empty() {
        regions::print_stored_in_all_regions_note(&admin, "stream", &row.name).await;
    }
    if args.stream.contains('.')
        && let Ok(topology) = admin.topology().await
        && let Some(warning) = topology
            .regions
            .iter()
            .find_map(|region| shadowed_kafka_topic_warning(&args.stream, &region.name))
    {
        eprintln!("meridian: warning: {warning}");
    }
    row.check_deletion_protection_enabled(args.deletion_protection)?;
    print_stream(&row, args.change.json)
}

/// Returns a warning if a stream is named `REGION.STREAM`, because it then hides the Kafka topic that carries that
/// region's events.
fn shadowed_kafka_topic_warning(name: &str, region: &str) -> Option<String> {
    let stream = name.strip_prefix(region)?.strip_prefix('.').filter(|stream| !stream.is_empty())?;
    Some(format!(
        "stream {name} hides the Kafka topic of the same name. Kafka consumers in other regions need \
         that topic to read the events that region {region} publishes to stream {stream}. Delete stream \
         {name} and choose a name that does not start with \"{region}.\""
    ))
}

/// Warns about nodes that have not confirmed a change, and explains the consequence.
async fn warn_about_unconfirmed_nodes(
    unconfirmed_nodes: &[UnheardNode],
    consequence: &str,
    target: &ConnectionFlags,
    admin: &Admin,
) {
    if unconfirmed_nodes.is_empty() {
        return;
    }
    let names = match admin.topology().await {
        Ok(topology) => target.node_names(&topology).unwrap_or_default(),
        Err(_) => NodeNames::default(),
    };
    let nodes: Vec<String> = unconfirmed_nodes
        .iter()
        .map(|node| format!("{} in {}", names.format_node(node.id), node.region))
        .collect();
    eprintln!("meridian: the change is not yet confirmed by node {}; {consequence}", nodes.join(", node "));
}

async fn list_streams(args: ListStreamsArgs) -> CommandOutcome {
    let client = args.connection.any_region_client(args.timeout_args.timeout)?;
    if args.deleted {
        return deletions::list_deleted_streams(&client.admin(), args.json).await;
    }
    let rows: Vec<StreamRow> =
        client.admin().list_streams().await?.into_iter().map(StreamRow::from).collect();
    if args.json {
        output::print_json(&rows)?;
        return Ok(CommandExitCode::Ok);
    }
    let has_restricted_stream = rows.iter().any(|row| !row.region_states.is_empty());
    let home_width =
        rows.iter().filter_map(|row| Some(row.home.as_ref()?.summary().len().max("HOME".len()))).max();
    let print_row = |[name, partitions, time_limit, size_limit, id, home, regions]: [&str; 7]| {
        let home = home_width.map(|width| format!("  {home:<width$}")).unwrap_or_default();
        let regions = if has_restricted_stream { format!("  {regions}") } else { String::new() };
        let line =
            format!("{name:<32} {partitions:>10} {time_limit:>12} {size_limit:>12} {id:>11}{home}{regions}");
        output::print_line(line.trim_end())
    };
    print_row(["STREAM", "PARTITIONS", "RETENTION", "SIZE LIMIT", "ID", "HOME", "REGIONS"])?;
    for row in rows {
        let (time_limit, size_limit) = row.retention_time_and_size_text();
        let (partitions, id) = (row.partitions.to_string(), row.id.to_string());
        let regions = if row.region_states.is_empty() {
            "all".to_owned()
        } else {
            regions::describe_region_states(&row.region_states)
        };
        let home = row.home.as_ref().map_or_else(|| "-".to_owned(), StreamHomeRow::summary);
        print_row([row.name.as_str(), &partitions, &time_limit, &size_limit, &id, &home, &regions])?;
    }
    Ok(CommandExitCode::Ok)
}

async fn update_stream(args: UpdateStreamArgs) -> CommandOutcome {
    let client = args.connection.any_region_client(args.timeout_args.timeout)?;
    let admin = client.admin();
    let current_stream = admin.get_stream_to(MANAGE_STREAMS_PERMISSION, &args.stream).await;
    let current_stream = suggest::with_stream_suggestions(&admin, &args.stream, current_stream).await?;
    let (old_settings, version) = (current_stream.settings.unwrap_or_default(), current_stream.version);
    for region in args
        .remove_region_retention
        .iter()
        .filter(|region| !old_settings.region_retention.contains_key(*region))
    {
        eprintln!("meridian: stream {} has no retention override for region {region}", args.stream);
    }
    let settings = apply_stream_update(old_settings.clone(), &args);
    let retention_settings_of = |source: &StreamSettings| {
        let tiering = TieringPolicy::from_labels(&source.labels);
        (source.retention_ms, source.retention_bytes, source.region_retention.clone(), tiering)
    };
    let mut confirm = Confirm::IfHarmful;
    if args.all_regions || !args.regions_and_priority.region_names().is_empty() {
        confirm = regions::region_change_question(&format!("stream {}", args.stream));
    }
    if retention_settings_of(&old_settings) != retention_settings_of(&settings) {
        let is_shorter = shortens_retention(&old_settings, &settings);
        if retention::forecast_retention(&args.connection, &args.stream, &settings, is_shorter).await? {
            confirm = Confirm::Always("This cannot be undone. Continue?".to_owned());
        }
    }
    // Collect the dead-letter stream names before the update, because removing a region from the stream deletes that
    // region's queues.
    let checks_erasure = args.wait || !args.regions_and_priority.region_names().is_empty();
    let mut dead_letters = None;
    if checks_erasure {
        dead_letters = Some(dead_letter_stream_names(&admin, &args.stream).await);
    }
    let sources =
        if args.wait { Some(Box::pin(shard_move::find_sources(&admin, &args.stream)).await?) } else { None };
    let update = args.change.run(&admin, confirm, async |admin| {
        if let Some(enabled) = args.automatic_failover {
            Box::pin(admin.set_automatic_failover(&args.stream, enabled)).await?;
            announce!(
                "automatic failover of stream {} is {}",
                args.stream,
                if enabled { "on" } else { "off" }
            );
        }
        // Pass the stream's version, so that the update fails instead of overwriting a concurrent change.
        Ok(admin.update_stream(&args.stream, settings.clone(), version).await?)
    });
    let mut stream = update.await?;
    if let Some(sources) = sources {
        // A change in place keeps the exit code of release 0.3.0.
        let is_moved = stream.shard_move.is_some() || stream.shards != current_stream.shards;
        Box::pin(shard_move::wait_until_moved(&admin, &args.stream, stream)).await?;
        for follower in admin.list_streams().await? {
            if follower.settings.as_ref().is_some_and(|settings| settings.dead_letters_of == args.stream) {
                let name = follower.name.clone().unwrap_or_default().stream;
                Box::pin(shard_move::wait_until_moved(&admin, &name, follower)).await?;
            }
        }
        let current_regions = || admin.get_stream(&args.stream).map_ok(|stream| stream.regions);
        regions::wait_until_copies_erased(current_regions).await?;
        sources.check_not_lost(&admin).await?;
        stream = admin.get_stream(&args.stream).await?;
        if !stream.regions.is_empty()
            && let Some(region) =
                Box::pin(find_readable_group_state(&args.connection, &args.stream, &stream.regions)).await
        {
            let message = format!("the events are erased, but the erasure is incomplete: {region}");
            if is_moved {
                return Err(CommandFailure { exit_code: CommandExitCode::CheckFailed, message });
            }
            eprintln!("meridian: {message}");
        }
    }
    let mut remaining = Vec::new();
    if let Some(names) = dead_letters {
        remaining = describe_remaining_dead_letter_streams(&stream, &names, &admin.list_streams().await?);
    }
    if !remaining.is_empty() {
        let message = format!(
            "the erasure is incomplete, because removed regions still store dead-letter streams: {}. Change their \
             regions with `meridian stream update`, or delete them",
            remaining.join(", ")
        );
        if args.wait {
            return Err(CommandFailure { exit_code: CommandExitCode::CheckFailed, message });
        }
        eprintln!("meridian: {message}");
    }
    let row = StreamRow::from(stream);
    if !args.change.json {
        eprintln!("stream {} is now at version {}", row.name, row.version);
    }
    row.check_deletion_protection_enabled(args.deletion_protection == Some(true))?;
    print_stream(&row, args.change.json)
}

/// Returns whether `new_settings` has a lower retention limit than `old_settings` in any region.
pub fn shortens_retention(old_settings: &StreamSettings, new_settings: &StreamSettings) -> bool {
    let region_limits = |settings: &StreamSettings, region: Option<&String>| {
        let overrides =
            region.and_then(|region| settings.region_retention.get(region)).copied().unwrap_or_default();
        let effective_limit =
            |overrides: Option<u64>, default: Option<u64>| overrides.or(default).unwrap_or(u64::MAX);
        [
            effective_limit(overrides.retention_ms, settings.retention_ms),
            effective_limit(overrides.retention_bytes, settings.retention_bytes),
        ]
    };
    let regions = old_settings.region_retention.keys().chain(new_settings.region_retention.keys()).map(Some);
    regions.chain([None]).any(|region| {
        let (old_settings, new_settings) =
            (region_limits(old_settings, region), region_limits(new_settings, region));
        old_settings.iter().zip(new_settings).any(|(old, new)| new < *old)
    })
}

fn apply_stream_update(mut settings: StreamSettings, args: &UpdateStreamArgs) -> StreamSettings {
    // Send no home, so that the update keeps the current one even if it has moved since the settings were read.
    settings.home = None;
    settings.partitions = args.partitions.unwrap_or(settings.partitions);
    settings.min_regions = args.min_regions.unwrap_or(settings.min_regions);
    settings.deletion_protection = args.deletion_protection.or(settings.deletion_protection);
    if args.no_retention {
        (settings.retention_ms, settings.retention_bytes) = (None, None);
        settings.region_retention.clear();
    }
    for region in &args.remove_region_retention {
        settings.region_retention.remove(region);
    }
    args.retention.apply_to(&mut settings);
    args.skip_stalled_transactions.apply_to(&mut settings);
    args.topic_settings.apply(&mut settings);
    args.regions_and_priority.apply_to(&mut settings);
    if args.all_regions {
        settings.regions = Some(StreamRegions::default());
    }
    if args.no_tiering {
        settings.labels.retain(|key, _| !TieringPolicy::LABELS.contains(&key.as_str()));
    }
    for key in &args.remove_label {
        settings.labels.remove(key);
    }
    settings.labels.extend(args.label.iter().cloned());
    settings
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use meridian_sdk::v1::{LogCompactionStatus, Stream, log_compaction_status};

    use super::*;
    use crate::commands::{Cli, Command as CliCommand};
    use crate::stream_regions::priority_name;

    fn parse_update_args(options: &str) -> UpdateStreamArgs {
        let command_line = format!("meridian stream update s --endpoint a:1 {options}");
        match Cli::try_parse_from(command_line.split_whitespace()).unwrap().command {
            CliCommand::Stream(Command::Update(args)) => args,
            _ => panic!("an update"),
        }
    }

    #[test]
    fn warns_if_name_hides_regional_topic() {
        let warning = shadowed_kafka_topic_warning("eu.orders", "eu").unwrap();
        assert!(warning.contains("stream eu.orders hides the Kafka topic"), "{warning}");
        for name in ["orders", "eu", "eu.", "europe.orders", "us.orders"] {
            assert_eq!(shadowed_kafka_topic_warning(name, "eu"), None, "{name}");
        }
    }

    #[test]
    fn update_changes_only_given_settings() {
        let old_settings = StreamSettings {
            partitions: 4,
            retention_ms: Some(5),
            retention_bytes: Some(6),
            labels: [("a".to_owned(), "1".to_owned()), ("b".to_owned(), "2".to_owned())].into(),
            ..StreamSettings::default()
        };
        assert_eq!(apply_stream_update(old_settings.clone(), &parse_update_args("")), old_settings);
        let new_settings = apply_stream_update(
            old_settings.clone(),
            &parse_update_args("--partitions 8 --label a=3 --remove-label b"),
        );
        assert_eq!(new_settings.partitions, 8);
        let protection_after = |options| {
            apply_stream_update(old_settings.clone(), &parse_update_args(options)).deletion_protection
        };
        assert_eq!(protection_after("--deletion-protection"), Some(true));
        assert_eq!(protection_after("--deletion-protection=false"), Some(false));
        assert_eq!(new_settings.labels, [("a".to_owned(), "3".to_owned())].into());
        assert_eq!((new_settings.retention_ms, new_settings.retention_bytes), (Some(5), Some(6)));
        let settings_with_overrides = apply_stream_update(
            old_settings.clone(),
            &parse_update_args("--region-retention eu=1d --region-retention ap=2d"),
        );
        assert_eq!(settings_with_overrides.region_retention["eu"].retention_ms, Some(86_400_000));
        let without_eu = apply_stream_update(
            settings_with_overrides.clone(),
            &parse_update_args("--remove-region-retention eu"),
        );
        assert_eq!(without_eu.region_retention.keys().collect::<Vec<_>>(), ["ap"]);
        let unlimited_settings =
            apply_stream_update(settings_with_overrides, &parse_update_args("--no-retention"));
        assert_eq!(
            unlimited_settings,
            StreamSettings { retention_ms: None, retention_bytes: None, ..old_settings }
        );
    }

    #[test]
    fn update_sets_and_lifts_regions() {
        let restricted = apply_stream_update(
            StreamSettings::default(),
            &parse_update_args("--regions eu,uk --priority high"),
        );
        assert_eq!(restricted.regions.clone().unwrap().names, ["eu", "uk"]);
        assert_eq!(apply_stream_update(restricted.clone(), &parse_update_args("")), restricted);
        let lifted = apply_stream_update(restricted, &parse_update_args("--all-regions"));
        assert_eq!((priority_name(&lifted), lifted.regions), (Some("high"), Some(StreamRegions::default())));
    }

    #[test]
    fn topic_settings_are_shown_as_settings() {
        let row_for_options = |options: &str| {
            let settings = apply_stream_update(StreamSettings::default(), &parse_update_args(options));
            StreamRow::from(Stream { settings: Some(settings), ..Stream::default() })
        };
        let json = serde_json::to_value(row_for_options("--max-message-bytes 5MiB --cleanup-policy compact"))
            .unwrap();
        assert_eq!(json["max_message_bytes"], 5_242_880);
        assert_eq!(json["cleanup_policy"], "compact");
        assert_eq!(json["labels"]["kafka.cleanup.policy"], "compact");
        assert_eq!(
            row_for_options("--cleanup-policy compact --retention 1d").cleanup_policy,
            "compact,delete"
        );
        let default_row = row_for_options("--partitions 1");
        assert_eq!((default_row.max_message_bytes, default_row.cleanup_policy.as_str()), (None, "delete"));
        assert_eq!(row_for_options("--max-message-bytes 5MiB").event_size_limit_text(), "at most 5.0 MiB");
        assert_eq!(
            row_for_options("--max-message-bytes 2KiB").event_size_limit_text(),
            "at most 1.0 MiB (Kafka batches: 2.0 KiB)"
        );
    }

    #[test]
    fn compaction_options_are_shown_with_the_state() {
        let options = parse_update_args(
            "--log-compaction on --delete-retention forever --min-compaction-lag 1m --max-compaction-lag 2h \
             --min-cleanable-dirty-ratio 0.1",
        );
        let settings = Some(apply_stream_update(StreamSettings::default(), &options));
        let state = log_compaction_status::State::Active.into();
        let compaction = Some(LogCompactionStatus { state, ..Default::default() });
        let row = StreamRow::from(Stream { settings, compaction, ..Stream::default() });
        assert_eq!(row.labels["meridian.log-compaction"], "on");
        assert_eq!(serde_json::to_value(&row).unwrap()["compaction"]["max_lag_ms"], 7_200_000);
        assert_eq!(
            row.compaction.unwrap().to_text_lines(),
            ["compaction:  active", "  settings:  delete retention unlimited, lag 1m to 2h, dirty ratio 0.1"]
        );
    }

    #[test]
    fn topic_settings_are_sent_as_labels() {
        let options = parse_update_args("--max-message-bytes 5MiB --cleanup-policy compact");
        let labels = apply_stream_update(StreamSettings::default(), &options).labels;
        assert_eq!(labels["kafka.max.message.bytes"], "5242880");
        assert_eq!(labels["kafka.cleanup.policy"], "compact");
    }

    #[test]
    fn detects_shorter_retention_in_any_region() {
        let settings =
            |options: &str| apply_stream_update(StreamSettings::default(), &parse_update_args(options));
        let update_shortens_retention = |old_settings: &str, new_settings: &str| {
            shortens_retention(&settings(old_settings), &settings(new_settings))
        };
        assert!(
            update_shortens_retention("", "--retention 7d")
                && !update_shortens_retention("--retention 7d", "")
        );
        assert!(!update_shortens_retention("--retention 7d", "--retention 8d --partitions 9"));
        assert!(update_shortens_retention("--retention 7d", "--retention 8d --retention-bytes 1GiB"));
        assert!(update_shortens_retention("--retention 7d", "--retention 7d --region-retention eu=1d"));
        assert!(!update_shortens_retention("--retention 7d --region-retention eu=1d", "--retention 7d"));
        assert!(update_shortens_retention("--retention 7d --region-retention eu=forever", "--retention 7d"));
    }
}
