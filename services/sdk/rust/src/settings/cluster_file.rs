//! Reads the `cluster.json` that `meridian dev` writes, which lists the regions and their nodes' endpoints.

use std::path::Path;

use meridian_types::did_you_mean;
use serde::Deserialize;

use super::credentials::CredentialFiles;
use super::error::SettingsError;

/// The parts of `cluster.json` that a client needs.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ClusterFile {
    pub regions: Vec<RegionEntry>,
    /// The paths of the credential files. `cluster.json` stores the paths relative to its own directory, so that the
    /// directory can be moved.
    #[serde(flatten)]
    pub credentials: CredentialFiles,
}

/// A region in `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct RegionEntry {
    pub name: String,
    pub nodes: Vec<NodeEntry>,
}

/// A node in `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct NodeEntry {
    /// Address that clients connect to.
    pub endpoint: String,
    /// Node ID, if the file contains it.
    pub id: Option<u32>,
    /// Node name such as `us-1`, if the file contains it.
    pub name: Option<String>,
}

impl ClusterFile {
    /// Reads and validates the file, and resolves its credential paths.
    pub fn read(path: &Path) -> Result<Self, SettingsError> {
        let text = meridian_files::read_text_file(path).map_err(|error| {
            SettingsError::Invalid(format!(
                "cannot read {}: {error}; specify the cluster.json written by `meridian dev`",
                path.display()
            ))
        })?;
        let file = Self::parse(&text).map_err(|error| {
            SettingsError::Invalid(format!("{} is not a valid cluster.json: {error}", path.display()))
        })?;
        let credentials = file.credentials.relative_to(path.parent().unwrap_or(Path::new("")));
        Ok(Self { credentials, ..file })
    }

    fn parse(text: &str) -> Result<Self, String> {
        let file: Self = serde_json::from_str(text).map_err(|error| error.to_string())?;
        if file.regions.is_empty() {
            return Err("the file lists no regions".to_owned());
        }
        if let Some(region) = file.regions.iter().find(|region| region.nodes.is_empty()) {
            return Err(format!("region {} has no nodes", region.name));
        }
        Ok(file)
    }

    /// Looks up a region by name. The error suggests similar names.
    pub fn region(&self, name: &str) -> Result<&RegionEntry, SettingsError> {
        self.regions.iter().find(|region| region.name == name).ok_or_else(|| {
            let names: Vec<&str> = self.regions.iter().map(|region| region.name.as_str()).collect();
            unknown_region_error(name, &names)
        })
    }

    /// Returns the comma-separated region names, for error messages.
    pub fn joined_region_names(&self) -> String {
        self.regions.iter().map(|region| region.name.as_str()).collect::<Vec<_>>().join(", ")
    }
}

/// The error for a region that is not one of `regions`.
pub fn unknown_region_error(name: &str, regions: &[&str]) -> SettingsError {
    SettingsError::Invalid(format!(
        "region {name:?} does not exist in this cluster{}; available regions: {}",
        did_you_mean(name, regions.iter().copied()),
        regions.join(", ")
    ))
}

impl RegionEntry {
    /// Returns the endpoints of all nodes, since any one of them may be down.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.endpoint.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_dev_cluster_file() {
        let text = r#"{"regions":[{"name":"us","nodes":[
            {"id":1,"endpoint":"http://127.0.0.1:7401","pid":4711,"dir":"data/us-1"}]}]}"#;
        let file = ClusterFile::parse(text).unwrap();
        assert_eq!(file.joined_region_names(), "us");
        assert_eq!(file.regions[0].endpoints(), ["http://127.0.0.1:7401"]);

        let text = r#"{"regions":[
            {"name":"us","nodes":[
                {"id":1,"name":"us-1","endpoint":"http://127.0.0.1:7401","pid":4711,"dir":"data/us-1"},
                {"id":2,"name":"us-2","endpoint":"http://127.0.0.1:7402","pid":4712,"dir":"data/us-2"}]},
            {"name":"eu","nodes":[
                {"id":3,"name":"eu-1","endpoint":"http://127.0.0.1:7403","pid":4713,"dir":"data/eu-1"}]}]}"#;
        let file = ClusterFile::parse(text).unwrap();
        assert_eq!(file.joined_region_names(), "us, eu");
        assert_eq!(file.regions[0].endpoints(), ["http://127.0.0.1:7401", "http://127.0.0.1:7402"]);
        assert_eq!(file.regions[1].endpoints(), ["http://127.0.0.1:7403"]);
        let node = &file.regions[1].nodes[0];
        assert_eq!((node.id, node.name.as_deref()), (Some(3), Some("eu-1")));
    }

    #[test]
    fn rejects_file_without_regions_or_nodes() {
        assert!(ClusterFile::parse("{}").is_err());
        assert!(ClusterFile::parse(r#"{"regions":[]}"#).is_err());
        assert!(ClusterFile::parse(r#"{"regions":[{"name":"us","nodes":[]}]}"#).is_err());
    }
}
