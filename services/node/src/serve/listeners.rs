//! Binds the node's listeners before anything else starts, so that an unreachable node has no side effects.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::error::ServeError;
use crate::config::NodeConfig;
use crate::peer_dialer::with_causes;
use meridian_wan::socket_buffers::widen_sending;

/// How long to wait for a listen address to be assigned to this machine.
const ADDRESS_WITHIN: Duration = Duration::from_secs(15);
const LISTEN_AGAIN: Duration = Duration::from_millis(250);

/// Listeners that are bound but not yet served.
pub(super) struct Listeners {
    pub clients: ForClients,
    pub peer: TcpListener,
    pub admin: TcpListener,
}

/// The listeners for gRPC and Kafka clients.
pub(super) struct ForClients {
    pub client: TcpListener,
    /// Empty if the Kafka listener is disabled.
    pub kafka: Vec<TcpListener>,
}

impl Listeners {
    /// Binds the configured addresses.
    ///
    /// # Errors
    /// An address is in use or is not assigned to this machine.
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

/// Also binds ::1 for a listener that is reachable at 127.0.0.1, because some Kafka clients resolve `localhost` only to
/// ::1.
async fn other_localhost(address: SocketAddr) -> Option<TcpListener> {
    if ![Ipv4Addr::LOCALHOST, Ipv4Addr::UNSPECIFIED].iter().any(|ip| address.ip() == *ip) {
        return None;
    }
    let other = SocketAddr::from((Ipv6Addr::LOCALHOST, address.port()));
    let bound = TcpListener::bind(other).await;
    // Any other error means that the machine has no IPv6, so its clients will not try it.
    if bound.as_ref().is_err_and(|error| error.kind() == ErrorKind::AddrInUse) {
        tracing::warn!(%other, "another process listens on this address, so Kafka clients that connect to localhost may reach \
         the wrong process; configure those clients with 127.0.0.1");
    }
    bound.ok()
}

/// Binds `address`, and retries while it is not yet assigned, as can happen during boot.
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

/// Waits for a listener's task to exit unexpectedly, and returns that as an error.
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
