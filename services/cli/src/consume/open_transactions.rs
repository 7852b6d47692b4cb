//! Reports open transactions that block a read up to an end offset. The wait can take minutes and would otherwise look
//! like unresponsive nodes.

use std::time::Duration;

use meridian_ingest::event_json::RegionNames;
use meridian_sdk::Client;
use meridian_types::{Cursor, Lane, Offset};

use crate::region_names::region_names;

/// How long to wait before reporting open transactions. Most finish sooner and need no notice.
const REPORT_DELAY: Duration = Duration::from_secs(2);

/// Awaits `read_future`. Meanwhile, if `end_cursor` is set, prints the open transactions that keep the read from
/// reaching it.
pub(super) async fn with_reporting<T>(
    client: &Client,
    stream: &str,
    end: Option<&Cursor>,
    reading: impl Future<Output = T>,
) -> T {
    let mut reading = std::pin::pin!(reading);
    if let Some(end) = end {
        tokio::select! {
            biased;
            result = &mut reading => return result,
            () = Box::pin(report(client, stream, end)) => {}
        }
    }
    reading.await
}

async fn report(client: &Client, stream: &str, end: &Cursor) {
    tokio::time::sleep(REPORT_DELAY).await;
    // Ignore errors: the read itself reports unreachable nodes.
    let open = client.open_transactions(stream).await.unwrap_or_default();
    if open.is_empty() {
        return;
    }
    let regions = region_names(&client.admin()).await.unwrap_or_default();
    for line in format_notices(&open, end, &regions) {
        eprintln!("meridian: {line}");
    }
}

/// Returns one message for each open transaction that started before `end_cursor`.
fn format_notices(open: &[(Lane, Offset)], end: &Cursor, regions: &RegionNames) -> Vec<String> {
    let blocking = open.iter().filter(|(lane, first)| *first < end.next(lane.origin, lane.partition));
    let lines = blocking.map(|(Lane { partition, origin, .. }, first)| {
        let region = regions.get(&origin.region).cloned().unwrap_or_else(|| origin.to_string());
        format!(
            "waiting for an open transaction in partition {partition} from {region} (first offset \
             {first}). Reading resumes when the producer commits or aborts, or when \
             transaction.timeout.ms expires"
        )
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, Partition, RegionId, StreamId};

    use super::*;

    #[test]
    fn reports_only_transactions_before_end_offset() {
        let (stream, origin) = (StreamId(7), Origin::first(RegionId(1)));
        let mut end = Cursor::start(stream);
        let open = [(0, 10), (1, 9)].map(|(partition, first)| {
            end.set(origin, Partition(partition), Offset(10));
            (Lane { stream, partition: Partition(partition), origin }, Offset(first))
        });
        let regions: RegionNames = [(RegionId(1), "us".to_owned())].into();
        let lines = format_notices(&open, &end, &regions);
        assert_eq!(lines.len(), 1, "{lines:?}");
        assert!(lines[0].contains("open transaction in partition 1 from us (first offset 9)"), "{lines:?}");
    }
}
