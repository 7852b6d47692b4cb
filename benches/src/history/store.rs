//! Runs SeaweedFS on loopback, and measures its own download rate, directly or through a simulated network link.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_bucket::{Bucket, BucketConfig, BucketError};
use parking_lot::Mutex;
use rustix::process::setpriority_process;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Child;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::{BenchError, wrap_io_error};
use crate::site::{RegionSite, wait_until_listening};
use crate::tools::{crate_dir, run_fetch_script};

/// SeaweedFS creates the bucket with its first object.
const BUCKET_URL: &str = "s3://benchmark";
const S3_REGION: &str = "us-east-1";
const CREDENTIALS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "benchmark"), ("AWS_SECRET_ACCESS_KEY", "benchmark")];
const SERVER_ARGS: &str = "server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -filer -s3 \
    -s3.port.iceberg=0 -s3.localSocket=s3.sock -filer.localSocket=filer.sock \
    -volume.max=100 -volume.minFreeSpace=10MiB -master.volumeSizeLimitMB=1024";
pub const CONCURRENT_DOWNLOADS: [usize; 2] = [2, 8];
pub const LINK_DESCRIPTION: &str = "1 Gbit/s and 20 ms";
const LINK_TIME_PER_BYTE: Duration = Duration::from_nanos(8);
const LINK_REQUEST_DELAY: Duration = Duration::from_millis(20);
/// How much idle time the link may make up for. This compensates for the resolution of timers.
const LINK_BURST: Duration = Duration::from_millis(4);
const LINK_BUFFER_BYTES: usize = 256 << 10;
/// The priority of the store, the link and the reader, which would not use a node's CPUs in production.
const REMOTE_NICE_VALUE: i32 = 19;

pub static LOW_PRIORITY_RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let lower_priority =
        || setpriority_process(None, REMOTE_NICE_VALUE).expect("lowering needs no privilege");
    Builder::new_multi_thread()
        .enable_all()
        .on_thread_start(lower_priority)
        .build()
        .expect("threads can start")
});

/// The server is killed on drop.
pub struct SeaweedStore {
    process: Child,
    dir: PathBuf,
    pub address: SocketAddr,
    links: JoinSet<std::io::Result<()>>,
}

fn store_error(error: BucketError) -> BenchError {
    BenchError::other(format!("SeaweedFS: {error}"))
}

impl SeaweedStore {
    pub async fn start(dir: PathBuf) -> Result<Self, BenchError> {
        let program = run_fetch_script(&crate_dir().join("../infra/object-store/fetch.sh"))?;
        std::fs::create_dir_all(&dir).map_err(wrap_io_error("create the store's directory"))?;
        let credentials = CREDENTIALS.map(|(name, value)| format!("{name}={value}\n")).concat();
        for (name, text) in [("credentials", credentials), ("master.key", "A".repeat(43) + "=")] {
            std::fs::write(dir.join(name), text)
                .and_then(|()| {
                    std::fs::set_permissions(dir.join(name), std::fs::Permissions::from_mode(0o600))
                })
                .map_err(wrap_io_error(format!("write the store's {name}")))?;
        }
        let (site, log) = (RegionSite::on_loopback("us"), dir.join("log"));
        let (mut command, addresses) = (site.command("nice", &log)?, site.free_addresses(8)?);
        command.arg(format!("-n{REMOTE_NICE_VALUE}")).arg(program).arg("-logtostderr=true");
        command.args(SERVER_ARGS.split_whitespace()).envs(CREDENTIALS).current_dir(&dir);
        for (service, pair) in ["s3", "master", "volume", "filer"].iter().zip(addresses.chunks(2)) {
            command.args([
                format!("-{service}.port={}", pair[0].port()),
                format!("-{service}.port.grpc={}", pair[1].port()),
            ]);
        }
        let (mut process, address) =
            (command.spawn().map_err(wrap_io_error("start SeaweedFS"))?, addresses[0]);
        wait_until_listening((address.ip(), address.port()), &mut process, &log, DEFAULT_STEP_TIMEOUT)
            .await?;
        let store = Self { process, dir, address, links: JoinSet::new() };
        store.bucket(address).put("probe", vec!["probe".into()]).await.map_err(store_error)?;
        Ok(store)
    }

