//! What each call of the client listener needs: the one table, which the gateway acts on and the manual is made from.

use crate::Permission;

/// What a permission is needed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The whole cluster.
    Cluster,
    /// The tenant that the request names.
    Tenant,
    /// The stream that the request names, whether it is there or not.
    Stream,
    /// The consumer group that the request names, whether it is there or not.
    Group,
    /// What the grant is for that the request names.
    Grant,
    /// Each row of the answer: what the caller may not see is left out.
    Rows,
    /// The cluster; but an organisation's owners need no permission for what is of that one.
    Owned,
    /// The same, nor does who may view a tenant for what is of that one.
    Used,
}

/// What a call needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// A caller with a name, and no more: clients find their nodes so.
    Name,
    /// A permission.
    Permission(Permission, Scope),
}

/// A call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// As HTTP/2 has it.
    pub path: &'static str,
    /// What it needs.
    pub needs: Needs,
    /// Whether it changes something that is not an event: such calls are recorded in the audit stream, each of them.
    pub is_change: bool,
}

impl Call {
    /// The call of a path; none: it is not in the table.
    pub fn of(path: &str) -> Option<&'static Self> {
        CALLS.iter().find(|call| call.path == path)
    }

    /// Without its service: `CreateStream`.
    pub fn method(&self) -> &'static str {
        self.path.rsplit_once('/').map_or("", |(_, method)| method)
    }

    /// As people write it: `StreamService.CreateStream`.
    pub fn name(&self) -> String {
        self.path.trim_start_matches("/meridian.v1.").replace('/', ".")
    }
}

/// What a call needs; none: it is not in the table, and nobody may make it.
pub fn needs_of(path: &str) -> Option<Needs> {
    Call::of(path).map(|call| call.needs)
}

const fn named(path: &'static str) -> Call {
    Call { path, needs: Needs::Name, is_change: false }
}

const fn call(path: &'static str, permission: Permission, scope: Scope) -> Call {
    Call { path, needs: Needs::Permission(permission, scope), is_change: false }
}

const fn change(path: &'static str, permission: Permission, scope: Scope) -> Call {
    Call { path, needs: Needs::Permission(permission, scope), is_change: true }
}

use Permission::{Consume, ManageAccess, ManageBilling, ManageStreams, Operate, Publish, View};
use Scope::{Cluster, Grant, Group, Owned, Rows, Stream, Tenant, Used};

