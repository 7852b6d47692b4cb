//! A TCP proxy in front of a node's peer listener, which counts the node's traffic, slows down what the node sends, and
//! cuts its connections.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::error::{BenchError, wrap_io_error};

const COPY_BUFFER_BYTES: usize = 64 * 1024;
/// A rate-limited connection may send faster to make up for this much delay, so that late timers do not lower its rate.
const MAX_LATE_TIMER_COMPENSATION: Duration = Duration::from_millis(10);

/// A running proxy. Dropping it closes all connections.
pub struct Proxy {
    pub address: SocketAddr,
    state: Arc<ProxyState>,
    _task: JoinSet<()>,
}

#[derive(Default)]
struct ProxyState {
    bytes_from_node: AtomicU64,
    bytes_to_node: AtomicU64,
    /// The capacity of each connection. Zero means unlimited.
    max_bytes_per_sec: AtomicU64,
    disconnect_signal: Notify,
    cut_connection_count: AtomicU64,
}

impl Proxy {
    /// Starts forwarding connections to `target`, from a free port on the loopback address.
    pub async fn start(target: String) -> Result<Self, BenchError> {
        let listener =
            TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(wrap_io_error("start a proxy"))?;
        let address = listener.local_addr().map_err(wrap_io_error("start a proxy"))?;
        let (state, mut task) = (Arc::new(ProxyState::default()), JoinSet::new());
        let task_state = state.clone();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    accepted = listener.accept() => {
                        let Ok((client, _)) = accepted else { return };
                        connections.spawn(forward_connection(client, target.clone(), task_state.clone()));
                    }
                    () = task_state.disconnect_signal.notified() => {
                        task_state.cut_connection_count.fetch_add(connections.len() as u64, Relaxed);
                        connections.abort_all();
                    }
                    Some(_) = connections.join_next() => {}
                }
            }
        });
        Ok(Self { address, state, _task: task })
    }

    /// Returns the bytes that the node has sent on the connections that it accepted.
    pub fn bytes_from_node(&self) -> u64 {
        self.state.bytes_from_node.load(Relaxed)
    }

    /// Returns the bytes that the node has received on the connections that it accepted.
    pub fn bytes_to_node(&self) -> u64 {
        self.state.bytes_to_node.load(Relaxed)
    }

    /// Limits the rate at which each connection carries data from the node, like a slow network with deep buffers.
    pub fn set_bandwidth_limit(&self, bytes_per_second: Option<u64>) {
        self.state.max_bytes_per_sec.store(bytes_per_second.unwrap_or(0), Relaxed);
    }

    pub fn cut_connections(&self) {
        self.state.disconnect_signal.notify_one();
    }

    pub fn cut_connection_count(&self) -> u64 {
        self.state.cut_connection_count.load(Relaxed)
    }
}

/// Copies data in both directions until either side closes the connection.
async fn forward_connection(
    mut client: TcpStream,
    target: String,
    state: Arc<ProxyState>,
) -> std::io::Result<()> {
    let mut node = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (mut from_node, mut to_node)) = (client.split(), node.split());
    let responses = async {
        let (mut buffer, mut busy_until) = (vec![0; COPY_BUFFER_BYTES], Instant::now());
        while let bytes @ 1.. = from_node.read(&mut buffer).await? {
            if let capacity @ 1.. = state.max_bytes_per_sec.load(Relaxed) {
                let transfer_time = Duration::from_secs_f64(bytes as f64 / capacity as f64);
                busy_until = busy_until.max(Instant::now() - MAX_LATE_TIMER_COMPENSATION) + transfer_time;
                sleep_until(busy_until).await;
            }
            state.bytes_from_node.fetch_add(bytes as u64, Relaxed);
            to_client.write_all(&buffer[..bytes]).await?;
        }
        Ok::<_, std::io::Error>(())
    };
    let requests = async {
        let mut buffer = vec![0; COPY_BUFFER_BYTES];
        while let bytes @ 1.. = from_client.read(&mut buffer).await? {
            state.bytes_to_node.fetch_add(bytes as u64, Relaxed);
            to_node.write_all(&buffer[..bytes]).await?;
        }
        Ok::<_, std::io::Error>(())
    };
    tokio::select! {
        result = responses => result,
        result = requests => result,
    }
}
