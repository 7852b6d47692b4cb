//! Provisions a directory bucket and a master key for each region of a local cluster.
//!
//! All paths are relative, so the cluster's directory can be moved.

use std::path::Path;

use meridian_files::{FileReadAccess, replace_file_atomically};
use meridian_node::config::{ConfigDuration, TieringSection};
use meridian_segments::MasterKeys;
use meridian_types::RegionName;

use super::DevError;
use super::error::io_error;

/// Short, so that a user who tries tiering soon sees segments.
const UPLOAD_WITHIN: ConfigDuration = ConfigDuration::from_millis(10_000);

/// Creates the region's bucket and key if they are missing, and returns the `[tiering]` section for its nodes.
pub(super) fn provision_bucket(cluster_dir: &Path, region: &RegionName) -> Result<TieringSection, DevError> {
    let (bucket, key_file) = (format!("tiering/{region}"), format!("tiering/{region}.key"));
    let (bucket_path, key_path) = (cluster_dir.join(&bucket), cluster_dir.join(&key_file));
    std::fs::create_dir_all(&bucket_path).map_err(io_error(&bucket_path))?;
    // A new key could not decrypt existing objects. The nodes report that the file is missing.
    let is_unused = std::fs::read_dir(&bucket_path).map_err(io_error(&bucket_path))?.next().is_none();
    if is_unused && !key_path.exists() {
        replace_file_atomically(
            &key_path,
            MasterKeys::generate_file_text().as_bytes(),
            FileReadAccess::Owner,
        )
        .map_err(io_error(&key_path))?;
    }
    Ok(TieringSection {
        url: Some(format!("../{bucket}")),
        key_file: Some(Path::new("..").join(key_file)),
        upload_within: UPLOAD_WITHIN,
        ..TieringSection::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_regions_key_is_never_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let provision = |region: &str| {
            provision_bucket(dir.path(), &RegionName::new(region).unwrap()).unwrap();
            MasterKeys::load(&dir.path().join(format!("tiering/{region}.key")))
        };
        let keys = provision("us").unwrap();
        assert_eq!(provision("us").unwrap(), keys);
        assert_ne!(provision("eu").unwrap(), keys);
        std::fs::rename(dir.path().join("tiering/us.key"), dir.path().join("tiering/us/object")).unwrap();
        assert!(provision("us").is_err());
    }
}
