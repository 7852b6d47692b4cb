//! Creates backups, and restores their streams under new names.

use std::time::Duration;

use meridian_sim_hosts::control::Exit;
use serde_json::Value;
use tokio::time::sleep;

use crate::context::Context;
use crate::violation::{Invariant, Violation};

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Returns the backup's number, if the command exits with 0 and does not warn of split transactions.
pub async fn create_backup(context: &Context, region: &str, directory: &str, is_full: bool) -> Option<u64> {
    let flag = if is_full { "--full" } else { "" };
    let args = format!("backup create {directory} {flag} --json --timeout 5s");
    let output = context.cluster.command(region, &args).await.require_success().ok()?;
    let summary: Value = serde_json::from_str(&output).expect("the command prints JSON");
    if summary["inconsistent"].to_string().contains("may split transactions") {
        return None;
    }
    Some(summary["backup"].as_u64().expect("a backup has a number"))
}

/// Restores streams of one backup, all in the same region.
pub struct Restore<'a> {
    context: &'a Context,
    source_args: String,
    pub region: &'static str,
    /// Why the command did not keep a stream's offsets.
    merge_reason: Option<String>,
}

impl<'a> Restore<'a> {
    pub fn new(context: &'a Context, directory: &str, number: u64) -> Self {
        let source_args = format!("{directory} --backup {number} --tenant {}", context.tenant);
        Self { context, source_args, region: context.random_region(), merge_reason: None }
    }

    /// Repeats the command until it succeeds, and returns the name of the new stream.
    pub async fn stream(&mut self, stream: &str) -> String {
        let (context, name) = (self.context, format!("{stream}-restored"));
        let args =
            format!("backup restore {} --stream {stream} --as {name} --json --timeout 10s", self.source_args);
        let mut args = format!("{args} --keep-offsets");
        // A restore takes milliseconds in one region and seconds in several, so each attempt runs for longer.
        let mut kill_after = context
            .cluster
            .plan
            .storage
            .kills_restores
            .then(|| Duration::from_millis(rand::random_range(5..50)));
        loop {
            let output = context.cluster.killable_command(self.region, &args, kill_after).await;
            match output.exit {
                Exit::Code(0) => {
                    let summary: Value =
                        serde_json::from_str(&output.stdout).expect("the command prints JSON");
                    if let Some(reason) = summary["offsets_not_kept"].get(0) {
                        context.count("backup: restore merged the stream");
                        self.merge_reason = Some(reason.to_string());
                    }
                    context.count("backup: restore finished");
                    return name;
                }
                Exit::Code(2) if output.stderr.contains("cannot keep the offsets") => {
                    args = args.replace(" --keep-offsets", "");
                }
                Exit::Signal(9) => {
                    context.count("backup: restore killed");
                    let factor: u32 = rand::random_range(2..=4);
                    kill_after = kill_after.map(|time| time * factor).filter(|time| *time < RETRY_DELAY);
                }
                _ => {
                    // A surviving tenant's stream can be restored only in its home.
                    let is_advised = |name: &&str| {
                        output.stderr.contains(&format!("restore the stream with --region {name},"))
                    };
                    self.region = context.live_regions().into_iter().find(is_advised).unwrap_or(self.region);
                    context.count("backup: restore failed");
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    pub fn has_kept_offsets(&self) -> bool {
        self.merge_reason.is_none()
    }

    /// A restore may merge a stream only if a region is down, or if events have times in the future.
    pub fn find_needless_merge(&self) -> Option<Violation> {
        let may_merge = self.context.cluster.lost_region.initialized() || self.context.has_clock_jumps();
        let reason = self.merge_reason.as_ref().filter(|_| !may_merge)?;
        Some(Invariant::RestoresKeepPositions.violated(format!("the offsets were not kept: {reason}")))
    }
}

/// Whether a forced move may have cut off events that a backup from the old home has.
pub async fn was_cut(context: &Context, stream: &str) -> bool {
    !context.is_strict() && !context.forced_moves(stream).await.is_empty()
}
