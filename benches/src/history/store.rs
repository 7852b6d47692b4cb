//! Runs SeaweedFS on loopback, and measures its own download rate.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Instant;

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_bucket::{Bucket, BucketConfig, BucketError};
use tokio::process::Child;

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
const CONCURRENT_DOWNLOADS: [usize; 3] = [1, 4, 8];

/// The server is killed on drop.
pub struct SeaweedStore {
    process: Child,
    dir: PathBuf,
    address: SocketAddr,
    bucket: Bucket,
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
        let (mut command, addresses) = (site.command(program, &log)?, site.free_addresses(8)?);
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
        let bucket = Bucket::open(&BucketConfig {
            endpoint: Some(format!("http://{address}")),
            region: Some(S3_REGION.into()),
            credentials_file: Some(dir.join("credentials")),
            ..BucketConfig::new(BUCKET_URL.parse().expect("the URL is valid"))
        });
        bucket.put("probe", vec!["probe".into()]).await.map_err(store_error)?;
        Ok(Self { process, dir, address, bucket })
    }

    /// Returns text for `node.toml`, which ends within the `[tiering]` table.
    pub fn node_settings(&self) -> String {
        let (address, dir) = (self.address, self.dir.display());
        format!(
            "[storage]\nretention_check_every = '1s'\n\
             [tiering]\nurl = '{BUCKET_URL}/us'\nendpoint = 'http://{address}'\nregion = '{S3_REGION}'\n\
             key_file = '{dir}/master.key'\ncredentials_file = '{dir}/credentials'\nupload_within = '1s'\n"
        )
    }

    /// Downloads all objects at each concurrency, and returns the highest rate in bytes per second.
    pub async fn best_download_rate(&self) -> Result<f64, BenchError> {
        let mut best_rate = 0.0;
        for concurrency in CONCURRENT_DOWNLOADS {
            let (objects, started) = (self.bucket.list("us").await.map_err(store_error)?, Instant::now());
            let downloads =
                futures::stream::iter(&objects).map(|(name, size)| self.bucket.get_range(name, 0..*size));
            let bytes = downloads
                .buffer_unordered(concurrency)
                .try_fold(0_usize, |sum, object| async move { Ok(sum + object.len()) });
            let bytes = bytes.await.map_err(store_error)?;
            best_rate = f64::max(best_rate, bytes as f64 / started.elapsed().as_secs_f64());
        }
        Ok(best_rate)
    }

    pub async fn shutdown(mut self) -> Result<(), BenchError> {
        self.process.kill().await.map_err(wrap_io_error("stop SeaweedFS"))?;
        std::fs::remove_dir_all(&self.dir).map_err(wrap_io_error("remove the store's directory"))
    }
}