    /// Returns the address of a proxy that delays requests, and limits the total rate of responses.
    pub fn start_link(&mut self) -> std::io::Result<SocketAddr> {
        let listener = std::net::TcpListener::bind((self.address.ip(), 0))?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        self.links.spawn_on(serve_link(listener, self.address), LOW_PRIORITY_RUNTIME.handle());
        Ok(address)
    }

    fn bucket(&self, address: SocketAddr) -> Bucket {
        Bucket::open(&BucketConfig {
            endpoint: Some(format!("http://{address}")),
            region: Some(S3_REGION.into()),
            credentials_file: Some(self.dir.join("credentials")),
            ..BucketConfig::new(BUCKET_URL.parse().expect("the URL is valid"))
        })
    }

    /// Returns text for `node.toml`, which ends within the `[tiering]` table.
    pub fn node_settings(&self, address: SocketAddr) -> String {
        let dir = self.dir.display();
        format!(
            "[storage]\nretention_check_every = '1s'\n\
             [tiering]\nurl = '{BUCKET_URL}/us'\nendpoint = 'http://{address}'\nregion = '{S3_REGION}'\n\
             key_file = '{dir}/master.key'\ncredentials_file = '{dir}/credentials'\nupload_within = '1s'\n"
        )
    }

    /// Downloads and discards all objects, and returns the bytes per second.
    pub async fn download_rate(&self, address: SocketAddr, concurrency: usize) -> Result<f64, BenchError> {
        let bucket = self.bucket(address);
        let (objects, started) = (bucket.list("us").await.map_err(store_error)?, Instant::now());
        let downloads =
            futures::stream::iter(&objects).map(|(name, size)| bucket.get_buffers(name, 0..*size));
        downloads
            .buffer_unordered(concurrency)
            .map_ok(drop)
            .try_collect::<()>()
            .await
            .map_err(store_error)?;
        Ok(objects.iter().map(|(_, size)| *size).sum::<u64>() as f64 / started.elapsed().as_secs_f64())
    }

    pub async fn shutdown(mut self) -> Result<(), BenchError> {
        self.process.kill().await.map_err(wrap_io_error("stop SeaweedFS"))?;
        std::fs::remove_dir_all(&self.dir).map_err(wrap_io_error("remove the store's directory"))
    }
}

async fn serve_link(listener: std::net::TcpListener, store: SocketAddr) -> std::io::Result<()> {
    let (listener, busy_until) = (TcpListener::from_std(listener)?, Arc::new(Mutex::new(Instant::now())));
    loop {
        let (mut client, _) = listener.accept().await?;
        let (mut server, busy_until) = (TcpStream::connect(store).await?, busy_until.clone());
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let reserve_link = move |bytes: u32| {
            let mut busy_until = busy_until.lock();
            *busy_until = (Instant::now() - LINK_BURST).max(*busy_until) + LINK_TIME_PER_BYTE * bytes;
            *busy_until
        };
        tokio::spawn(async move {
            let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
            tokio::select! {
                () = relay(from_client, to_server, |_| Instant::now() + LINK_REQUEST_DELAY) => {}
                () = relay(from_server, to_client, reserve_link) => {}
            }
        });
    }
}

/// Copies until either side closes. `arrival_time` gets the size of each read.
async fn relay(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, arrival_time: impl Fn(u32) -> Instant) {
    let mut buffer = vec![0_u8; LINK_BUFFER_BYTES];
    while let Ok(bytes @ 1..) = from.read(&mut buffer).await {
        let arrives_at = arrival_time(bytes as u32);
        if arrives_at > Instant::now() {
            sleep_until(arrives_at).await;
        }
        if to.write_all(&buffer[..bytes]).await.is_err() {
            return;
        }
    }
}
