//! Deletes the events that have idempotency keys or delivery times, or the keys, in the way that the plan has chosen.

use std::time::Duration;

use meridian_sdk::types::Cursor;
use tokio::time::sleep;

use super::retention::{self, EXPIRY_MARGIN, MAX_AGE, Trims};
use super::writer::Writer;
use crate::context::Context;
use crate::plan::features::Deletion;
use crate::violation::{Invariant, Violation};

/// Returns the idempotency window if keys expire during the run. A clock jump would expire them early.
pub fn short_window(context: &Context) -> Option<Duration> {
    let is_short =
        context.cluster.plan.deletion() == Some(Deletion::ShortWindow) && !context.has_clock_jumps();
    is_short.then_some(Duration::from_secs(10))
}

/// The options of `meridian stream create`.
pub fn stream_flags(context: &Context) -> String {
    match (context.cluster.plan.deletion(), short_window(context)) {
        (Some(Deletion::Compaction), _) => "--cleanup-policy compact --max-compaction-lag 1s".to_owned(),
        (_, Some(window)) => format!("--idempotency-window {window:?}"),
        _ => String::new(),
    }
}

/// Returns at once unless the plan has trims.
pub async fn trim_during_faults(writer: &Writer<'_>, trims: &mut Trims) {
    if writer.context.cluster.plan.deletion() == Some(Deletion::Trim) {
        Box::pin(retention::trim_during_faults(writer, trims)).await;
    }
}

/// Call this after the faults. Returns whether the plan lets it delete all events before `end`.
pub async fn delete_before(writer: &Writer<'_>, end: &Cursor) -> Result<bool, Violation> {
    let (context, region) = (writer.context, writer.context.random_region());
    // A wrong clock delays expiry, and an origin retains its events for a lost region.
    let can_expire = !context.has_clock_jumps() && !context.cluster.lost_region.initialized();
    match context.cluster.plan.deletion() {
        Some(Deletion::Trim) => {
            let admin = writer.clients[region].admin();
            Box::pin(admin.trim_stream(&writer.stream, end)).await.map_err(|error| {
                Invariant::Progress.violated(format!("cannot trim {} in {region}: {error}", writer.stream))
            })?;
        }
        Some(Deletion::Expiry) if can_expire => {
            let args = format!("stream update {} --retention {MAX_AGE:?} --yes", writer.stream);
            context.command(region, &args).await?;
            sleep(MAX_AGE + EXPIRY_MARGIN).await;
        }
        _ => return Ok(false),
    }
    writer.trace("all events deleted", region);
    Ok(true)
}
