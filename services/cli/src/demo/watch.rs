//! Polls each region's stored event count and link lag during the demo.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use meridian_sdk::v1::{Link, link};
use meridian_sdk::{Client, SdkError};
use meridian_terminal::human;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::publish::AckCounters;
use super::screen::ProgressDisplay;

const REGION_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for polling one region, so that a region that is down does not delay the status of the others.
const REGION_POLL_TIMEOUT: Duration = Duration::from_millis(800);

/// Returns the number of the stream's events that the client's region stores.
pub async fn stored_event_count(client: &Client, stream: &str) -> Result<u64, SdkError> {
    let lanes = client.admin().list_lanes(stream).await?;
    Ok(lanes.iter().map(|lane| lane.end.get() - lane.start.get()).sum())
}

/// Spawns a task that polls every region twice a second until it is aborted.
pub fn spawn_region_poller(
    clients: &[Client],
    stream: &str,
    regions: &'static [&'static str],
    progress_display: Arc<ProgressDisplay>,
    ack_counters: AckCounters,
) -> JoinHandle<()> {
    let (clients, stream) = (clients.to_vec(), stream.to_owned());
    tokio::spawn(async move {
        loop {
            let status_polls = clients
                .iter()
                .map(|client| timeout(REGION_POLL_TIMEOUT, region_status_line(client, &stream)));
            let status_polls = futures::future::join_all(status_polls).await;
            let rows = regions.iter().zip(status_polls).map(|(region, result)| match result {
                Ok(Ok(text)) => format!("{region} {text}"),
                Ok(Err(_)) | Err(_) => format!("{region} is unreachable"),
            });
            let total_acked = ack_counters.iter().map(|count| count.load(Ordering::Relaxed)).sum();
            progress_display.update(total_acked, rows.collect());
            sleep(REGION_POLL_INTERVAL).await;
        }
    })
}

async fn region_status_line(client: &Client, stream: &str) -> Result<String, SdkError> {
    let stored_count = stored_event_count(client, stream).await?;
    let lag = client.admin().lag().await?;
    let link_lag_texts: Vec<_> = lag.inbound.iter().map(format_link_lag).collect();
    Ok(format!(
        "stores {:>9} events; links: {}",
        human::format_count(stored_count),
        link_lag_texts.join(", ")
    ))
}

/// Describes the lag of an inbound link.
fn format_link_lag(link: &Link) -> String {
    let from = match link.relay.as_str() {
        "" => link.origin.clone(),
        relay => format!("{} via {relay}", link.origin),
    };
    if link.state() == link::State::Connecting {
        return format!("{from} unreachable");
    }
    // The backlog of a relayed link is measured against the relay region, so the lag behind the origin may be unknown.
    let known_backlog = link.backlog.filter(|_| link.known.unwrap_or(link.relay.is_empty()));
    let Some(backlog) = known_backlog else { return format!("{from} lag unknown") };
    match backlog.events {
        0 => format!("{from} 0 behind"),
        events => {
            let age = human::format_duration(Duration::from_millis(backlog.oldest_ms));
            format!("{from} {} behind ({age})", human::format_count(events))
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::Backlog;

    use super::*;

    #[test]
    fn formats_relay_and_unknown_lag() {
        let link_with = |state, relay: &str, backlog| Link {
            origin: "eu".into(),
            relay: relay.into(),
            state: i32::from(state),
            backlog,
            ..Link::default()
        };
        let new_backlog = |events| Some(Backlog { events, oldest_ms: 2000, ..Backlog::default() });
        use link::State::{Connecting, Live};
        assert_eq!(format_link_lag(&link_with(Connecting, "", new_backlog(3))), "eu unreachable");
        assert_eq!(format_link_lag(&link_with(Live, "ap", new_backlog(0))), "eu via ap lag unknown");
        assert_eq!(
            format_link_lag(&Link { known: Some(false), ..link_with(Live, "", new_backlog(0)) }),
            "eu lag unknown"
        );
        assert!(format_link_lag(&link_with(Live, "", new_backlog(1200))).starts_with("eu 1,200 behind ("));
        assert_eq!(format_link_lag(&link_with(Live, "", None)), "eu lag unknown");
    }
}
