//! Declarative resources, and the reconcilers that make a cluster match them.
//!
//! The Kubernetes operator and `meridian apply` share this crate, which knows nothing about Kubernetes or files.
//!
//! A [`Resource`] holds a spec in canonical form: names are filled in, defaults are omitted, and units have one
//! spelling. The cluster's objects are read into the same form. A [`Change`] is the difference between the two, so an
//! exported resource never differs from its object, and a setting that is removed from a spec returns to its default.
//! `model.txt` maps the fields of the API to those of the specs and of Terraform.
//!
//! The server's dry run validates each change. This crate checks only names, notation, and what a request cannot carry.

mod account;
mod calls;
mod change;
mod cluster;
mod concurrency;
mod error;
mod export;
mod grant;
mod group;
mod listing;
mod model;
mod object;
mod object_reader;
mod resource;
mod schema;
mod stream;
mod tenant;
mod units;

pub use account::ServiceAccountSpec;
pub use change::{Change, ChangeAction, FieldChange};
pub use cluster::ClusterReconciler;
pub use concurrency::run_concurrently;
pub use error::{Error, empty_if_unsupported};
pub use export::{Export, TerraformResource};
pub use grant::{GrantSpec, Role};
pub use group::{GroupScopeSpec, GroupSpec, QueueSpec, StartPosition};
pub use model::{ExportFormat, JsonMessage};
pub use object::{API_VERSION, DeletionPolicy, Kind, ObjectId};
pub use resource::{Resource, Spec};
pub use schema::{
    Compatibility, CompatibilityPolicy, EarlierSchema, SchemaFormat, SchemaReference, SchemaSpec,
};
pub use stream::{Contract, Enforcement, HomeSpec, Priority, RegionRetention, StreamSpec};
pub use tenant::{KafkaDefaults, Quota, RegionRef, SurvivalGoal, TenantSpec};
pub use units::{ByteSizeText, DurationText};
