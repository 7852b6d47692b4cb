//! Identifies the Kafka consumers that receive notices: errors that report a gap, or a stalled or skipped transaction.

mod gaps;
mod sent_notice;
mod transactions;

use std::net::IpAddr;
use std::sync::Arc;

use kafka_protocol::protocol::StrBytes;
use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) use self::gaps::ReportedGap;
use self::gaps::{GapNoticeMap, KnownGaps};
use self::transactions::{SentNoticesByLane, StalledTransactionNotices};
use crate::client_library::ClientLibrary;

/// Client ids are truncated to this length before they are compared.
const MAX_CLIENT_ID_BYTES: usize = 128;

/// The address and the client id.
type ClientKey = (Option<IpAddr>, Vec<u8>);

#[derive(Default)]
struct NodeNoticeStore {
    gap_notices: Mutex<GapNoticeMap>,
    transaction_notices: Mutex<StalledTransactionNotices>,
}

/// Lives as long as its connection.
#[derive(Default)]
struct ConnectionNotices {
    /// `None` if the client may look up offsets on another connection, so that the node must hold its gap notices.
    gap_notices: Option<Mutex<GapNoticeMap>>,
    /// Set if the connection holds its gap notices although the client may look up offsets on another one.
    known_gaps: Option<Mutex<KnownGaps>>,
    transaction_notices: Mutex<SentNoticesByLane>,
    opened_at: Option<Instant>,
}

/// A handle through which one client uses the node's notices.
#[derive(Clone, Default)]
pub(crate) struct Notices {
    node_notices: Arc<NodeNoticeStore>,
    connection: Arc<ConnectionNotices>,
    client_address: Option<IpAddr>,
    client_id: StrBytes,
}

impl Notices {
    /// Returns a handle for a new connection.
    pub fn for_connection(&self, library: ClientLibrary, gap_resets_per_connection: bool) -> Self {
        let connection = ConnectionNotices {
            gap_notices: (gap_resets_per_connection || library.uses_one_connection()).then(Mutex::default),
            known_gaps: (gap_resets_per_connection && !library.uses_one_connection()).then(Mutex::default),
            transaction_notices: Mutex::default(),
            opened_at: Some(Instant::now()),
        };
        Self { connection: Arc::new(connection), ..self.clone() }
    }

    /// Returns a handle that records and returns only the notices of the given client.
    pub fn for_client(&self, address: IpAddr, client_id: StrBytes) -> Self {
        Self { client_address: Some(address), client_id, ..self.clone() }
    }

    fn client_key(&self) -> ClientKey {
        (self.client_address, self.client_id.as_str().bytes().take(MAX_CLIENT_ID_BYTES).collect())
    }
}

#[cfg(test)]
mod tests_support {
    use std::net::Ipv4Addr;

    use meridian_types::{Lane, Partition, StreamId};

    use super::*;
    use crate::fake::LOCAL_ORIGIN;

    pub const LANE: Lane = Lane { stream: StreamId(1), partition: Partition(0), origin: LOCAL_ORIGIN };

    pub fn connect(node: &Notices, software_name: &str, id: &'static str) -> Notices {
        node.for_connection(ClientLibrary::from_software_name(software_name), false)
            .for_client(Ipv4Addr::LOCALHOST.into(), StrBytes::from_static_str(id))
    }
}
