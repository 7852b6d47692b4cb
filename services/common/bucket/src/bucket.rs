//! The operations on a bucket. Each has a deadline. A write that timed out may still take effect later.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{GetOptions, GetResultPayload, ObjectStore, ObjectStoreExt as _, PutMode};
use tokio::sync::{Mutex, Semaphore};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use crate::client::StoreClient;
use crate::config::{BucketConfig, BucketUrl, DEFAULT_REQUEST_TIMEOUT};
use crate::credentials::{Variables, read_variables};
use crate::directory::{delete_file, list_files};
use crate::error::{BucketError, BucketErrorKind, Fault, is_range_beyond_object};
use crate::http::upload_payload;

const CREDENTIALS_REREAD_INTERVAL: Duration = Duration::from_secs(1);
/// The number of threads that a hung network file system can block.
const MAX_CONCURRENT_DIRECTORY_OPERATIONS: usize = 16;
/// Each page of a listing has the usual deadline. The whole listing may take this many times as long.
const LISTING_DEADLINE_FACTOR: u32 = 20;

/// A finished operation, for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestOutcome {
    /// `put`, `get`, `list` or `delete`.
    pub operation: &'static str,
    /// The object bytes that a successful operation transferred.
    pub bytes: u64,
    pub error: Option<BucketErrorKind>,
}

/// A handle to a prefix of a bucket. Object names are relative to the prefix. Clones share their connections.
#[derive(Clone)]
pub struct Bucket {
    name: Arc<str>,
    root: Arc<Path>,
    source: Arc<ClientSource>,
    request_timeout: Duration,
    directory_permits: Arc<Semaphore>,
    observer: Arc<dyn Fn(&RequestOutcome) + Send + Sync>,
}

enum ClientSource {
    Fixed(StoreClient),
    Configured(Arc<BucketConfig>, Mutex<Option<CachedClient>>),
}

#[derive(Clone)]
struct CachedClient {
    client: StoreClient,
    variables: Variables,
    read_at: Instant,
}

impl ClientSource {
    /// Returns the client, after rebuilding it if the credentials have changed. A client renews a role's tokens itself.
    async fn client(&self) -> Result<StoreClient, Fault> {
        let (config, mut cache) = match self {
            Self::Fixed(client) => return Ok(client.clone()),
            Self::Configured(config, cache) => (config.clone(), cache.lock().await),
        };
        if let Some(cached) = &*cache
            && cached.read_at.elapsed() < CREDENTIALS_REREAD_INTERVAL
        {
            return Ok(cached.client.clone());
        }
        let previous = cache.clone();
        let reread = move || -> Result<CachedClient, Fault> {
            let variables =
                read_variables(&config).map_err(|detail| Fault(BucketErrorKind::Denied, detail))?;
            let client = match previous {
                Some(previous) if previous.variables == variables => previous.client,
                _ => StoreClient::new(&config, &variables)?,
            };
            Ok(CachedClient { client, variables, read_at: Instant::now() })
        };
        let current = spawn_blocking(reread).await.map_err(unavailable)??;
        Ok(cache.insert(current).client.clone())
    }
}

impl Bucket {
    /// Does no I/O: each operation reports missing credentials or a missing bucket until they are fixed.
    pub fn open(config: &BucketConfig) -> Self {
        let source = ClientSource::Configured(Arc::new(config.clone()), Mutex::new(None));
        Self::new(&config.url.to_string(), config.url.prefix(), source).with_timeout(config.request_timeout)
    }

    pub fn in_memory() -> Self {
        Self::from_store(Arc::new(InMemory::new()))
    }

    /// Wraps a store without adding retries or threads.
    pub fn from_store(store: Arc<dyn ObjectStore>) -> Self {
        Self::new(&store.to_string(), "", ClientSource::Fixed(StoreClient::Other(store)))
    }

