//! `meridian top`: all regions on one screen, drawn anew each second.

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

/// How often it is drawn.
const EVERY: Duration = Duration::from_secs(1);
/// After so long without an answer the page is called old.
const OLD: Duration = Duration::from_secs(3);
/// The width of a page that nobody says the width of.
const WIDTH: usize = 80;

/// `meridian top`.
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

/// The page in a width, for people.
pub fn shown(world: &GetWorldResponse, names: &Names, width: usize) -> Page {
    let mut shown = Page::default();
    page(world, names, width).iter().for_each(|line| shown.line(line.painted(usize::MAX)));
    shown
}

/// What was seen last.
struct Seen {
    world: GetWorldResponse,
    at: Instant,
    /// Why nothing newer is.
    trouble: String,
}

/// Runs the command.
pub async fn run(args: Args) -> Outcome {
    let mut overview = Overview::new(&args.target, args.timeout, args.timeout)?;
    // Before the screen is taken: what goes wrong here is told as ever.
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

/// Asks each second, for ever.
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

/// What the nodes are called.
fn names(target: &Target, world: &GetWorldResponse) -> Result<Names, Failure> {
    let nodes = world.regions.iter().flat_map(|region| &region.nodes).filter_map(|node| node.node.clone());
    target.names(&GetTopologyResponse { nodes: nodes.collect(), ..GetTopologyResponse::default() })
}
