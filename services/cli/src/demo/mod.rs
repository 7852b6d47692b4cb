//! Implements `meridian demo`. It publishes in three regions over a simulated WAN, kills one region's process halfway,
//! and finally verifies that all regions store the same bytes.

mod events;
mod publish;
mod screen;
mod watch;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use meridian_dev::{DevEvent, DevOptions, LocalCluster};
use meridian_node::config::WanRoundTripTable;
use meridian_sdk::v1::StreamSettings;
use meridian_sdk::verify::{RemoteCopy, verify};
use meridian_sdk::{Client, ClientOptions};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::signals::TerminationSignals;
use meridian_terminal::{human, output};
use meridian_types::RegionName;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::events::DemoEventSource;
use self::publish::RegionPublishers;
use self::screen::ProgressDisplay;
use crate::dev;

const REGIONS: [&str; 3] = ["us", "eu", "ap"];
const WAN_ROUND_TRIP_TIMES: &str = "us-eu=80ms,us-ap=120ms,eu-ap=150ms";
const DEMO_STREAM_NAME: &str = "demo";
const PARTITION_COUNT: u32 = 4;
/// The region whose node is killed during the demo.
const KILLED_REGION: &str = "eu";
/// Minimum time before the killed node is restarted.
const MIN_NODE_RESTART_DELAY: Duration = Duration::from_secs(5);
/// Generous timeout for steps that normally take seconds.
const DEMO_STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// Arguments for `meridian demo`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// File of events to publish, in any format that `publish --file` accepts. Default: generated events.
    #[arg(long, value_name = "FILE")]
    events: Option<PathBuf>,
    /// JSON field to use as the event key.
    #[arg(long, value_name = "NAME", requires = "events")]
    key_field: Option<String>,
    /// Total number of events to generate across all regions.
    #[arg(long, value_name = "N", default_value_t = 60_000, value_parser = clap::value_parser!(u64).range(300..))]
    count: u64,
    /// Approximate duration of the publishing phase.
    #[arg(long, visible_alias = "duration", value_name = "TIME", default_value = "20s", value_parser = human::parse_duration)]
    pace: Duration,
    /// Data directory of the demo cluster. Default: a new directory under ./data, which is removed if the demo
    /// succeeds.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

pub async fn run(args: Args) -> CommandOutcome {
    let shutdown_token = CancellationToken::new();
    TerminationSignals::cancel_on_signal(shutdown_token.clone())?;
    let (dir, keep_data_dir) = match &args.data {
        Some(dir) if dir.join("dev.json").exists() => {
            let dir = dir.display();
            return Err(CommandFailure::bad_input(format!(
                "{dir} already contains a cluster; the demo needs a new directory"
            )));
        }
        Some(dir) => (dir.clone(), true),
        None => (PathBuf::from(format!("data/demo-{}", std::process::id())), false),
    };
    let source = match &args.events {
        Some(path) => DemoEventSource::from_file(path, args.key_field.clone(), REGIONS.len()).await?,
        None => DemoEventSource::with_generated_events(args.count, REGIONS.len()),
    };
    let outcome = tokio::select! {
        outcome = Demo::run(&args, source, &dir) => outcome,
        () = shutdown_token.cancelled() => Err(CommandFailure { exit_code: CommandExitCode::Interrupted, message: "interrupted".to_owned() }),
    };
    let succeeded = matches!(outcome, Ok(CommandExitCode::Ok));
    if succeeded && !keep_data_dir {
        let _ = std::fs::remove_dir_all(&dir);
    } else if !succeeded {
        eprintln!("the cluster's data and node logs remain in {}", dir.display());
    }
    outcome
}

struct Demo {
    cluster: LocalCluster,
    clients: Vec<Client>,
    progress_display: Arc<ProgressDisplay>,
}

impl Demo {
    async fn run(args: &Args, source: DemoEventSource, dir: &Path) -> CommandOutcome {
        let progress_display = Arc::new(ProgressDisplay::new());
        progress_display.println(format!(
            "starting regions {} with a simulated WAN: {WAN_ROUND_TRIP_TIMES}",
            REGIONS.join(", ")
        ));
        let cluster = start_cluster(dir, &progress_display).await?;
        if let Some(address) = dev::console_address(&cluster) {
            progress_display.println(format!("watch it in a browser: {address}"));
        }
        let clients = connect_clients(&cluster)?;
        let demo = Self { cluster, clients, progress_display };
        let outcome = demo.run_scenario(args, source).await;
        demo.progress_display.finish();
        demo.cluster.stop().await;
        outcome
    }

