//! The spec and the status of a region's scheduled backups.

use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::template::PodOptions;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [{
    "rule": "has(self.url) != has(self.claimName)",
    "message": "set either url or claimName"
}]))]
pub struct BackupSpec {
    /// Cron schedule of the incremental backups, such as `0 * * * *`.
    #[schemars(length(min = 1, max = 256))]
    pub schedule: String,
    /// Cron schedule of the full backups, after which pruning frees space. Choose another minute than in `schedule`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 256))]
    pub full_schedule: Option<String>,
    /// Time zone of the schedules, such as `Etc/UTC`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// If true, no new backup starts.
    #[serde(default)]
    pub suspend: bool,
    /// Bucket and prefix, such as `s3://acme/backups` or `gs://acme/backups`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = r"^(s3|gs|azure)://[A-Za-z0-9._/-]+$"))]
    pub url: Option<String>,
    /// An existing volume claim that stores the backups, instead of a bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = r"^[a-z0-9.-]+$"))]
    pub claim_name: Option<String>,
    /// Address of an S3-compatible store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = r"^https?://[^\s$]+$"))]
    pub endpoint: Option<String>,
    /// The S3 region of the bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = r"^[A-Za-z0-9_-]+$"))]
    pub region: Option<String>,
    /// Secret whose keys become environment variables, such as `AWS_ACCESS_KEY_ID`, and files in
    /// `/etc/meridian-bucket`. Omit it for workload identity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = r"^[a-z0-9.-]+$"))]
    pub credentials_secret_name: Option<String>,
    /// Number of latest backups that pruning keeps.
    #[serde(default = "default_keep_last")]
    #[schemars(range(min = 1, max = 1000000))]
    pub keep_last: u32,
    /// Also keeps the backups that are at most this much older than the latest, such as `30d`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = r"^[1-9][0-9]{0,5}[smhdw]$"))]
    pub keep_within: Option<String>,
    /// Time after which an unfinished backup fails, so that the next one can start.
    #[serde(default = "default_timeout_seconds")]
    #[schemars(range(min = 1, max = 31536000))]
    pub timeout_seconds: u32,
    /// Roles of the backup's API key besides `consumer` and `auditor`. With `billing`, backups include
    /// organisations, quotas and prices. With `owner`, they also include service accounts and grants.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 2), inner(regex(pattern = r"^(billing|owner)$")))]
    pub additional_roles: Vec<String>,
    /// CPU and memory of a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
    /// Template of the backup pods. Unset fields come from `spec.pod`, except inter-pod affinity and
    /// `topologySpreadConstraints`.
    #[serde(default)]
    pub pod: PodOptions,
}

fn default_keep_last() -> u32 {
    7
}

fn default_timeout_seconds() -> u32 {
    24 * 3600
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupStatus {
    /// The latest Job that has finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_job: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_result: Option<BackupResult>,
    /// When the latest successful backup finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_success_time: Option<Time>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum BackupResult {
    Succeeded,
    Failed,
}
