//! Metering and billing on a node: records usage in `system/usage`, applies it to quotas, and serves the billing API.

pub mod billing;
pub mod quota_task;
pub mod usage;