    /// Runs the demo's steps on the started cluster.
    async fn run_scenario(&self, args: &Args, source: DemoEventSource) -> CommandOutcome {
        let settings = StreamSettings { partitions: PARTITION_COUNT, ..StreamSettings::default() };
        self.clients[0].admin().create_stream(DEMO_STREAM_NAME, settings).await?;
        self.check_round_trip_times().await?;

        let total_events: u64 = source.events_per_region.iter().sum();
        self.progress_display.println(format!(
            "publishing {} from {} in all regions concurrently, to one stream with {PARTITION_COUNT} partitions",
            human::format_event_count(total_events),
            source.description
        ));
        self.progress_display.start_progress(total_events, &REGIONS);
        let publishers = RegionPublishers::start(&self.clients, &source, DEMO_STREAM_NAME, args.pace);
        let monitor = watch::spawn_region_poller(
            &self.clients,
            DEMO_STREAM_NAME,
            &REGIONS,
            Arc::clone(&self.progress_display),
            publishers.ack_counters(),
        );
        let failover_result = self.kill_and_restart_region(&publishers, total_events).await;
        let publish_result = match failover_result {
            Ok(()) => publishers.finish().await,
            Err(failure) => Err(failure),
        };
        let mirror_result = match publish_result {
            Ok(()) => self.wait_for_mirrors(total_events).await,
            Err(failure) => Err(failure),
        };
        monitor.abort();
        self.progress_display.finish();
        mirror_result?;
        self.verify_regions(total_events).await
    }

    /// Measures each link before publishing. Fails if a round trip is shorter than configured, since the WAN is then
    /// not simulated.
    async fn check_round_trip_times(&self) -> Result<(), CommandFailure> {
        let configured_rtts: WanRoundTripTable = wan_round_trip_table()?;
        let regions = region_names()?;
        let mut too_fast_links = Vec::new();
        for (to, client) in regions.iter().zip(&self.clients) {
            for from in regions.iter().filter(|from| *from != to) {
                let measured_rtt =
                    timeout(DEMO_STEP_TIMEOUT, wait_for_round_trip_time(client, from.as_str()));
                let measured_rtt = measured_rtt.await.map_err(|_| CommandFailure {
                    exit_code: CommandExitCode::Unreachable,
                    message: format!("timed out measuring the round trip between {from} and {to}"),
                })??;
                let configured_rtt = configured_rtts.round_trip(from, to);
                self.progress_display.println(format!(
                    "  link {from} -> {to}: round trip {} measured, {} configured",
                    human::format_duration(measured_rtt),
                    human::format_duration(configured_rtt)
                ));
                if measured_rtt < configured_rtt {
                    too_fast_links.push(format!("{from} -> {to}"));
                }
            }
        }
        if too_fast_links.is_empty() {
            return Ok(());
        }
        let message = format!(
            "the simulated WAN is not adding the configured latency: the measured round trip is too short for {}",
            too_fast_links.join(", ")
        );
        Err(CommandFailure { exit_code: CommandExitCode::CheckFailed, message })
    }

    /// Kills the node of `KILLED_REGION` once half of `total_events` are acknowledged, waits for the other regions to
    /// make progress, and restarts the node.
    async fn kill_and_restart_region(
        &self,
        publishers: &RegionPublishers,
        total_events: u64,
    ) -> Result<(), CommandFailure> {
        let killed_region_index =
            REGIONS.iter().position(|region| *region == KILLED_REGION).unwrap_or_default();
        let node = format!("{KILLED_REGION}-1");
        publishers
            .wait_until(DEMO_STEP_TIMEOUT, |acked| acked.iter().sum::<u64>() >= total_events / 2)
            .await?;
        self.cluster.kill(&node).await.map_err(dev::dev_error_to_failure)?;
        let acked_before_kill = publishers.acked_counts();
        let killed_at = Instant::now();
        self.progress_display.println(format!(
            "sent SIGKILL to {node}; region {KILLED_REGION} is now down. It had acknowledged {}",
            human::format_event_count(acked_before_kill[killed_region_index])
        ));

        let sum_surviving_acks = |acked: &[u64]| sum_acks_except_region(acked, killed_region_index);
        let target_acked_count = (sum_surviving_acks(&acked_before_kill) + total_events / 20)
            .min(sum_surviving_acks(publishers.events_per_region()));
        publishers
            .wait_until(DEMO_STEP_TIMEOUT, |acked| sum_surviving_acks(acked) >= target_acked_count)
            .await?;
        tokio::time::sleep_until(killed_at + MIN_NODE_RESTART_DELAY).await;
        let acked_while_down =
            sum_surviving_acks(&publishers.acked_counts()) - sum_surviving_acks(&acked_before_kill);
        self.progress_display.println(format!(
            "after {}, the other two regions have acknowledged another {}; restarting {node}",
            human::format_duration(killed_at.elapsed()),
            human::format_event_count(acked_while_down)
        ));
        self.cluster.start_node(&node).await.map_err(dev::dev_error_to_failure)?;
        self.cluster.wait_ready(&node, DEMO_STEP_TIMEOUT).await.map_err(dev::dev_error_to_failure)?;
        self.progress_display.println(format!("{node} is running again"));
        Ok(())
    }

