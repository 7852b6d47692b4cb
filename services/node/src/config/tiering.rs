//! The `[tiering]` section of `node.toml`, which names the region's bucket and master keys.

use std::path::PathBuf;

use meridian_bucket::{
    BucketConfig, BucketUrl, DEFAULT_REQUEST_TIMEOUT, check_bucket_credentials, is_valid_endpoint,
    is_valid_store_name,
};
use meridian_segments::{KeyError, MasterKeys};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ByteSize, ConfigDuration, NodeConfig};

const MIN_SEGMENT_BYTES: ByteSize = ByteSize(4 << 10);
/// A segment is built in memory, and uploaded in one request.
const MAX_SEGMENT_BYTES: ByteSize = ByteSize::from_mib(256);
const MIN_TIERING_DURATION: ConfigDuration = ConfigDuration::from_millis(100);
const MAX_TIERING_DURATION: ConfigDuration = ConfigDuration::from_millis(24 * 3_600_000);

/// `[tiering]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct TieringSection {
    /// The region's bucket: `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `azure://ACCOUNT/CONTAINER/PREFIX`, or a
    /// directory that all of the region's nodes share. Each region needs its own, initially empty, prefix.
    #[schemars(example = "s3://acme-meridian/us")]
    pub url: Option<String>,
    /// File with the region's master keys, one per line, as printed by `openssl rand -base64 32`. The first key is the
    /// current one. Required with `url`, and read at startup. Tiered events cannot be read without it, so keep a copy.
    #[schemars(example = "tiering.key")]
    pub key_file: Option<PathBuf>,
    /// File with the store's `AWS_…`, `GOOGLE_…` or `AZURE_…` variables as `NAME=value` lines, or with a Google service
    /// account's JSON key. It is reloaded when it changes. By default, the variables come from the environment.
    #[schemars(example = "bucket.env")]
    pub credentials_file: Option<PathBuf>,
    /// Address of the store, if it is not the cloud's default.
    #[schemars(example = "https://s3.example.com")]
    pub endpoint: Option<String>,
    /// The S3 region of the bucket. Defaults to `AWS_REGION`, and then to `us-east-1`.
    #[schemars(example = "us-east-2")]
    pub region: Option<String>,
    /// Target size of an uploaded segment, from 4KiB to 256MiB. A memory limit can lower the default.
    pub segment_bytes: ByteSize,
    /// How long events may wait for a segment to fill before they are uploaded.
    pub upload_within: ConfigDuration,
    /// Memory for caching manifests, indexes and events read from the bucket. A memory limit can lower the default.
    pub cache_bytes: ByteSize,
    /// Deadline of one request to the bucket, including retries. It must be long enough to upload a segment.
    pub request_timeout: ConfigDuration,
}

impl Default for TieringSection {
    fn default() -> Self {
        Self {
            url: None,
            key_file: None,
            credentials_file: None,
            endpoint: None,
            region: None,
            segment_bytes: ByteSize::from_mib(16),
            upload_within: ConfigDuration::from_millis(600_000),
            cache_bytes: ByteSize::from_mib(64),
            request_timeout: ConfigDuration(DEFAULT_REQUEST_TIMEOUT),
        }
    }
}

impl TieringSection {
    /// Returns the name of the first invalid setting, and the reason. URLs are not quoted, because an invalid one may
    /// contain a secret.
    pub(super) fn find_invalid_setting(&self) -> Option<(&'static str, String)> {
        let url = match self.url.as_deref().map(str::parse::<BucketUrl>) {
            None if *self == Self::default() => return None,
            None => return Some(("url", "is required by the other keys of [tiering]".to_owned())),
            Some(Err(reason)) => return Some(("url", reason.to_owned())),
            Some(Ok(url)) => url,
        };
        if !(MIN_SEGMENT_BYTES..=MAX_SEGMENT_BYTES).contains(&self.segment_bytes) {
            let size = self.segment_bytes;
            return Some((
                "segment_bytes",
                format!("{size} is out of range: expected {MIN_SEGMENT_BYTES} to {MAX_SEGMENT_BYTES}"),
            ));
        }
        for (key, duration) in
            [("upload_within", self.upload_within), ("request_timeout", self.request_timeout)]
        {
            let (min, max) = (MIN_TIERING_DURATION, MAX_TIERING_DURATION);
            if !(min..=max).contains(&duration) {
                return Some((key, format!("{duration} is out of range: expected {min} to {max}")));
            }
        }
        let is_directory = matches!(url, BucketUrl::Directory(_));
        let (key, reason) = if self.key_file.is_none() {
            ("key_file", "is required with tiering.url; create the file with `openssl rand -base64 32`")
        } else if is_directory && (self.credentials_file.is_some() || self.endpoint.is_some()) {
            ("url", "is a directory, which has no credentials_file or endpoint; add a scheme such as s3://")
        } else if self.endpoint.as_deref().is_some_and(|endpoint| !is_valid_endpoint(endpoint)) {
            ("endpoint", "expected https://HOST[:PORT] or http://HOST[:PORT], without a user or a query")
        } else if self.region.is_some() && !matches!(url, BucketUrl::S3 { .. }) {
            ("region", "applies only to an s3:// URL; remove it")
        } else if self.region.as_deref().is_some_and(|region| !is_valid_store_name(region)) {
            ("region", "expected an S3 region, such as us-east-2")
        } else {
            return None;
        };
        Some((key, reason.to_owned()))
    }
}

