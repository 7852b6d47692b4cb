//! Implements `meridian top`, which shows all regions on one screen and refreshes every second.

mod line;
mod page;
mod screen;

use std::io::IsTerminal as _;
use std::time::Duration;

use meridian_connect::names::Names;
use meridian_connect::target::Target;
use meridian_sdk::v1::{GetTopologyResponse, GetWorldResponse};
use meridian_terminal::colour::Tone;
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::output::Page;
use meridian_terminal::signals::Signals;
use meridian_terminal::{human, output};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, sleep};

use self::line::Line;
use self::page::page;
use self::screen::{Screen, width_of_stdout};
use crate::overview::Overview;

const EVERY: Duration = Duration::from_secs(1);
/// Time without a response after which the screen shows a staleness warning.
const OLD: Duration = Duration::from_secs(3);
/// Page width if stdout is not a terminal.
const WIDTH: usize = 80;

/// Arguments for `meridian top`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Print one snapshot and exit. This is the default when stdout is not a terminal.
    #[arg(long)]
    once: bool,
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = human::parse_time)]
    timeout: Duration,
    #[command(flatten)]
    target: Target,
}

/// Renders the overview as text of the given width.
pub fn shown(world: &GetWorldResponse, names: &Names, width: usize) -> Page {
    let mut shown = Page::default();
    page(world, names, width).iter().for_each(|line| shown.line(line.painted(usize::MAX)));
    shown
}

/// The most recently fetched overview.
struct Seen {
    world: GetWorldResponse,
    at: Instant,
    /// The error of the last failed refresh, or empty.
    trouble: String,
}

pub async fn run(args: Args) -> Outcome {
    let mut overview = Overview::new(&args.target, args.timeout, args.timeout)?;
    // Fetch once before taking over the screen, so that errors are printed normally.
    let world = overview.by_one().await?;
    if args.once || !std::io::stdout().is_terminal() {
        let names = names(&args.target, &world)?;
        output::text(shown(&world, &names, width_of_stdout().unwrap_or(WIDTH)).text())?;
        return Ok(Exit::Ok);
    }
    let signals = Signals::listen()?;
    let mut screen = Screen::open()?;
    let (seen, mut news) = watch::channel(Seen { world, at: Instant::now(), trouble: String::new() });
    tokio::spawn(keep_looking(overview, seen));
    loop {
        let lines = {
            let seen = news.borrow_and_update();
            let mut lines = page(&seen.world, &names(&args.target, &seen.world)?, screen.width());
            let age = seen.at.elapsed();
            if age > OLD {
                let text = format!("no response for {}: {}", human::about(age), seen.trouble);
                lines.insert(0, Line::of(Tone::Bad, text));
            }
            lines
        };
        screen.draw(&lines)?;
        tokio::select! {
            exit = signals.wait() => return Ok(exit),
            () = screen.until_quit() => return Ok(Exit::Ok),
            _ = news.changed() => {}
            () = sleep(EVERY) => {}
        }
    }
}

/// Fetches the overview every second and publishes it. Never returns.
async fn keep_looking(mut overview: Overview, seen: watch::Sender<Seen>) {
    let mut looks = tokio::time::interval(EVERY);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        looks.tick().await;
        let looked = overview.by_one().await;
        seen.send_modify(|seen| match looked {
            Ok(world) => *seen = Seen { world, at: Instant::now(), trouble: String::new() },
            Err(failure) => seen.trouble = failure.message.lines().next().unwrap_or_default().to_owned(),
        });
    }
}

/// Returns the display names of the overview's nodes.
fn names(target: &Target, world: &GetWorldResponse) -> Result<Names, Failure> {
    let nodes = world.regions.iter().flat_map(|region| &region.nodes).filter_map(|node| node.node.clone());
    target.names(&GetTopologyResponse { nodes: nodes.collect(), ..GetTopologyResponse::default() })
}
