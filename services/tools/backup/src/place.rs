//! A backup location: a directory or an S3-compatible store. Objects are written atomically and never modified.

use std::path::Path as FilePath;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{GetOptions, GetRange, ObjectStore, ObjectStoreExt as _, PutMode, PutOptions, PutPayload};

use crate::BackupError;
use crate::s3::S3Settings;

const S3: &str = "s3://";
/// Uploads are split into chunks of this size, so that a slow connection still shows progress.
const CHUNK: usize = 128 * 1024;
/// An entry that a file system may create in an otherwise empty directory.
const NOT_OURS: &str = "lost+found";

/// A handle to a backup location. Clones share the same store.
#[derive(Clone)]
pub struct Place {
    store: Arc<dyn ObjectStore>,
    /// The prefix of all object names.
    root: Path,
    name: Arc<str>,
}

impl Place {
    /// Opens a directory, or `s3://BUCKET/PREFIX` configured by the `AWS_…` variables. `idle_timeout` limits how long
    /// the store may be unresponsive.
    ///
    /// # Errors
    /// If `text` is neither, or there are no credentials for the store.
    pub fn new(text: &str, patience: Duration) -> Result<Self, BackupError> {
        match text.strip_prefix(S3) {
            Some(rest) => Self::s3(text, rest, patience),
            None if text.contains("://") => {
                let message =
                    format!("unsupported backup location {text}: expected a directory or {S3}BUCKET/PREFIX");
                Err(BackupError::Input(message))
            }
            None => Self::folder(text),
        }
    }

    /// Creates the directory if `text` names one that does not exist.
    ///
    /// # Errors
    /// If the directory cannot be created.
    pub fn make(text: &str) -> Result<(), BackupError> {
        if text.contains("://") {
            return Ok(());
        }
        Self::check_no_file(text)?;
        let failed = |error| BackupError::Input(format!("cannot create directory {text}: {error}"));
        std::fs::create_dir_all(text).map_err(failed)
    }

    fn check_no_file(text: &str) -> Result<(), BackupError> {
        if FilePath::new(text).is_file() {
            return Err(BackupError::Input(format!(
                "{text} is a file: specify the directory that contains the backups"
            )));
        }
        Ok(())
    }

    fn folder(text: &str) -> Result<Self, BackupError> {
        Self::check_no_file(text)?;
        if !FilePath::new(text).is_dir() {
            return Err(BackupError::Input(format!("directory {text} does not exist")));
        }
        let store = LocalFileSystem::new_with_prefix(text)
            .map_err(|error| BackupError::store(text, "open the directory".to_owned(), &error))?;
        // Remove a deleted stream's directory together with its last file.
        let store = store.with_fsync(true).with_automatic_cleanup(true);
        Ok(Self { store: Arc::new(store), root: Path::default(), name: text.into() })
    }

    fn s3(text: &str, rest: &str, patience: Duration) -> Result<Self, BackupError> {
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let root = Path::parse(prefix.trim_matches('/'))
            .map_err(|error| BackupError::Input(format!("{text}: {error}")))?;
        if bucket.is_empty() {
            return Err(BackupError::Input(format!(
                "{text} does not specify a bucket: expected {S3}BUCKET/PREFIX"
            )));
        }
        let store = S3Settings::from_env().client(bucket, patience);
        let store = store.map_err(|error| BackupError::Input(format!("{text}: {error}")))?;
        Ok(Self { store: Arc::new(store), root, name: text.into() })
    }

    /// Returns the location as the user specified it.
    pub fn name(&self) -> &str {
        &self.name
    }

    fn path(&self, name: &str) -> Path {
        self.root.parts().chain(Path::from(name).parts()).collect()
    }

    fn failed(&self, doing: &str, name: &str) -> impl Fn(object_store::Error) -> BackupError {
        move |error| BackupError::store(&self.name, format!("{doing} {name}"), &error)
    }

    /// Reads an object, or returns `None` if it does not exist.
    pub(crate) async fn read(&self, name: &str) -> Result<Option<Bytes>, BackupError> {
        let read = async { self.store.get(&self.path(name)).await?.bytes().await };
        match read.await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed("read", name)(error)),
        }
    }

    /// Reads up to `bytes` bytes from the start of an existing object.
    pub(crate) async fn read_start(&self, name: &str, bytes: u64) -> Result<Bytes, BackupError> {
        let options = GetOptions { range: Some(GetRange::Bounded(0..bytes)), ..GetOptions::default() };
        let read = async { self.store.get_opts(&self.path(name), options).await?.bytes().await };
        read.await.map_err(self.failed("read", name))
    }

    /// Writes a content-addressed object, so writing it twice is harmless.
    pub(crate) async fn write(&self, name: &str, parts: Vec<Bytes>) -> Result<(), BackupError> {
        let payload = PutPayload::from_iter(parts.into_iter().flat_map(chunks));
        self.store.put(&self.path(name), payload).await.map(drop).map_err(self.failed("write", name))
    }

    /// Creates an object. Returns `false` if it already exists with different content.
    pub(crate) async fn write_new(&self, name: &str, bytes: Bytes) -> Result<bool, BackupError> {
        let payload = PutPayload::from_iter(chunks(bytes.clone()));
        match self.store.put_opts(&self.path(name), payload, PutOptions::from(PutMode::Create)).await {
            Ok(_) => Ok(true),
            // An interrupted attempt of this call may have written it.
            Err(object_store::Error::AlreadyExists { .. }) => Ok(self.read(name).await? == Some(bytes)),
            Err(error) => Err(self.failed("write", name)(error)),
        }
    }

    /// Removes objects. A missing object is not an error, because another process may have removed it.
    pub(crate) async fn remove(&self, names: impl Iterator<Item = String>) -> Result<(), BackupError> {
        let paths: Vec<_> = names.map(|name| Ok(self.path(&name))).collect();
        let mut removed = self.store.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = removed.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(self.failed("delete", "old backups")(error)),
            }
        }
        Ok(())
    }

    /// Lists the objects under a directory, with their relative names and sizes.
    pub(crate) async fn list(&self, folder: &str) -> Result<Vec<(String, u64)>, BackupError> {
        let folder_path = self.path(folder);
        let named = |meta: object_store::ObjectMeta| {
            let below: Vec<String> =
                meta.location.prefix_match(&folder_path)?.map(|part| part.as_ref().to_owned()).collect();
            Some((below.join("/"), meta.size))
        };
        let listed = self.store.list(Some(&folder_path)).try_filter_map(|meta| async { Ok(named(meta)) });
        listed.try_collect().await.map_err(self.failed("list", folder))
    }

    /// Returns the name of any entry in the location, or `None` if it is empty.
    pub(crate) async fn any(&self) -> Result<Option<String>, BackupError> {
        let root = (!self.root.is_root()).then_some(&self.root);
        let found = self.store.list_with_delimiter(root).await.map_err(self.failed("list", "it"))?;
        let names = found.objects.iter().map(|meta| &meta.location).chain(&found.common_prefixes);
        let names = names.filter_map(|path| path.filename());
        Ok(names.filter(|name| *name != NOT_OURS).map(str::to_owned).next())
    }
}

fn chunks(mut bytes: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || (!bytes.is_empty()).then(|| bytes.split_to(bytes.len().min(CHUNK))))
}
