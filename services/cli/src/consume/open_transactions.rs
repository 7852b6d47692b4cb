//! Tells the user when `meridian consume` is waiting for an open transaction to finish. The wait can take minutes, and
//! would otherwise look as if the nodes were unresponsive.

use std::time::Duration;

use meridian_ingest::event_json::RegionNames;
use meridian_sdk::Client;
use meridian_types::{Cursor, Lane, Offset};

use crate::region_names::region_names;

/// How long to wait before reporting open transactions. Most finish sooner and need no notice.
const OPEN_TRANSACTION_NOTICE_DELAY: Duration = Duration::from_secs(2);

/// Awaits `read_future`. Meanwhile, if `end_cursor` is set, prints the open transactions that keep the read from
/// reaching that cursor.
pub(super) async fn await_reporting_open_transactions<T>(
    client: &Client,
    stream: &str,
    end_cursor: Option<&Cursor>,
    read_future: impl Future<Output = T>,
) -> T {
    let mut read_future = std::pin::pin!(read_future);
    if let Some(end_cursor) = end_cursor {
        tokio::select! {
            biased;
            result = &mut read_future => return result,
            () = Box::pin(print_blocking_transactions(client, stream, end_cursor)) => {}
        }
    }
    read_future.await
}

async fn print_blocking_transactions(client: &Client, stream: &str, end_cursor: &Cursor) {
    tokio::time::sleep(OPEN_TRANSACTION_NOTICE_DELAY).await;
    // Ignore errors: the read itself reports unreachable nodes.
    let open_transactions = client.open_transactions(stream).await.unwrap_or_default();
    if open_transactions.is_empty() {
        return;
    }
    let regions = region_names(&client.admin()).await.unwrap_or_default();
    for line in format_open_transaction_notices(&open_transactions, end_cursor, &regions) {
        eprintln!("meridian: {line}");
    }
}

/// Returns one message for each open transaction that started before `end_cursor`.
fn format_open_transaction_notices(
    open_transactions: &[(Lane, Offset)],
    end_cursor: &Cursor,
    regions: &RegionNames,
) -> Vec<String> {
    let blocking_transactions = open_transactions
        .iter()
        .filter(|(lane, first_offset)| *first_offset < end_cursor.next(lane.origin, lane.partition));
    let lines = blocking_transactions.map(|(Lane { partition, origin, .. }, first_offset)| {
        let region = regions.get(&origin.region).cloned().unwrap_or_else(|| origin.to_string());
        format!(
            "waiting for an open transaction in partition {partition} from {region} (first offset \
             {first_offset}). Reading resumes when the producer commits or aborts, or when \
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
        let mut end_cursor = Cursor::start(stream);
        let open_transactions = [(0, 10), (1, 9)].map(|(partition, first_offset)| {
            end_cursor.set(origin, Partition(partition), Offset(10));
            (Lane { stream, partition: Partition(partition), origin }, Offset(first_offset))
        });
        let regions: RegionNames = [(RegionId(1), "us".to_owned())].into();
        let lines = format_open_transaction_notices(&open_transactions, &end_cursor, &regions);
        assert_eq!(lines.len(), 1, "{lines:?}");
        assert!(lines[0].contains("open transaction in partition 1 from us (first offset 9)"), "{lines:?}");
    }
}