    fn new(name: &str, prefix: &str, source: ClientSource) -> Self {
        Self {
            name: name.into(),
            root: Arc::new(Path::from(prefix)),
            source: Arc::new(source),
            request_timeout: DEFAULT_REQUEST_TIMEOUT,
            directory_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_DIRECTORY_OPERATIONS)),
            observer: Arc::new(|_: &RequestOutcome| {}),
        }
    }

    pub fn with_timeout(self, request_timeout: Duration) -> Self {
        Self { request_timeout, ..self }
    }

    /// Calls `observer` after each operation.
    pub fn with_observer(self, observer: impl Fn(&RequestOutcome) + Send + Sync + 'static) -> Self {
        Self { observer: Arc::new(observer), ..self }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Writes the concatenation of `parts`, atomically and durably.
    pub async fn put(&self, name: &str, parts: Vec<Bytes>) -> Result<(), BucketError> {
        self.put_with_mode(name, parts, PutMode::Overwrite).await
    }

    /// With `PutMode::Create`, succeeds without writing if the object exists.
    pub(crate) async fn put_with_mode(
        &self,
        name: &str,
        parts: Vec<Bytes>,
        mode: PutMode,
    ) -> Result<(), BucketError> {
        let (source, path, payload) = (self.source.clone(), self.path(name), upload_payload(parts));
        let (bytes, may_exist) = (payload.content_length(), matches!(mode, PutMode::Create));
        let request = async move {
            match source.client().await?.put(&path, payload, mode).await {
                Err(object_store::Error::AlreadyExists { .. }) if may_exist => Ok(()),
                result => result.map_err(Fault::from),
            }
        };
        self.run("put", name, |_| bytes, self.request_timeout, request.boxed()).await
    }

    /// Reads `range`. Returns fewer bytes, or none, if the object ends earlier.
    pub async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Bytes, BucketError> {
        let mut buffers = self.get_buffers(name, range).await?;
        Ok(if buffers.len() == 1 { buffers.remove(0) } else { buffers.concat::<u8>().into() })
    }

    /// Like [`Self::get_range`], but returns the received buffers without copying them.
    pub async fn get_buffers(&self, name: &str, range: Range<u64>) -> Result<Vec<Bytes>, BucketError> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let (source, path) = (self.source.clone(), self.path(name));
        let request = async move {
            match download(source.client().await?.store(), &path, range).await {
                Err(error) if is_range_beyond_object(&error) => Ok(Vec::new()),
                result => result.map_err(Fault::from),
            }
        };
        let total_bytes = |buffers: &Vec<Bytes>| buffers.iter().map(Bytes::len).sum::<usize>();
        self.run("get", name, total_bytes, self.request_timeout, request.boxed()).await
    }

    /// Returns the full names and the sizes of the objects under `dir`, sorted by name. An empty `dir` lists all.
    pub async fn list(&self, dir: &str) -> Result<Vec<(String, u64)>, BucketError> {
        self.list_at_least(dir, usize::MAX).await
    }

    /// Like [`Self::list`], but may stop after `count` objects.
    pub(crate) async fn list_at_least(
        &self,
        dir: &str,
        count: usize,
    ) -> Result<Vec<(String, u64)>, BucketError> {
        let (source, path, page_timeout) = (self.source.clone(), self.path(dir), self.request_timeout);
        let (root, directory) = (self.root.clone(), self.directory().cloned());
        let request = async move {
            let client = source.client().await?;
            if let Some(directory) = directory {
                return run_file_operation(move || list_files(&directory, path.as_ref())).await;
            }
            let (mut objects, mut sizes) = (client.store().list(Some(&path)), BTreeMap::new());
            while sizes.len() < count {
                let next =
                    timeout(page_timeout, objects.try_next()).await.map_err(|_| timed_out(page_timeout))?;
                let Some(object) = next? else { break };
                let name: Path = object.location.parts().skip(root.parts().count()).collect();
                // Cloud consoles represent a folder as an empty object.
                if object.location != path {
                    sizes.insert(name.to_string(), object.size);
                }
            }
            Ok(sizes)
        };
        let label = if dir.is_empty() { "the objects" } else { dir };
        let sizes = self
            .run("list", label, |_| 0, page_timeout.saturating_mul(LISTING_DEADLINE_FACTOR), request.boxed())
            .await?;
        Ok(sizes.into_iter().collect())
    }

    /// Deletes an object, if it exists.
    pub async fn delete(&self, name: &str) -> Result<(), BucketError> {
        let (source, path, directory) = (self.source.clone(), self.path(name), self.directory().cloned());
        let request = async move {
            let client = source.client().await?;
            if let Some(directory) = directory {
                return run_file_operation(move || delete_file(&directory, path.as_ref())).await;
            }
            match client.store().delete(&path).await.map_err(Fault::from) {
                Err(Fault(BucketErrorKind::NotFound, _)) => Ok(()),
                result => result,
            }
        };
        self.run("delete", name, |_| 0, self.request_timeout, request.boxed()).await
    }

    fn path(&self, name: &str) -> Path {
        self.root.parts().chain(Path::from(name).parts()).collect()
    }

    fn directory(&self) -> Option<&PathBuf> {
        let ClientSource::Configured(config, _) = &*self.source else { return None };
        let BucketUrl::Directory(path) = &config.url else { return None };
        Some(path)
    }

    async fn run<T: Send + 'static>(
        &self,
        operation: &'static str,
        name: &str,
        transferred_bytes: impl FnOnce(&T) -> usize + Send,
        deadline: Duration,
        request: BoxFuture<'static, Result<T, Fault>>,
    ) -> Result<T, BucketError> {
        let limited_request = async {
            if self.directory().is_none() {
                return request.await;
            }
            // A file operation cannot be cancelled, so it keeps its permit beyond the deadline.
            let permit = self.directory_permits.clone().acquire_owned().await.map_err(unavailable)?;
            let task = tokio::spawn(async move {
                let _permit = permit;
                request.await
            });
            task.await.map_err(unavailable)?
        };
        let result = timeout(deadline, limited_request).await.unwrap_or_else(|_| Err(timed_out(deadline)));
        let error = result.as_ref().err().map(|fault| fault.0);
        let bytes = result.as_ref().map_or(0, transferred_bytes) as u64;
        (self.observer)(&RequestOutcome { operation, bytes, error });
        result.map_err(|fault| fault.into_error(&self.name, format!("{operation} {name}")))
    }
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Bucket").field(&self.name).finish()
    }
}

async fn download(
    store: &dyn ObjectStore,
    path: &Path,
    range: Range<u64>,
) -> object_store::Result<Vec<Bytes>> {
    let response = store.get_opts(path, GetOptions::new().with_range(Some(range))).await?;
    // As a stream, a file would be read in many small pieces.
    if matches!(response.payload, GetResultPayload::File(..)) {
        return Ok(vec![response.bytes().await?]);
    }
    response.into_stream().try_collect().await
}

async fn run_file_operation<T: Send + 'static>(
    operation: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Fault> {
    spawn_blocking(operation).await.map_err(unavailable)?.map_err(unavailable)
}

fn unavailable(error: impl fmt::Display) -> Fault {
    Fault(BucketErrorKind::Unavailable, error.to_string())
}

fn timed_out(deadline: Duration) -> Fault {
    Fault(BucketErrorKind::TimedOut, format!("the request timed out after {} s", deadline.as_secs_f64()))
}
