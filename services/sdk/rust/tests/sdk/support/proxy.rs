//! A TCP proxy that cuts each connection after a random number of bytes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

pub struct CutProxy {
    pub endpoint: String,
    cut_connection_count: Arc<AtomicU64>,
    /// The most bytes that a connection carries before it is cut. 0 means unlimited.
    max_bytes: Arc<AtomicUsize>,
    task: tokio::task::JoinHandle<()>,
}

impl CutProxy {
    pub async fn start(target: SocketAddr, seed: u64, max_bytes: usize) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let (cut_connection_count, max_bytes) =
            (Arc::new(AtomicU64::new(0)), Arc::new(AtomicUsize::new(max_bytes)));
        let (shared_cut_count, limit) = (Arc::clone(&cut_connection_count), Arc::clone(&max_bytes));
        let task = tokio::spawn(async move {
            let mut rng = StdRng::seed_from_u64(seed);
            loop {
                let (client, _) = listener.accept().await.unwrap();
                let max_bytes = limit.load(Ordering::Relaxed);
                let remaining_bytes =
                    if max_bytes == 0 { usize::MAX } else { rng.random_range(max_bytes / 20..=max_bytes) };
                let shared_cut_count = Arc::clone(&shared_cut_count);
                tokio::spawn(async move {
                    let Ok(server) = TcpStream::connect(target).await else { return };
                    if forward_until_cut(client, server, remaining_bytes).await {
                        shared_cut_count.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
        });
        Self { endpoint, cut_connection_count, max_bytes, task }
    }

    pub fn cut_connection_count(&self) -> u64 {
        self.cut_connection_count.load(Ordering::Relaxed)
    }

    /// Stops cutting new connections.
    pub fn heal(&self) {
        self.max_bytes.store(0, Ordering::Relaxed);
    }
}

impl Drop for CutProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Forwards both directions until either side closes or `remaining_bytes` are used. Returns `true` if the connection
/// was cut.
async fn forward_until_cut(mut client: TcpStream, mut server: TcpStream, mut remaining_bytes: usize) -> bool {
    let (mut request_buffer, mut response_buffer) = (vec![0; 16 * 1024], vec![0; 16 * 1024]);
    loop {
        let is_open = tokio::select! {
            read = client.read(&mut request_buffer) => forward_chunk(read, &request_buffer, &mut server, &mut remaining_bytes).await,
            read = server.read(&mut response_buffer) => forward_chunk(read, &response_buffer, &mut client, &mut remaining_bytes).await,
        };
        if !is_open {
            return remaining_bytes == 0;
        }
    }
}

async fn forward_chunk(
    read_result: std::io::Result<usize>,
    bytes: &[u8],
    destination: &mut TcpStream,
    remaining_bytes: &mut usize,
) -> bool {
    let read_len = match read_result {
        Ok(read_len) if read_len > 0 => read_len.min(*remaining_bytes),
        _ => return false,
    };
    *remaining_bytes -= read_len;
    destination.write_all(&bytes[..read_len]).await.is_ok() && *remaining_bytes > 0
}
