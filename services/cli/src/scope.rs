//! The `--scope` option of groups and queues.

use clap::ValueEnum;
use meridian_sdk::GroupScope;

/// Whether a group is limited to one region or shared by all regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Scope {
    Region,
    Global,
}

impl From<Scope> for GroupScope {
    fn from(scope: Scope) -> Self {
        match scope {
            Scope::Region => Self::Region,
            Scope::Global => Self::Global,
        }
    }
}
