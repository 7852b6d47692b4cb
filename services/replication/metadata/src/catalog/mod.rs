//! The catalog's machine: regions, nodes, tenants, streams, who may do what, and what is agreed for bills.
//!
//! Flows in: commands, in the order that Raft gives them. Flows out: a reply for each, and the state to read. Must never
//! do I/O, read a clock or draw a random number: time and request ids are fields of the commands. Maps are persistent
//! (shared between versions), so that a reader keeps its version while the next is made, however many streams there are.

mod access;
mod access_changes;
mod access_wire;
mod apply;
mod audit;
mod billing;
mod billing_changes;
mod command;
mod convert;
mod deletions;
mod fields;
mod keeping;
mod machine;
mod metering;
mod naming;
mod nodes;
mod organisations;
mod outbox;
mod past;
mod quotas;
mod refusal;
mod reply;
mod restore;
mod rows;
mod share_groups;
mod snapshot;
mod state;
#[cfg(test)]
mod tests;
mod trim_times;

pub(crate) use machine::reply_from_bytes;

pub use access::Access;
pub use billing::{Billing, CardRow, OrganisationRow};
pub use billing_changes::{CARD_BYTES, invoice_number};
pub use command::{
    AccessChange, AuditChange, BillingChange, Change, Command, CreateStream, Genesis, RequestId,
    RestoreRegion, SettleDeletion, UpdateStream,
};
pub use fields::check_name;
pub use keeping::Keeping;
pub use metering::HOUR_MS;
pub use organisations::check_organisation;
pub use past::Past;
pub use quotas::QuotaHolder;
pub use refusal::{Refusal, RefusalCode};
pub use reply::{Outcome, Reply};
pub use restore::has_recovered;
pub use rows::{
    Deletion, NodeRow, RegionRetention, RegionRow, ServiceAccountRow, StreamRow, StreamSettings, TenantRow,
};
pub use share_groups::ShareGroups;
pub use state::Catalog;
pub use trim_times::TrimTimes;

/// The highest feature level that this build knows. A new command, or a new field that changes what one does, takes the
/// next level and is refused below it.
pub const MAX_FEATURE_LEVEL: u32 = 13;

/// From this feature level on nodes are added to a founded cluster and removed from it.
pub const NODES_CHANGE: u32 = 2;

/// From this feature level on deletions are remembered until every node has heard of them.
pub const DELETIONS_KEPT: u32 = 3;

/// From this feature level on the catalog says who may do what.
pub const ACCESS: u32 = 4;

/// From this feature level on there is an audit stream, and a role to read it.
pub const AUDIT: u32 = 5;

/// From this feature level on regions drop events: those that a stream does not keep any more, and those of deleted streams.
pub const DROPS: u32 = 6;

/// From this feature level on a stream may say in how many regions its events are to be before they are acknowledged.
pub const MIN_REGIONS: u32 = 7;

/// From this feature level on shards' logs keep consumer groups, and somebody may be granted to act as one group alone.
pub const GROUPS: u32 = 8;

/// From this feature level on a new API key is kept with what SCRAM needs.
pub const SCRAM: u32 = 9;

/// From this feature level on lanes have batches of transactions, and their markers.
pub const TRANSACTIONS: u32 = 10;

/// From this feature level on a stream takes events above 1 MiB, if a label says so. Publishes look at the level, and commands do not: the
/// catalog has taken any label before, and must go on to judge those commands as it did.
pub const LARGE_EVENTS: u32 = 11;

/// From this feature level on usage may be metered, and there are organisations, quotas, budgets, rate cards, and a role for them.
pub const BILLING: u32 = 12;

/// From this feature level on an invoice can be final, and bill a commitment before its last month.
pub const FINAL_INVOICES: u32 = 13;

/// From this feature level on a regional group can be made global.
pub const GROUP_SCOPE_CHANGES: u32 = 13;

/// From this feature level on a queue can redrive a dropped event from the content of its dead letter.
pub const REDRIVE_FROM_LETTERS: u32 = 13;

/// From this feature level on the catalog records when trimmed events were stored.
pub const TRIM_TIMES: u32 = 13;

/// From this feature level on a cluster can continue the invoice numbers of another one.
pub const INVOICE_NUMBERS: u32 = 13;

/// From this feature level on a principal can have a home tenant, and a service account's description can be cleared.
pub const HOME_TENANTS: u32 = 13;

/// From this feature level on a stream, a group or a queue can be protected against deletion.
pub const DELETION_PROTECTION: u32 = 13;

/// From this feature level on a node can take the addresses of a node that is being replaced.
pub const ADDRESS_REUSE: u32 = 13;

/// The largest command of billing, in bytes: an invoice for thousands of tenants is one.
pub const BILLING_COMMAND_BYTES: usize = 4 * 1024 * 1024;

/// A cluster that is founded at this feature level or a later one has ids of streams that most others do not have.
pub const STREAM_IDS_DIFFER: u32 = 7;
