//! Polls each region's stored event count and link lag during the demo.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use meridian_sdk::v1::{Link, link};
use meridian_sdk::{Client, SdkError};
use meridian_terminal::human;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::publish::Acked;
use super::screen::Screen;

const EVERY: Duration = Duration::from_millis(500);
/// Keeps a region that is down from delaying the status of the others.
const ANSWER_WITHIN: Duration = Duration::from_millis(800);

/// Returns the number of the stream's events that the client's region stores.
pub async fn held(client: &Client, stream: &str) -> Result<u64, SdkError> {
    let lanes = client.admin().list_lanes(stream).await?;
    Ok(lanes.iter().map(|lane| lane.end.get() - lane.start.get()).sum())
}

/// Spawns a task that polls every region twice a second until it is aborted.
pub fn start(
    clients: &[Client],
    stream: &str,
    regions: &'static [&'static str],
    screen: Arc<Screen>,
    acked: Acked,
) -> JoinHandle<()> {
    let (clients, stream) = (clients.to_vec(), stream.to_owned());
    tokio::spawn(async move {
        loop {
            let looks = clients.iter().map(|client| timeout(ANSWER_WITHIN, look(client, &stream)));
            let looks = futures::future::join_all(looks).await;
            let rows = regions.iter().zip(looks).map(|(region, look)| match look {
                Ok(Ok(text)) => format!("{region} {text}"),
                Ok(Err(_)) | Err(_) => format!("{region} is unreachable"),
            });
            let total = acked.iter().map(|count| count.load(Ordering::Relaxed)).sum();
            screen.show(total, rows.collect());
            sleep(EVERY).await;
        }
    })
}

async fn look(client: &Client, stream: &str) -> Result<String, SdkError> {
    let held = held(client, stream).await?;
    let lag = client.admin().lag().await?;
    let links: Vec<_> = lag.inbound.iter().map(behind).collect();
    Ok(format!("stores {:>9} events; links: {}", human::count(held), links.join(", ")))
}

/// Describes the lag of an inbound link.
fn behind(link: &Link) -> String {
    let from = match link.relay.as_str() {
        "" => link.origin.clone(),
        relay => format!("{} via {relay}", link.origin),
    };
    if link.state() == link::State::Connecting {
        return format!("{from} unreachable");
    }
    // A relayed link only knows how much the relay region has.
    let known = link.backlog.filter(|_| link.known.unwrap_or(link.relay.is_empty()));
    let Some(backlog) = known else { return format!("{from} lag unknown") };
    match backlog.events {
        0 => format!("{from} 0 behind"),
        events => {
            let age = human::time(Duration::from_millis(backlog.oldest_ms));
            format!("{from} {} behind ({age})", human::count(events))
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::Backlog;

    use super::*;

    #[test]
    fn a_link_says_through_whom_and_what_it_does_not_know() {
        let link = |state, relay: &str, backlog| Link {
            origin: "eu".into(),
            relay: relay.into(),
            state: i32::from(state),
            backlog,
            ..Link::default()
        };
        let backlog = |events| Some(Backlog { events, oldest_ms: 2000, ..Backlog::default() });
        use link::State::{Connecting, Live};
        assert_eq!(behind(&link(Connecting, "", backlog(3))), "eu unreachable");
        assert_eq!(behind(&link(Live, "ap", backlog(0))), "eu via ap lag unknown");
        assert_eq!(behind(&Link { known: Some(false), ..link(Live, "", backlog(0)) }), "eu lag unknown");
        assert!(behind(&link(Live, "", backlog(1200))).starts_with("eu 1,200 behind ("));
        assert_eq!(behind(&link(Live, "", None)), "eu lag unknown");
    }
}
