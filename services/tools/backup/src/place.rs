//! Where backups are: a folder, or an S3-compatible store. Objects are written whole or not at all, and never changed.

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

/// What an S3 store is called by.
const S3: &str = "s3://";
/// What a connection takes at once: so a slow one is seen to move.
const CHUNK: usize = 128 * 1024;
/// What a file system may have in an empty folder.
const NOT_OURS: &str = "lost+found";

/// Where backups are. Clones share it.
#[derive(Clone)]
pub struct Place {
    store: Arc<dyn ObjectStore>,
    /// What the names of all objects begin with.
    root: Path,
    name: Arc<str>,
}

impl Place {
    /// A folder, or `s3://BUCKET/PREFIX` with what the variables `AWS_…` say. `patience`: for how long a store may be silent.
    ///
    /// # Errors
    /// It names neither, or there is no key for the store.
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

    /// Makes the folder, if it is one that is not there.
    ///
    /// # Errors
    /// It cannot be made.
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
        // A deleted stream's folder goes with its last file.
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

    /// As it was given.
    pub fn name(&self) -> &str {
        &self.name
    }

    fn path(&self, name: &str) -> Path {
        self.root.parts().chain(Path::from(name).parts()).collect()
    }

    fn failed(&self, doing: &str, name: &str) -> impl Fn(object_store::Error) -> BackupError {
        move |error| BackupError::store(&self.name, format!("{doing} {name}"), &error)
    }

    /// Reads an object; none: it is not there.
    pub(crate) async fn read(&self, name: &str) -> Result<Option<Bytes>, BackupError> {
        let read = async { self.store.get(&self.path(name)).await?.bytes().await };
        match read.await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed("read", name)(error)),
        }
    }

    /// Reads so many bytes of an object that is there, or all if it has fewer.
    pub(crate) async fn read_start(&self, name: &str, bytes: u64) -> Result<Bytes, BackupError> {
        let options = GetOptions { range: Some(GetRange::Bounded(0..bytes)), ..GetOptions::default() };
        let read = async { self.store.get_opts(&self.path(name), options).await?.bytes().await };
        read.await.map_err(self.failed("read", name))
    }

    /// Writes an object whose name says what is in it: so to write it twice changes nothing.
    pub(crate) async fn write(&self, name: &str, parts: Vec<Bytes>) -> Result<(), BackupError> {
        let payload = PutPayload::from_iter(parts.into_iter().flat_map(chunks));
        self.store.put(&self.path(name), payload).await.map(drop).map_err(self.failed("write", name))
    }

    /// Writes an object that is not there yet. False: it is.
    pub(crate) async fn write_new(&self, name: &str, bytes: Bytes) -> Result<bool, BackupError> {
        let payload = PutPayload::from_iter(chunks(bytes.clone()));
        match self.store.put_opts(&self.path(name), payload, PutOptions::from(PutMode::Create)).await {
            Ok(_) => Ok(true),
            // Perhaps by a try of ours that broke off.
            Err(object_store::Error::AlreadyExists { .. }) => Ok(self.read(name).await? == Some(bytes)),
            Err(error) => Err(self.failed("write", name)(error)),
        }
    }

    /// Removes objects. One that is not there is no error: somebody else has removed it.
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

    /// The objects below a folder, by their names from there on, with their sizes.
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

    /// Something that is there; none: it is empty.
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
