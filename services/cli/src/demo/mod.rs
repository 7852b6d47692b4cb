//! Implements `meridian demo`. It publishes in three regions over a simulated WAN, kills one region's process halfway,
//! and finally verifies that all regions store the same bytes.

mod events;
mod publish;
mod screen;
mod watch;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use meridian_dev::{DevEvent, DevOptions, World};
use meridian_node::config::WanTable;
use meridian_sdk::v1::StreamSettings;
use meridian_sdk::verify::{RemoteCopy, verify};
use meridian_sdk::{Client, ClientOptions};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::signals::Signals;
use meridian_terminal::{human, output};
use meridian_types::RegionName;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::events::Source;
use self::publish::Publishing;
use self::screen::Screen;
use crate::dev;

const REGIONS: [&str; 3] = ["us", "eu", "ap"];
const WAN: &str = "us-eu=80ms,us-ap=120ms,eu-ap=150ms";
const STREAM: &str = "demo";
const PARTITIONS: u32 = 4;
/// The region whose node is killed during the demo.
const VICTIM: &str = "eu";
/// Minimum time before the killed node is restarted.
const DEAD_FOR: Duration = Duration::from_secs(5);
/// Generous timeout for steps that normally take seconds.
const PATIENCE: Duration = Duration::from_secs(120);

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
    #[arg(long, visible_alias = "duration", value_name = "TIME", default_value = "20s", value_parser = human::parse_time)]
    pace: Duration,
    /// Data directory of the demo cluster. Default: a new directory under ./data, which is removed if the demo
    /// succeeds.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

pub async fn run(args: Args) -> Outcome {
    let stop = CancellationToken::new();
    Signals::stopping(stop.clone())?;
    let (folder, keep) = match &args.data {
        Some(folder) if folder.join("dev.json").exists() => {
            let folder = folder.display();
            return Err(Failure::input(format!(
                "{folder} already contains a cluster; the demo needs a new directory"
            )));
        }
        Some(folder) => (folder.clone(), true),
        None => (PathBuf::from(format!("data/demo-{}", std::process::id())), false),
    };
    let source = match &args.events {
        Some(path) => Source::file(path, args.key_field.clone(), REGIONS.len()).await?,
        None => Source::made(args.count, REGIONS.len()),
    };
    let outcome = tokio::select! {
        outcome = Demo::run(&args, source, &folder) => outcome,
        () = stop.cancelled() => Err(Failure { exit: Exit::Interrupted, message: "interrupted".to_owned() }),
    };
    let done = matches!(outcome, Ok(Exit::Ok));
    if done && !keep {
        let _ = std::fs::remove_dir_all(&folder);
    } else if !done {
        eprintln!("the cluster's data and node logs remain in {}", folder.display());
    }
    outcome
}

struct Demo {
    world: World,
    clients: Vec<Client>,
    screen: Arc<Screen>,
}

impl Demo {
    async fn run(args: &Args, source: Source, folder: &Path) -> Outcome {
        let screen = Arc::new(Screen::new());
        screen.say(format!("starting regions {} with a simulated WAN: {WAN}", REGIONS.join(", ")));
        let world = start(folder, &screen).await?;
        if let Some(address) = dev::console(&world) {
            screen.say(format!("watch it in a browser: {address}"));
        }
        let clients = clients(&world)?;
        let demo = Self { world, clients, screen };
        let outcome = demo.act(args, source).await;
        demo.screen.finish();
        demo.world.end().await;
        outcome
    }

    /// Runs the demo's steps on the started cluster.
    async fn act(&self, args: &Args, source: Source) -> Outcome {
        let settings = StreamSettings { partitions: PARTITIONS, ..StreamSettings::default() };
        self.clients[0].admin().create_stream(STREAM, settings).await?;
        self.round_trips().await?;

        let total: u64 = source.counts.iter().sum();
        self.screen.say(format!(
            "publishing {} from {} in all regions concurrently, to one stream with {PARTITIONS} partitions",
            human::events(total),
            source.name
        ));
        self.screen.begin(total, &REGIONS);
        let publishing = Publishing::start(&self.clients, &source, STREAM, args.pace);
        let watching =
            watch::start(&self.clients, STREAM, &REGIONS, Arc::clone(&self.screen), publishing.acked());
        let played = self.play(&publishing, total).await;
        let published = match played {
            Ok(()) => publishing.finish().await,
            Err(failure) => Err(failure),
        };
        let caught_up = match published {
            Ok(()) => self.catch_up(total).await,
            Err(failure) => Err(failure),
        };
        watching.abort();
        self.screen.finish();
        caught_up?;
        self.prove(total).await
    }

    /// Measures each link before publishing. Fails if a round trip is shorter than configured, since the WAN is then
    /// not simulated.
    async fn round_trips(&self) -> Result<(), Failure> {
        let asked: WanTable = wan()?;
        let regions = names()?;
        let mut short = Vec::new();
        for (to, client) in regions.iter().zip(&self.clients) {
            for from in regions.iter().filter(|from| *from != to) {
                let measured = timeout(PATIENCE, measured(client, from.as_str()));
                let measured = measured.await.map_err(|_| Failure {
                    exit: Exit::Unreachable,
                    message: format!("timed out measuring the round trip between {from} and {to}"),
                })??;
                let asked = asked.round_trip(from, to);
                self.screen.say(format!(
                    "  link {from} -> {to}: round trip {} measured, {} configured",
                    human::time(measured),
                    human::time(asked)
                ));
                if measured < asked {
                    short.push(format!("{from} -> {to}"));
                }
            }
        }
        if short.is_empty() {
            return Ok(());
        }
        let message = format!("measured round trip is shorter than configured: {}", short.join(", "));
        Err(Failure { exit: Exit::NotSo, message })
    }