/// Every call of the client listener but those of health and reflection, which say nothing of the cluster.
pub const CALLS: &[Call] = &[
    call("/meridian.v1.EventService/Publish", Publish, Stream),
    call("/meridian.v1.EventService/PublishBatches", Publish, Stream),
    named("/meridian.v1.EventService/InitProducer"),
    call("/meridian.v1.EventService/Subscribe", Consume, Stream),
    call("/meridian.v1.EventService/Read", Consume, Stream),
    call("/meridian.v1.EventService/Latest", Consume, Stream),
    call("/meridian.v1.EventService/AwaitDurable", Publish, Stream),
    change("/meridian.v1.StreamService/CreateStream", ManageStreams, Stream),
    call("/meridian.v1.StreamService/GetStream", View, Stream),
    call("/meridian.v1.StreamService/ListStreams", View, Rows),
    change("/meridian.v1.StreamService/UpdateStream", ManageStreams, Stream),
    change("/meridian.v1.StreamService/DeleteStream", ManageStreams, Stream),
    change("/meridian.v1.StreamService/TrimStream", ManageStreams, Stream),
    call("/meridian.v1.StreamService/ListDeletions", ManageStreams, Tenant),
    change("/meridian.v1.StreamService/SettleDeletion", ManageStreams, Tenant),
    call("/meridian.v1.GroupService/Heartbeat", Consume, Group),
    call("/meridian.v1.GroupService/Commit", Consume, Group),
    change("/meridian.v1.GroupService/CreateGroup", Consume, Group),
    change("/meridian.v1.GroupService/UpdateGroup", Consume, Group),
    call("/meridian.v1.GroupService/GetGroup", View, Group),
    call("/meridian.v1.GroupService/ListGroups", View, Rows),
    change("/meridian.v1.GroupService/ResetGroup", Consume, Group),
    change("/meridian.v1.GroupService/DeleteGroup", Consume, Group),
    change("/meridian.v1.QueueService/PutQueue", Consume, Group),
    call("/meridian.v1.QueueService/Receive", Consume, Group),
    call("/meridian.v1.QueueService/Settle", Consume, Group),
    call("/meridian.v1.QueueService/GetQueuedEvent", View, Group),
    change("/meridian.v1.QueueService/Redrive", Consume, Group),
    call("/meridian.v1.BackupService/GetGroupState", Consume, Group),
    change("/meridian.v1.BackupService/RestoreQueue", Consume, Group),
    change("/meridian.v1.BackupService/RestoreInvoiceNumbers", ManageBilling, Cluster),
    named("/meridian.v1.ClusterService/GetTopology"),
    call("/meridian.v1.ClusterService/GetLag", View, Cluster),
    call("/meridian.v1.ClusterService/GetWorld", View, Cluster),
    call("/meridian.v1.ClusterService/GetNode", View, Cluster),
    call("/meridian.v1.ClusterService/ListLanes", View, Stream),
    call("/meridian.v1.ClusterService/GetRetention", View, Stream),
    call("/meridian.v1.ClusterService/ListGaps", View, Rows),
    change("/meridian.v1.ClusterService/SkipTransactions", ManageStreams, Stream),
    call("/meridian.v1.ClusterService/DigestLane", View, Stream),
    call("/meridian.v1.ClusterService/DigestLanes", View, Stream),
    named("/meridian.v1.ClusterService/ListShards"),
    change("/meridian.v1.ClusterService/AddNode", Operate, Cluster),
    change("/meridian.v1.ClusterService/DrainNode", Operate, Cluster),
    change("/meridian.v1.ClusterService/RemoveNode", Operate, Cluster),
    change("/meridian.v1.ClusterService/MoveShard", Operate, Cluster),
    change("/meridian.v1.ClusterService/SetReplication", Operate, Cluster),
    change("/meridian.v1.ClusterService/RestoreRegion", Operate, Cluster),
    named("/meridian.v1.AccessService/WhoAmI"),
    named("/meridian.v1.AccessService/CheckAccess"),
    change("/meridian.v1.AccessService/CreateTenant", ManageAccess, Cluster),
    call("/meridian.v1.AccessService/ListTenants", View, Rows),
    change("/meridian.v1.AccessService/DeleteTenant", ManageAccess, Cluster),
    change("/meridian.v1.AccessService/CreateServiceAccount", ManageAccess, Cluster),
    call("/meridian.v1.AccessService/ListServiceAccounts", ManageAccess, Cluster),
    change("/meridian.v1.AccessService/DeleteServiceAccount", ManageAccess, Cluster),
    change("/meridian.v1.AccessService/SetHomeTenant", ManageAccess, Cluster),
    call("/meridian.v1.AccessService/ListHomeTenants", ManageAccess, Cluster),
    change("/meridian.v1.AccessService/CreateApiKey", ManageAccess, Cluster),
    call("/meridian.v1.AccessService/ListApiKeys", ManageAccess, Cluster),
    change("/meridian.v1.AccessService/RevokeApiKey", ManageAccess, Cluster),
    change("/meridian.v1.AccessService/CreateGrant", ManageAccess, Grant),
    call("/meridian.v1.AccessService/ListGrants", ManageAccess, Rows),
    change("/meridian.v1.AccessService/DeleteGrant", ManageAccess, Grant),
    change("/meridian.v1.BillingService/StartMetering", ManageBilling, Cluster),
    named("/meridian.v1.BillingService/GetMetering"),
    change("/meridian.v1.BillingService/PutOrganisation", ManageBilling, Cluster),
    call("/meridian.v1.BillingService/ListOrganisations", ManageBilling, Owned),
    change("/meridian.v1.BillingService/DeleteOrganisation", ManageBilling, Cluster),
    change("/meridian.v1.BillingService/PutQuota", ManageBilling, Cluster),
    call("/meridian.v1.BillingService/ListQuotas", ManageBilling, Used),
    change("/meridian.v1.BillingService/DeleteQuota", ManageBilling, Cluster),
    change("/meridian.v1.BillingService/PutBudget", ManageBilling, Owned),
    call("/meridian.v1.BillingService/ListBudgets", ManageBilling, Owned),
    change("/meridian.v1.BillingService/DeleteBudget", ManageBilling, Owned),
    change("/meridian.v1.BillingService/PutRateCard", ManageBilling, Cluster),
    call("/meridian.v1.BillingService/ListRateCards", ManageBilling, Owned),
    change("/meridian.v1.BillingService/DeleteRateCard", ManageBilling, Cluster),
    call("/meridian.v1.BillingService/GetUsage", ManageBilling, Used),
    call("/meridian.v1.BillingService/GetCost", ManageBilling, Owned),
    call("/meridian.v1.BillingService/GetInvoice", ManageBilling, Owned),
    call("/meridian.v1.BillingService/ListInvoices", ManageBilling, Owned),
    change("/meridian.v1.BillingService/SealInvoices", ManageBilling, Cluster),
    change("/meridian.v1.BillingService/CreateCreditNote", ManageBilling, Cluster),
    call("/meridian.v1.BillingService/CheckInvoice", ManageBilling, Owned),
    call("/meridian.v1.BillingService/ListLineFrames", ManageBilling, Owned),
    call("/meridian.v1.BillingService/GetReconciliation", ManageBilling, Cluster),
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use meridian_wire::CLIENT_DESCRIPTORS;
    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn every_call_of_the_client_listener_is_in_the_table_once() {
        let set = FileDescriptorSet::decode(CLIENT_DESCRIPTORS).unwrap();
        let mut served = BTreeSet::new();
        for file in &set.file {
            for service in &file.service {
                let path = |method: &str| format!("/{}.{}/{method}", file.package(), service.name());
                served.extend(service.method.iter().map(|method| path(method.name())));
            }
        }
        let known: BTreeSet<String> = CALLS.iter().map(|call| call.path.to_owned()).collect();
        assert_eq!(known.len(), CALLS.len(), "a call has one line");
        let missing: Vec<_> = served.difference(&known).collect();
        assert!(missing.is_empty(), "say in CALLS what these need: {missing:?}");
        let gone: Vec<_> = known.difference(&served).collect();
        assert!(gone.is_empty(), "nobody serves these: {gone:?}");
    }

    /// Whoever adds a call says whether it is a change. What a member of a group says again and again is as much reading as a subscription is.
    #[test]
    fn what_does_not_only_ask_publish_or_read_is_recorded() {
        const ASKS: [&str; 14] = [
            "Get",
            "List",
            "Digest",
            "Check",
            "WhoAmI",
            "Latest",
            "Await",
            "Subscribe",
            "Read",
            "Publish",
            "InitProducer",
            "Heartbeat",
            "Commit",
            "Receive",
        ];
        for call in CALLS {
            let name = call.name();
            let method = name.split_once('.').expect("a service and its method").1;
            // Of leases, which are no settings.
            let asks = method == "Settle" || ASKS.iter().any(|verb| method.starts_with(verb));
            assert_eq!(call.is_change, !asks, "{name}: `change` in CALLS, or a verb that only asks");
        }
    }
}
