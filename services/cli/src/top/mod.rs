//! Implements `meridian top`, which shows all regions on one screen and refreshes every second.

mod line;
mod page;
mod screen;

use std::io::IsTerminal as _;
use std::time::Duration;

use meridian_connect::names::NodeNames;
use meridian_connect::target::ConnectionFlags;
use meridian_sdk::v1::{GetTopologyResponse, GetWorldResponse};
use meridian_terminal::colour::Severity;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output::TextPage;
use meridian_terminal::signals::TerminationSignals;
use meridian_terminal::{human, output};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, sleep};

use self::line::StyledLine;
use self::page::render_page;
use self::screen::{TerminalScreen, stdout_width};
use crate::overview::ClusterOverviewClient;

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a response after which the screen shows a staleness warning.
const STALE_OVERVIEW_WARNING_DELAY: Duration = Duration::from_secs(3);
/// Page width if stdout is not a terminal.
const DEFAULT_WIDTH_COLUMNS: usize = 80;

/// Arguments for `meridian top`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Print one snapshot and exit. This is the default when stdout is not a terminal.
    #[arg(long)]
    once: bool,
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// Renders the overview as text of the given width.
pub fn render_overview(cluster_overview: &GetWorldResponse, names: &NodeNames, width: usize) -> TextPage {
    let mut output = TextPage::default();
    render_page(cluster_overview, names, width)
        .iter()
        .for_each(|line| output.append_line(line.render(usize::MAX)));
    output
}

/// The most recently fetched overview.
struct OverviewSnapshot {
    overview: GetWorldResponse,
    fetched_at: Instant,
    /// The error of the last failed refresh, or empty.
    last_error: String,
}

pub async fn run(args: Args) -> CommandOutcome {
    let mut client = ClusterOverviewClient::new(&args.connection, args.timeout, args.timeout)?;
    // Fetch once before taking over the screen, so that errors are printed normally.
    let cluster_overview = client.fetch().await?;
    if args.once || !std::io::stdout().is_terminal() {
        let names = node_names(&args.connection, &cluster_overview)?;
        output::print_text(
            render_overview(&cluster_overview, &names, stdout_width().unwrap_or(DEFAULT_WIDTH_COLUMNS))
                .as_str(),
        )?;
        return Ok(CommandExitCode::Ok);
    }
    let signals = TerminationSignals::listen()?;
    let mut screen = TerminalScreen::open()?;
    let (snapshot, mut updates) = watch::channel(OverviewSnapshot {
        overview: cluster_overview,
        fetched_at: Instant::now(),
        last_error: String::new(),
    });
    tokio::spawn(poll_overview(client, snapshot));
    loop {
        let lines = {
            let snapshot = updates.borrow_and_update();
            let mut lines = render_page(
                &snapshot.overview,
                &node_names(&args.connection, &snapshot.overview)?,
                screen.width(),
            );
            let snapshot_age = snapshot.fetched_at.elapsed();
            if snapshot_age > STALE_OVERVIEW_WARNING_DELAY {
                let text = format!(
                    "no response for {}: {}",
                    human::format_approx_duration(snapshot_age),
                    snapshot.last_error
                );
                lines.insert(0, StyledLine::styled(Severity::Error, text));
            }
            lines
        };
        screen.draw(&lines)?;
        tokio::select! {
            exit = signals.wait() => return Ok(exit),
            () = screen.wait_for_quit() => return Ok(CommandExitCode::Ok),
            _ = updates.changed() => {}
            () = sleep(REFRESH_INTERVAL) => {}
        }
    }
}

/// Fetches the cluster overview every second and sends it to the `snapshot` channel. Never returns.
async fn poll_overview(mut client: ClusterOverviewClient, snapshot: watch::Sender<OverviewSnapshot>) {
    let mut ticker = tokio::time::interval(REFRESH_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        let result = client.fetch().await;
        snapshot.send_modify(|snapshot| match result {
            Ok(cluster_overview) => {
                *snapshot = OverviewSnapshot {
                    overview: cluster_overview,
                    fetched_at: Instant::now(),
                    last_error: String::new(),
                }
            }
            Err(failure) => {
                snapshot.last_error = failure.message.lines().next().unwrap_or_default().to_owned()
            }
        });
    }
}

/// Returns the display names of the overview's nodes.
fn node_names(
    target: &ConnectionFlags,
    cluster_overview: &GetWorldResponse,
) -> Result<NodeNames, CommandFailure> {
    let nodes =
        cluster_overview.regions.iter().flat_map(|region| &region.nodes).filter_map(|node| node.node.clone());
    target.node_names(&GetTopologyResponse { nodes: nodes.collect(), ..GetTopologyResponse::default() })
}