impl NodeConfig {
    /// The region's bucket, with resolved paths.
    pub(crate) fn bucket_config(&self) -> Option<BucketConfig> {
        let tiering = &self.tiering;
        let url = match tiering.url.as_deref()?.parse::<BucketUrl>().ok()? {
            BucketUrl::Directory(path) => BucketUrl::Directory(self.resolve_path(&path)),
            url => url,
        };
        Some(BucketConfig {
            url,
            endpoint: tiering.endpoint.clone(),
            region: tiering.region.clone(),
            credentials_file: tiering.credentials_file.as_deref().map(|file| self.resolve_path(file)),
            request_timeout: tiering.request_timeout.get(),
        })
    }

    pub(crate) fn load_master_keys(&self) -> Result<Option<MasterKeys>, KeyError> {
        self.tiering.key_file.as_deref().map(|file| MasterKeys::load(&self.resolve_path(file))).transpose()
    }

    /// Checks the master keys and the bucket's credentials, without sending a request. Fails if the key file is
    /// invalid or exposed. Other faults are warnings, because the configuration may be for another machine.
    pub fn check_tiering_files(&self) -> Result<Vec<String>, KeyError> {
        let key_warning = match self.load_master_keys() {
            Err(error @ KeyError::Unreadable { .. }) => Some(error.to_string()),
            Err(error) => return Err(error),
            Ok(_) => None,
        };
        let bucket_fault = self.bucket_config().and_then(|bucket| check_bucket_credentials(&bucket).err());
        Ok(key_warning.into_iter().chain(bucket_fault.map(|fault| format!("tiering: {fault}"))).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::Path;

    use super::*;
    use crate::config::tests_support::node_config;

    fn parse(dir: &Path, section: &str) -> Result<NodeConfig, String> {
        let base = node_config(1, dir);
        let text = format!("tiering = {{ {section} }}\n{}", base.to_toml().unwrap());
        NodeConfig::parse(&base.file, &text).map_err(|error| error.to_string())
    }

    #[test]
    fn rejects_incomplete_and_ineffective_settings() {
        for (section, key) in [
            ("key_file = 'k'", "url"),
            ("url = 's3://b'", "key_file"),
            ("url = 's3://id:hunter2@b', key_file = 'k'", "url"),
            ("url = 'b/p', key_file = 'k', credentials_file = 'c'", "url"),
            ("url = 's3://b', key_file = 'k', endpoint = 'http://id:hunter2@store'", "endpoint"),
            ("url = 'gs://b', key_file = 'k', region = 'us'", "region"),
            ("url = 's3://b', key_file = 'k', region = 'US East'", "region"),
            ("url = 's3://b', key_file = 'k', segment_bytes = '1GiB'", "segment_bytes"),
            ("url = 's3://b', key_file = 'k', request_timeout = '0s'", "request_timeout"),
        ] {
            let message = parse(Path::new("x"), section).unwrap_err();
            assert!(
                message.contains(&format!("tiering.{key}: ")) && !message.contains("hunter2"),
                "{message}"
            );
        }
    }

    #[test]
    fn checks_files_relative_to_the_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let config = parse(dir.path(), "url = 'bucket', key_file = 'key'").unwrap();
        assert_eq!(config.check_tiering_files().unwrap().len(), 2);
        std::fs::create_dir(dir.path().join("bucket")).unwrap();
        std::fs::write(dir.path().join("key"), "password").unwrap();
        assert_eq!(config.check_tiering_files(), Err(KeyError::InvalidLine(1)));
        std::fs::write(dir.path().join("key"), [0x80; 32]).unwrap();
        assert_eq!(config.check_tiering_files(), Err(KeyError::NotText));
        std::fs::write(dir.path().join("key"), MasterKeys::generate_file_text()).unwrap();
        let set_mode = |mode| std::fs::set_permissions(dir.path().join("key"), Permissions::from_mode(mode));
        set_mode(0o644).unwrap();
        assert!(matches!(config.check_tiering_files(), Err(KeyError::Exposed { mode: 0o644, .. })));
        set_mode(0o600).unwrap();
        assert_eq!(config.check_tiering_files(), Ok(Vec::new()));
    }
}
