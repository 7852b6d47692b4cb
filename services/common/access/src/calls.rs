//! The permission that each call of the client listener requires, from the `access` and `audit` options of the proto methods.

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

macro_rules! call_table {
    (@needs) => { Needs::Name };
    (@needs $permission:ident $scope:ident) => { Needs::Permission(Permission::$permission, Scope::$scope) };
    ($($path:literal, $is_change:literal, [$($needs:ident)*];)*) => {
        /// Every call of the client listener except health checks and reflection, which reveal nothing about the cluster.
        pub const CALLS: &[Call] =
            &[$(Call { path: $path, needs: call_table!(@needs $($needs)*), is_change: $is_change },)*];
    };
}

meridian_wire::with_client_calls!(call_table);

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
        assert!(missing.is_empty(), "add `option (access)` to these methods in proto/: {missing:?}");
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
            assert_eq!(
                call.is_change, !asks,
                "{name}: add `option (audit)` in proto/, or use a read-only verb"
            );
        }
    }
}