    /// Waits until every region stores all events.
    async fn wait_for_mirrors(&self, total_events: u64) -> Result<(), CommandFailure> {
        let started_at = Instant::now();
        self.progress_display
            .println("all events are acknowledged; waiting until every region has mirrored them");
        loop {
            let mut stored_events = Vec::new();
            for client in &self.clients {
                stored_events.push(watch::stored_event_count(client, DEMO_STREAM_NAME).await?);
            }
            if stored_events.iter().all(|events| *events >= total_events) {
                self.progress_display
                    .println(format!("caught up after {}", human::format_duration(started_at.elapsed())));
                return Ok(());
            }
            if started_at.elapsed() > DEMO_STEP_TIMEOUT {
                let stored_events: Vec<_> =
                    stored_events.iter().map(|events| human::format_count(*events)).collect();
                let message = format!(
                    "timed out waiting for mirroring: the regions have stored {} events; expected {} in each",
                    stored_events.join(", "),
                    human::format_event_count(total_events)
                );
                return Err(CommandFailure { exit_code: CommandExitCode::CheckFailed, message });
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Compares the stored bytes of every lane across all regions.
    async fn verify_regions(&self, total_events: u64) -> CommandOutcome {
        let mirrors: Vec<_> = REGIONS
            .iter()
            .zip(&self.clients)
            .map(|(region, client)| RemoteCopy::new(*region, DEMO_STREAM_NAME, client))
            .collect();
        let report = verify(DEMO_STREAM_NAME, &mirrors).await;
        crate::verify::print_verify_report(&report)?;
        if !report.agree {
            return Ok(CommandExitCode::CheckFailed);
        }
        if report.events != total_events {
            let (stored_events, publish_result) =
                (human::format_event_count(report.events), human::format_count(total_events));
            return Err(CommandFailure {
                exit_code: CommandExitCode::CheckFailed,
                message: format!(
                    "the number of stored events ({stored_events}) differs from the number published ({publish_result})"
                ),
            });
        }
        output::print_line(format_args!(
            "{} published, {} acknowledged, {} stored in each of {} regions: none lost, none duplicated",
            human::format_count(total_events),
            human::format_count(total_events),
            human::format_count(report.events),
            REGIONS.len()
        ))?;
        Ok(CommandExitCode::Ok)
    }
}

fn sum_acks_except_region(acked: &[u64], excluded_index: usize) -> u64 {
    acked.iter().enumerate().filter(|(i, _)| *i != excluded_index).map(|(_, events)| events).sum()
}

fn wan_round_trip_table() -> Result<WanRoundTripTable, CommandFailure> {
    WAN_ROUND_TRIP_TIMES
        .parse()
        .map_err(|error: meridian_node::config::WanTableError| CommandFailure::bad_input(error.to_string()))
}

fn region_names() -> Result<Vec<RegionName>, CommandFailure> {
    REGIONS
        .iter()
        .map(|name| RegionName::new(*name).map_err(|error| CommandFailure::bad_input(error.to_string())))
        .collect()
}

async fn start_cluster(
    dir: &Path,
    progress_display: &Arc<ProgressDisplay>,
) -> Result<LocalCluster, CommandFailure> {
    let options = DevOptions {
        regions: Some(region_names()?),
        wan_round_trip_times: Some(wan_round_trip_table()?),
        ..DevOptions::new(dir.to_path_buf())
    };
    let (event_tx, mut events) = mpsc::unbounded_channel();
    let task_progress_display = Arc::clone(progress_display);
    tokio::spawn(async move {
        while let Some(event) = events.recv().await {
            // Print only the cluster's startup notifications, because the demo reports the kill and restart itself.
            if matches!(
                event,
                DevEvent::Ready { .. } | DevEvent::NotReady { .. } | DevEvent::ClusterFileError { .. }
            ) {
                task_progress_display.println(format!("  {event}"));
            }
        }
    });
    LocalCluster::start(options, dev::child_process_launcher()?, event_tx)
        .await
        .map_err(dev::dev_error_to_failure)
}

fn connect_clients(dev_cluster: &LocalCluster) -> Result<Vec<Client>, CommandFailure> {
    let options = ClientOptions { retry_for: DEMO_STEP_TIMEOUT, ..ClientOptions::default() };
    let cluster = dev_cluster.cluster_file();
    let endpoints =
        cluster.regions.iter().map(|r| r.nodes.iter().map(|node| node.endpoint.clone()).collect());
    endpoints.map(|endpoints| Ok(Client::connect(endpoints, options.clone())?)).collect()
}

/// Waits until the round trip of the direct link from `origin` has been measured.
async fn wait_for_round_trip_time(client: &Client, origin: &str) -> Result<Duration, CommandFailure> {
    loop {
        let lag = client.admin().lag().await?;
        // Use only the direct link, because the first connection may be relayed through the third region.
        let link = lag.inbound.iter().find(|link| link.origin == origin && link.relay.is_empty());
        if let Some(micros) = link.and_then(|link| link.round_trip_us) {
            return Ok(Duration::from_micros(micros));
        }
        sleep(Duration::from_millis(100)).await;
    }
}
