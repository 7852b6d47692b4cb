//! Finds a node in the client's zone for its subscriptions.
//!
//! The node is always dialled at its advertised address, because a configured endpoint may be a load balancer. It is
//! not in the node table, so it affects neither other calls nor failover.

use std::sync::Arc;
use std::time::Duration;

use meridian_wire::v1;
use parking_lot::Mutex;
use rand::seq::SliceRandom as _;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::state::NodeConnection;
use super::{Channel, Client, cluster_client, replace_url_scheme};

/// Time until the next lookup, after a lookup has found nothing or the node has failed.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);
/// How long subscriptions wait for the first lookup before they start on another node.
const FIRST_LOOKUP_WAIT: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A node in the client's zone that has answered at its advertised address.
#[derive(Clone)]
pub(crate) struct ZoneNode(Arc<NodeConnection>);

impl ZoneNode {
    pub fn channel(&self, client: &Client, credit_bytes: u64) -> Channel {
        client.channel_with_window(self.0.endpoint.clone(), &self.0.connect_error, credit_bytes)
    }
}

enum Lookup {
    DueAt(Instant),
    Running,
    Found(ZoneNode),
}

pub(crate) struct ZoneLocator {
    pub(super) zone: String,
    lookup: Mutex<Lookup>,
    first_lookup_deadline: Mutex<Option<Instant>>,
    has_looked_up: watch::Sender<bool>,
}

impl ZoneLocator {
    pub(super) fn new(zone: &str) -> Self {
        Self {
            zone: zone.to_owned(),
            lookup: Mutex::new(Lookup::DueAt(Instant::now())),
            first_lookup_deadline: Mutex::default(),
            has_looked_up: watch::Sender::new(false),
        }
    }

    /// Returns the node if one is known. Otherwise starts a lookup in the background, if one is due.
    pub fn node(self: &Arc<Self>, client: &Client) -> Option<ZoneNode> {
        let mut lookup = self.lookup.lock();
        match &*lookup {
            Lookup::Found(node) => return Some(node.clone()),
            Lookup::DueAt(due_at) if *due_at <= Instant::now() => *lookup = Lookup::Running,
            Lookup::DueAt(_) | Lookup::Running => return None,
        }
        let (locator, client) = (self.clone(), client.clone());
        tokio::spawn(async move {
            let node = find_node(&client, &locator.zone).await;
            if node.is_none() && !*locator.has_looked_up.borrow() {
                tracing::warn!(
                    "no node in zone {} is reachable; reading from any zone until one is",
                    locator.zone
                );
            }
            *locator.lookup.lock() =
                node.map_or(Lookup::DueAt(Instant::now() + LOOKUP_INTERVAL), Lookup::Found);
            locator.has_looked_up.send_replace(true);
        });
        None
    }

    /// Cancel safe.
    pub async fn wait_for_first_lookup(self: &Arc<Self>, client: &Client) {
        if self.node(client).is_none() {
            let deadline =
                *self.first_lookup_deadline.lock().get_or_insert(Instant::now() + FIRST_LOOKUP_WAIT);
            let mut has_looked_up = self.has_looked_up.subscribe();
            if !*has_looked_up.borrow_and_update() {
                let _ = timeout_at(deadline, has_looked_up.changed()).await;
            }
        }
    }

    pub fn mark_failed(&self, failed: &ZoneNode) {
        let mut lookup = self.lookup.lock();
        if matches!(&*lookup, Lookup::Found(node) if Arc::ptr_eq(&node.0, &failed.0)) {
            *lookup = Lookup::DueAt(Instant::now() + LOOKUP_INTERVAL);
        }
    }
}

async fn find_node(client: &Client, zone: &str) -> Option<ZoneNode> {
    let get_topology =
        |channel| async move { cluster_client(channel).get_topology(v1::GetTopologyRequest {}).await };
    let mut topology = client.call(client.options().attempt_timeout, get_topology).await.ok()?.value;
    // Spread the zone's clients over its nodes.
    topology.nodes.shuffle(&mut rand::rng());
    for row in &topology.nodes {
        if row.region != topology.region
            || row.zone != zone
            || row.live == Some(false)
            || row.draining == Some(true)
        {
            continue;
        }
        let address = replace_url_scheme(client.inner.state.lock().discovered_url_scheme, &row.endpoint);
        let Ok(connection) = NodeConnection::new(&address, client.options()) else { continue };
        let node = ZoneNode(Arc::new(connection));
        if let Ok(Ok(answer)) = timeout(PROBE_TIMEOUT, get_topology(node.channel(client, 0))).await
            && answer.get_ref().node == row.id
            && answer.get_ref().cluster_uuid == topology.cluster_uuid
        {
            return Some(node);
        }
    }
    None
}
