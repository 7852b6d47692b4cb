//! The `--scope` option of groups and queues.

use clap::ValueEnum;
use meridian_sdk::GroupScope;

/// Whether a group is limited to one region or shared by all regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum GroupScopeArg {
    Region,
    Global,
}

impl From<GroupScopeArg> for GroupScope {
    fn from(scope: GroupScopeArg) -> Self {
        match scope {
            GroupScopeArg::Region => Self::Region,
            GroupScopeArg::Global => Self::Global,
        }
    }
}
