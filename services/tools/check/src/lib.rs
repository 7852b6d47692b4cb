//! Implements `meridian check`, which assesses whether a cluster is ready for production.
//!
//! `gather` collects the status of every node and region, and `rules` turns it into findings with advice. The worst
//! finding determines the exit code.

mod facts;
mod finding;
mod gather;
mod group_scopes;
mod page;
mod rules;

use std::time::Duration;

use meridian_connect::names::NodeNames;
use meridian_connect::target::ConnectionFlags;
use meridian_terminal::exit::{CommandExitCode, CommandOutcome};
use meridian_terminal::{human, output};
use serde::Serialize;

use self::finding::{Check, Finding, Verdict};

pub use self::facts::{ClusterDiagnostics, NodeDiagnostics};
pub use self::gather::gather_cluster_diagnostics;

/// Arguments for `meridian check`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Skip these checks. Repeat the flag or separate names with commas.
    #[arg(long, value_name = "CHECK", value_delimiter = ',')]
    skip: Vec<Check>,
    /// Also show the details of checks that passed.
    #[arg(long)]
    all: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// How long to wait for a node before reporting it as unreachable.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// The findings of all checks, worst first.
#[derive(Debug, Serialize)]
pub struct CheckReport {
    /// Verdict of the worst finding.
    verdict: Verdict,
    findings: Vec<Finding>,
}

impl CheckReport {
    /// Runs all checks except those in `skip`.
    pub fn new(facts: &ClusterDiagnostics, skip: &[Check]) -> Self {
        let mut findings = rules::evaluate_checks(facts, skip);
        // The sort is stable, so findings with the same verdict stay in check order.
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.verdict));
        let verdict = findings.first().map_or(Verdict::Ok, |worst| worst.verdict);
        Self { verdict, findings }
    }

    /// Formats the report as text. With `show_passed`, passed checks are included.
    pub fn render_text(&self, node_names: &NodeNames, show_passed: bool) -> String {
        page::render_findings(&self.findings, node_names, show_passed)
    }
}

pub async fn run(args: Args) -> CommandOutcome {
    let mut facts = gather_cluster_diagnostics(&args.connection, args.timeout, 0).await?;
    if [Check::Compaction, Check::DataLoss, Check::KafkaTopics].iter().any(|check| !args.skip.contains(check))
    {
        facts.streams = gather::gather_streams(&args.connection, args.timeout, &facts.tenants).await;
    }
    if !args.skip.contains(&Check::GroupScope) {
        facts.group_scopes =
            Box::pin(group_scopes::gather_group_scopes(&args.connection, args.timeout, &facts)).await;
    }
    let report = CheckReport::new(&facts, &args.skip);
    if args.json {
        output::print_json(&report)?;
    } else {
        output::print_text(&report.render_text(&facts.node_names, args.all))?;
    }
    Ok(if report.verdict == Verdict::Problem { CommandExitCode::CheckFailed } else { CommandExitCode::Ok })
}
