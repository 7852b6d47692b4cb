//! Implements `meridian balance`, which shows and controls automatic balancing.

use std::time::Duration;

use meridian_connect::names::NodeNames;
use meridian_connect::target::ConnectionFlags;
use meridian_sdk::{Admin, SdkError, v1};
use meridian_terminal::change::{ChangeArgs, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output::TextPage;
use meridian_terminal::table::{Column, append_table};
use meridian_terminal::{human, output};
use serde_json::{Value, json};

/// Subcommands of `meridian balance`.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Show each node's load, the moves in progress, and why balancing waits.
    Status(StatusArgs),
    /// Stop balancing a region. Repairs, drains and manual moves continue. Safe to repeat.
    Pause(UpdateArgs),
    /// Resume balancing a region. Safe to repeat.
    Resume(UpdateArgs),
    /// Let balancing move the shards that `shard move` has pinned in a region, and cancel their unfinished moves
    /// like its own. Safe to repeat.
    Unpin(UpdateArgs),
}

/// Arguments for `balance status`.
#[derive(Debug, clap::Args)]
pub struct StatusArgs {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// How long to wait for each region to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// Arguments for `balance pause`, `resume` and `unpin`.
#[derive(Debug, clap::Args)]
pub struct UpdateArgs {
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    change: ChangeArgs,
}

pub async fn run(command: Command) -> CommandOutcome {
    let (args, paused, outcome) = match command {
        Command::Status(args) => return show_status(args).await,
        Command::Pause(args) => (args, Some(true), "paused balancing"),
        Command::Resume(args) => (args, Some(false), "resumed balancing"),
        Command::Unpin(args) => (args, None, "unpinned all shards"),
    };
    let admin = args.connection.region_admin(args.timeout).await?;
    let region = fetch_status(&admin).await?.region;
    args.change
        .run(&admin, Confirm::IfHarmful, async |admin| match paused {
            Some(paused) => Ok(admin.set_balancing_paused(paused).await?),
            None => Ok(admin.unpin_shards().await?),
        })
        .await?;
    eprintln!("{outcome} in region {region}");
    Ok(CommandExitCode::Ok)
}

async fn fetch_status(admin: &Admin) -> Result<v1::GetBalanceResponse, CommandFailure> {
    match admin.balance().await {
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => Err(CommandFailure {
            exit_code: CommandExitCode::Rejected,
            message:
                "the contacted node runs a release without automatic balancing; upgrade it to 0.4.0 or later"
                    .to_owned(),
        }),
        result => Ok(result?),
    }
}

async fn show_status(args: StatusArgs) -> CommandOutcome {
    let mut rows = Vec::new();
    for region in args.connection.selected_region_clients(args.timeout).await? {
        let status = fetch_status(&region.admin).await?;
        if args.json {
            rows.push(status_to_json(&status));
        } else {
            let names = args.connection.node_names(&region.admin.topology().await?)?;
            output::print_text(render_status(&status, &names).as_str())?;
        }
    }
    if args.json {
        output::print_json(&rows)?;
    }
    Ok(CommandExitCode::Ok)
}

fn state_name(status: &v1::GetBalanceResponse) -> String {
    status.state().as_str_name().trim_start_matches("STATE_").to_lowercase()
}

fn move_kind(pending: &v1::BalanceMove) -> &'static str {
    if pending.leadership { "leader" } else { "replica" }
}

fn status_to_json(status: &v1::GetBalanceResponse) -> Value {
    let nodes = status.nodes.iter().map(|load| {
        json!({
            "node": load.node,
            "leaders": load.leaders,
            "replicas": load.replicas,
            "load_percent": load.load_percent,
            "write_bytes_per_second": load.write_bytes_per_second,
            "used_bytes": load.used_bytes,
            "free_bytes": load.free_bytes,
        })
    });
    let moves = status
        .moves
        .iter()
        .map(|row| json!({ "shard": row.shard, "kind": move_kind(row), "from": row.from, "to": row.to }));
    json!({
        "region": status.region,
        "state": state_name(status),
        "wait_reason": (!status.wait_reason.is_empty()).then_some(&status.wait_reason),
        "nodes": nodes.collect::<Value>(),
        "moves": moves.collect::<Value>(),
        "pinned_shards": status.pinned_shards,
    })
}

fn render_status(status: &v1::GetBalanceResponse, names: &NodeNames) -> TextPage {
    let mut page = TextPage::default();
    let separator = if status.wait_reason.is_empty() { "" } else { ", because " };
    page.append_line(format_args!(
        "region {}: {}{separator}{}",
        status.region,
        state_name(status),
        status.wait_reason
    ));
    let mut columns = vec![Column::Text("NODE")];
    columns.extend(["LOAD", "LEADERS", "REPLICAS", "WRITES", "USED", "FREE"].map(Column::Number));
    let rows = status.nodes.iter().map(|load| {
        vec![
            names.format_node(load.node),
            format!("{}%", load.load_percent),
            load.leaders.to_string(),
            load.replicas.to_string(),
            format!("{}/s", human::format_bytes(load.write_bytes_per_second)),
            human::format_bytes(load.used_bytes),
            human::format_bytes(load.free_bytes),
        ]
    });
    if !status.nodes.is_empty() {
        append_table(&mut page, &columns, rows);
    }
    for pending in &status.moves {
        let [from, to] = [pending.from, pending.to].map(|node| names.format_node(node));
        page.append_line(format_args!(
            "shard {}: {} moving from node {from} to node {to}",
            pending.shard,
            move_kind(pending)
        ));
    }
    if !status.pinned_shards.is_empty() {
        page.append_line(format_args!("pinned by `shard move`: {}", status.pinned_shards.join(", ")));
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_the_reason_the_loads_the_moves_and_the_pins() {
        let status = v1::GetBalanceResponse {
            region: "us".into(),
            state: v1::get_balance_response::State::Waiting.into(),
            wait_reason: "node 3 is draining".into(),
            nodes: vec![v1::NodeLoad { node: 1, load_percent: 131, ..v1::NodeLoad::default() }],
            moves: vec![v1::BalanceMove { shard: "us/3".into(), leadership: false, from: 1, to: 4 }],
            pinned_shards: vec!["eu/0".into()],
        };
        let page = render_status(&status, &NodeNames::default());
        for expected in [
            "region us: waiting, because node 3 is draining",
            "131%",
            "us/3: replica moving from node 1 to node 4",
            "eu/0",
        ] {
            assert!(page.as_str().contains(expected), "{}", page.as_str());
        }
        let json = status_to_json(&status);
        assert_eq!(json["state"], "waiting");
        assert_eq!(json["moves"], json!([{ "shard": "us/3", "kind": "replica", "from": 1, "to": 4 }]));
    }
}
