//! The node's addresses: taken before anything else starts, so that a node which cannot be reached does nothing.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::error::ServeError;
use crate::config::NodeConfig;
use crate::peer_dialer::with_causes;
use meridian_wan::socket_buffers::widen_sending;

/// How long a node waits for an address of its own to be there, and how often it looks.
const ADDRESS_WITHIN: Duration = Duration::from_secs(15);
const LISTEN_AGAIN: Duration = Duration::from_millis(250);

/// Bound, and not served yet.
pub(super) struct Listeners {
    pub clients: ForClients,
    pub peer: TcpListener,
    pub admin: TcpListener,
}

/// Those at which clients come.
pub(super) struct ForClients {
    pub client: TcpListener,
    /// Empty: clients of Kafka are not listened for.
    pub kafka: Vec<TcpListener>,
}

impl Listeners {
    /// Takes the configured addresses.
    ///
    /// # Errors
    /// Somebody else has one, or this machine does not.
    pub async fn bind(config: &NodeConfig) -> Result<Self, ServeError> {
        let client = listen("client", config.listen.client).await?;
        let peer = listen("peer", config.listen.peer).await?;
        widen_sending(&peer, config.limits.link_credit());
        let admin = listen("admin", config.listen.admin).await?;
        let mut kafka = Vec::new();
        if let Some(address) = config.listen.kafka {
            kafka.push(listen("kafka", address).await?);
            kafka.extend(other_localhost(address).await);
        }
        Ok(Self { clients: ForClients { client, kafka }, peer, admin })
    }
}

/// The same port of ::1, for a listener that is reached at 127.0.0.1: some clients of Kafka take `localhost` for the first alone.
async fn other_localhost(address: SocketAddr) -> Option<TcpListener> {
    if ![Ipv4Addr::LOCALHOST, Ipv4Addr::UNSPECIFIED].iter().any(|ip| address.ip() == *ip) {
        return None;
    }
    let other = SocketAddr::from((Ipv6Addr::LOCALHOST, address.port()));
    let bound = TcpListener::bind(other).await;
    // Any other error: this machine has no IPv6, and its clients try none.
    if bound.as_ref().is_err_and(|error| error.kind() == ErrorKind::AddrInUse) {
        tracing::warn!(%other, "another process listens on this address, so Kafka clients that connect to localhost may reach \
         the wrong process; configure those clients with 127.0.0.1");
    }
    bound.ok()
}

/// An address may come late, as when a machine boots.
async fn listen(listener: &'static str, address: SocketAddr) -> Result<TcpListener, ServeError> {
    let begun = Instant::now();
    let mut said = false;
    loop {
        match TcpListener::bind(address).await {
            Err(error) if error.kind() == ErrorKind::AddrNotAvailable && begun.elapsed() < ADDRESS_WITHIN => {
                if !std::mem::replace(&mut said, true) {
                    tracing::warn!(listener, %address, "the address is not assigned to this machine yet; waiting for it");
                }
                tokio::time::sleep(LISTEN_AGAIN).await;
            }
            bound => return bound.map_err(|source| ServeError::Listen { listener, address, source }),
        }
    }
}

/// Waits for the end of a listener's task, which nobody asked for.
pub(super) async fn ended<T, E: std::error::Error>(
    listener: &'static str,
    task: &mut JoinHandle<Result<T, E>>,
) -> ServeError {
    let why = match task.await {
        Ok(Ok(_)) => "it stopped unexpectedly".to_owned(),
        Ok(Err(error)) => with_causes(&error),
        Err(error) => error.to_string(),
    };
    ServeError::Server(format!("the {listener} listener: {why}"))
}
