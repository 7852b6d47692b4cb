//! The parts of `cargo metadata --no-deps` that the checks read.

use std::path::PathBuf;

use serde::Deserialize;

/// The crate that unifies the features of third-party crates in development builds.
pub(crate) const WORKSPACE_HACK_CRATE: &str = "meridian-workspace-hack";

/// The members of a workspace and their dependencies.
#[derive(Clone, Debug, Deserialize)]
pub struct WorkspaceMetadata {
    pub(crate) workspace_root: PathBuf,
    pub(crate) packages: Vec<Package>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Package {
    pub name: String,
    pub manifest_path: PathBuf,
    pub dependencies: Vec<Dependency>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Dependency {
    pub name: String,
    /// The key in `Cargo.toml`, if it differs from the package name.
    pub rename: Option<String>,
    /// `dev` or `build`, or `None` for a normal dependency.
    pub kind: Option<String>,
}

impl Dependency {
    /// Returns the name under which `Cargo.toml` lists this dependency.
    pub fn manifest_key(&self) -> &str {
        self.rename.as_deref().unwrap_or(&self.name)
    }
}

#[cfg(test)]
impl WorkspaceMetadata {
    /// A workspace of one package, in the directory `member`, with one dependency.
    pub(crate) fn with_one_dependency(package: &str, dependency: &str, kind: Option<&str>) -> Self {
        let dependency = Dependency { name: dependency.into(), rename: None, kind: kind.map(str::to_owned) };
        let package = Package {
            name: package.into(),
            manifest_path: "/workspace/member/Cargo.toml".into(),
            dependencies: vec![dependency],
        };
        Self { workspace_root: "/workspace".into(), packages: vec![package] }
    }
}