    /// Kills one region's node halfway through, waits for the other regions to make progress, and restarts the node.
    async fn play(&self, publishing: &Publishing, total: u64) -> Result<(), Failure> {
        let at = REGIONS.iter().position(|region| *region == VICTIM).unwrap_or_default();
        let node = format!("{VICTIM}-1");
        publishing.until(PATIENCE, |acked| acked.iter().sum::<u64>() >= total / 2).await?;
        self.world.kill(&node).await.map_err(dev::to_failure)?;
        let before = publishing.counts();
        let killed = Instant::now();
        self.screen.say(format!(
            "sent SIGKILL to {node}; region {VICTIM} is now down. It had acknowledged {}",
            human::events(before[at])
        ));

        let others = |acked: &[u64]| others(acked, at);
        let target = (others(&before) + total / 20).min(others(publishing.totals()));
        publishing.until(PATIENCE, |acked| others(acked) >= target).await?;
        tokio::time::sleep_until(killed + DEAD_FOR).await;
        let meanwhile = others(&publishing.counts()) - others(&before);
        self.screen.say(format!(
            "after {}, the other two regions have acknowledged another {}; restarting {node}",
            human::time(killed.elapsed()),
            human::events(meanwhile)
        ));
        self.world.start_node(&node).await.map_err(dev::to_failure)?;
        self.world.ready(&node, PATIENCE).await.map_err(dev::to_failure)?;
        self.screen.say(format!("{node} is running again"));
        Ok(())
    }

    /// Waits until every region stores all events.
    async fn catch_up(&self, total: u64) -> Result<(), Failure> {
        let begun = Instant::now();
        self.screen.say("all events are acknowledged; waiting until every region has mirrored them");
        loop {
            let mut held = Vec::new();
            for client in &self.clients {
                held.push(watch::held(client, STREAM).await?);
            }
            if held.iter().all(|events| *events >= total) {
                self.screen.say(format!("caught up after {}", human::time(begun.elapsed())));
                return Ok(());
            }
            if begun.elapsed() > PATIENCE {
                let held: Vec<_> = held.iter().map(|events| human::count(*events)).collect();
                let message = format!(
                    "timed out waiting for mirroring: the regions have stored {} events; expected {} in each",
                    held.join(", "),
                    human::events(total)
                );
                return Err(Failure { exit: Exit::NotSo, message });
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Compares the stored bytes of every lane across all regions.
    async fn prove(&self, total: u64) -> Outcome {
        let copies: Vec<_> = REGIONS
            .iter()
            .zip(&self.clients)
            .map(|(region, client)| RemoteCopy::new(*region, STREAM, client))
            .collect();
        let report = verify(STREAM, &copies).await;
        crate::verify::print(&report)?;
        if !report.agree {
            return Ok(Exit::NotSo);
        }
        if report.events != total {
            let (held, asked) = (human::events(report.events), human::count(total));
            return Err(Failure {
                exit: Exit::NotSo,
                message: format!(
                    "the number of stored events ({held}) differs from the number published ({asked})"
                ),
            });
        }
        output::line(format_args!(
            "{} published, {} acknowledged, {} stored in each of {} regions: none lost, none duplicated",
            human::count(total),
            human::count(total),
            human::count(report.events),
            REGIONS.len()
        ))?;
        Ok(Exit::Ok)
    }
}

fn others(acked: &[u64], victim: usize) -> u64 {
    acked.iter().enumerate().filter(|(i, _)| *i != victim).map(|(_, events)| events).sum()
}

fn wan() -> Result<WanTable, Failure> {
    WAN.parse().map_err(|error: meridian_node::config::WanError| Failure::input(error.to_string()))
}

fn names() -> Result<Vec<RegionName>, Failure> {
    REGIONS
        .iter()
        .map(|name| RegionName::new(*name).map_err(|error| Failure::input(error.to_string())))
        .collect()
}

async fn start(folder: &Path, screen: &Arc<Screen>) -> Result<World, Failure> {
    let options =
        DevOptions { regions: Some(names()?), wan: Some(wan()?), ..DevOptions::new(folder.to_path_buf()) };
    let (tell, mut events) = mpsc::unbounded_channel();
    let printer = Arc::clone(screen);
    tokio::spawn(async move {
        while let Some(event) = events.recv().await {
            // Print only startup events. The demo reports its own kill and restart.
            if matches!(
                event,
                DevEvent::Ready { .. } | DevEvent::NotReady { .. } | DevEvent::ClusterFile { .. }
            ) {
                printer.say(format!("  {event}"));
            }
        }
    });
    World::start(options, dev::processes()?, tell).await.map_err(dev::to_failure)
}

fn clients(world: &World) -> Result<Vec<Client>, Failure> {
    let options = ClientOptions { retry_for: PATIENCE, ..ClientOptions::default() };
    let cluster = world.cluster();
    let endpoints =
        cluster.regions.iter().map(|r| r.nodes.iter().map(|node| node.endpoint.clone()).collect());
    endpoints.map(|endpoints| Ok(Client::connect(endpoints, options.clone())?)).collect()
}

/// Waits until the round trip of the direct link from `origin` has been measured.
async fn measured(client: &Client, origin: &str) -> Result<Duration, Failure> {
    loop {
        let lag = client.admin().lag().await?;
        // A link's first connection may be relayed through the third region.
        let link = lag.inbound.iter().find(|link| link.origin == origin && link.relay.is_empty());
        if let Some(us) = link.and_then(|link| link.round_trip_us) {
            return Ok(Duration::from_micros(us));
        }
        sleep(Duration::from_millis(100)).await;
    }
}
