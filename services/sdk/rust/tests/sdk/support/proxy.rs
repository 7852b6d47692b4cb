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
    cuts: Arc<AtomicU64>,
    /// The most bytes that a connection carries before it is cut. 0 means unlimited.
    max_bytes: Arc<AtomicUsize>,
    task: tokio::task::JoinHandle<()>,
}

impl CutProxy {
    pub async fn start(target: SocketAddr, seed: u64, max_bytes: usize) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let (cuts, max_bytes) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicUsize::new(max_bytes)));
        let (counter, limit) = (Arc::clone(&cuts), Arc::clone(&max_bytes));
        let task = tokio::spawn(async move {
            let mut rng = StdRng::seed_from_u64(seed);
            loop {
                let (client, _) = listener.accept().await.unwrap();
                let max_bytes = limit.load(Ordering::Relaxed);
                let budget =
                    if max_bytes == 0 { usize::MAX } else { rng.random_range(max_bytes / 20..=max_bytes) };
                let counter = Arc::clone(&counter);
                tokio::spawn(async move {
                    let Ok(server) = TcpStream::connect(target).await else { return };
                    if forward(client, server, budget).await {
                        counter.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
        });
        Self { endpoint, cuts, max_bytes, task }
    }

    pub fn cuts(&self) -> u64 {
        self.cuts.load(Ordering::Relaxed)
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
async fn forward(mut client: TcpStream, mut server: TcpStream, mut budget: usize) -> bool {
    let (mut request_buffer, mut response_buffer) = (vec![0; 16 * 1024], vec![0; 16 * 1024]);
    loop {
        let is_open = tokio::select! {
            read = client.read(&mut request_buffer) => forward_chunk(read, &request_buffer, &mut server, &mut budget).await,
            read = server.read(&mut response_buffer) => forward_chunk(read, &response_buffer, &mut client, &mut budget).await,
        };
        if !is_open {
            return budget == 0;
        }
    }
}

async fn forward_chunk(
    read: std::io::Result<usize>,
    bytes: &[u8],
    to: &mut TcpStream,
    budget: &mut usize,
) -> bool {
    let read = match read {
        Ok(read) if read > 0 => read.min(*budget),
        _ => return false,
    };
    *budget -= read;
    to.write_all(&bytes[..read]).await.is_ok() && *budget > 0
}
