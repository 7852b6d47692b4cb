//! The error for connection settings that cannot be used.

use crate::error::SdkError;

/// An error from resolving [`Settings`](crate::Settings) or from creating a client with them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SettingsError {
    /// Neither the settings, the environment nor a context specifies a cluster.
    #[error(
        "no cluster specified: set `endpoints` or `cluster`, set MERIDIAN_ENDPOINT or MERIDIAN_CLUSTER, or \
         create a context with `meridian context create`"
    )]
    NoCluster,
    /// The `cluster.json` lists several regions, and none is selected. Holds the names of the regions.
    #[error("no region specified: set `region` to one of: {0}")]
    NoRegion(String),
    /// A region is selected, but the cluster is specified by endpoints.
    #[error(
        "the `region` setting requires a cluster.json and cannot be used with endpoints; remove `region`, or \
     set `cluster` instead of `endpoints`"
    )]
    RegionWithEndpoints,
    /// Certificates are configured, but this endpoint does not use TLS.
    #[error("`tls_ca` and `tls_cert` require TLS, but {0} is a plaintext URL; use https://")]
    PlaintextEndpoint(String),
    /// Two environment variables each specify a cluster.
    #[error("the environment variables {0} and {1} are both set: unset one of them")]
    ConflictingVariables(&'static str, &'static str),
    /// A file, a name or an environment variable is missing or invalid. Holds the message.
    #[error("{0}")]
    Invalid(String),
    /// The client rejected the endpoints.
    #[error(transparent)]
    Client(#[from] SdkError),
}
