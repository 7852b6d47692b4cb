//! Converts between Kafka ACLs and native grants.
//!
//! | Topic ACL | Role |
//! | --- | --- |
//! | DESCRIBE | viewer |
//! | WRITE | publisher |
//! | READ | consumer, for all groups of the stream |
//! | READ, together with READ on a group | consumer, for that group only |
//! | ALL | developer |
//!
//! A topic and a group are paired only if one request has both ACLs. `kafka-acls --consumer` sends them separately, so
//! it can allow only all groups (`*`), which READ on the topic already implies.
//!
//! DENY is unsupported, because anything not granted is denied. Other roles, including cluster-wide ones, cannot be
//! listed or revoked through ACLs.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::DescribeAclsRequest;
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use meridian_wire::v1;

use super::Refused;
use super::operations::{ALL, ANY, CREATE, DESCRIBE, IDEMPOTENT_WRITE, READ, WRITE};
use crate::group_ids;

/// Resource types (Kafka's `ResourceType`).
pub(super) const TOPIC: i8 = 2;
const GROUP: i8 = 3;
const CLUSTER: i8 = 4;
/// Name pattern types (Kafka's `PatternType`).
const MATCH: i8 = 2;
const LITERAL: i8 = 3;
const PREFIXED: i8 = 4;
/// The only supported `AclPermissionType`.
const ALLOW: i8 = 3;

/// Matches all topics, groups or hosts.
const EVERY: &str = "*";

const ROLES: [(&str, i8); 4] =
    [("viewer", DESCRIBE), ("publisher", WRITE), ("consumer", READ), ("developer", ALL)];

/// An ALLOW ACL that applies to all hosts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Acl {
    pub resource_type: i8,
    pub pattern_type: i8,
    pub name: String,
    pub principal: String,
    pub operation: i8,
}

impl Acl {
    /// Every ACL applies to all hosts.
    pub const HOST: &'static str = EVERY;
    /// Every ACL is an ALLOW.
    pub const PERMISSION: i8 = ALLOW;
}

/// Converts Kafka's `User:ada` to `user:ada`. Service principals such as `service:billing` have the same form in both.
fn principal_of(theirs: &str) -> String {
    match theirs.strip_prefix("User:") {
        Some(user) if user.starts_with("service:") => user.to_owned(),
        Some(user) => format!("user:{user}"),
        None => theirs.to_owned(),
    }
}

fn theirs_of(principal: &str) -> String {
    principal.strip_prefix("user:").map_or_else(|| principal.to_owned(), |user| format!("User:{user}"))
}

/// Returns the ACLs that are equivalent to a grant, or none if Kafka cannot express it.
pub(super) fn acls_of(grant: &v1::Grant, tenant: &str) -> Vec<Acl> {
    let operation = ROLES.iter().find(|(role, _)| *role == grant.role).map(|(_, operation)| *operation);
    let within = grant.resource.strip_prefix(tenant).and_then(|resource| resource.strip_prefix('/'));
    let (Some(operation), Some(within)) = (operation, within) else { return Vec::new() };
    let acl = |resource_type, pattern_type, name: &str| Acl {
        resource_type,
        pattern_type,
        name: name.to_owned(),
        principal: theirs_of(&grant.principal),
        operation,
    };
    match (within.split_once('@'), within.strip_suffix('*')) {
        (Some((stream, group)), _) => {
            // A group that is named `*` must not appear as the wildcard.
            let id = group_ids::id_of(group);
            vec![
                acl(TOPIC, LITERAL, stream),
                acl(GROUP, LITERAL, if id == EVERY { group } else { id.as_str() }),
            ]
        }
        (None, Some(prefix)) if !prefix.is_empty() => vec![acl(TOPIC, PREFIXED, prefix)],
        _ => vec![acl(TOPIC, LITERAL, within)],
    }
}

/// The ACL filter of a DescribeAcls or DeleteAcls request.
#[derive(Clone, Debug)]
pub(super) struct Filter {
    resource_type: i8,
    name: Option<String>,
    pattern_type: i8,
    principal: Option<String>,
    host: Option<String>,
    operation: i8,
    permission: i8,
}

macro_rules! filter_of {
    ($message:ty) => {
        impl From<&$message> for Filter {
            fn from(asked: &$message) -> Self {
                Self {
                    resource_type: asked.resource_type_filter,
                    name: asked.resource_name_filter.as_deref().map(str::to_owned),
                    pattern_type: asked.pattern_type_filter,
                    principal: asked.principal_filter.as_deref().map(principal_of),
                    host: asked.host_filter.as_deref().map(str::to_owned),
                    operation: asked.operation,
                    permission: asked.permission_type,
                }
            }
        }
    };
}
filter_of!(DescribeAclsRequest);
filter_of!(DeleteAclsFilter);

impl Filter {
    pub(super) fn takes(&self, acl: &Acl) -> bool {
        let is = |asked: i8, own: i8| asked == ANY || asked == own;
        let is_named = |name: &String| match (self.pattern_type, acl.pattern_type) {
            // MATCH selects every ACL that would apply to a resource with this name.
            (MATCH, PREFIXED) => name.starts_with(&acl.name),
            (MATCH, _) => *name == acl.name || acl.name == EVERY,
            _ => *name == acl.name,
        };
        is(self.resource_type, acl.resource_type)
            && (self.pattern_type == MATCH || is(self.pattern_type, acl.pattern_type))
            && self.name.as_ref().is_none_or(is_named)
            && self.principal.as_ref().is_none_or(|principal| *principal == principal_of(&acl.principal))
            && self.host.as_ref().is_none_or(|host| host == EVERY)
            && is(self.operation, acl.operation)
            && is(self.permission, ALLOW)
    }
}

/// Returns the grants for an ACL. The result can depend on the other ACLs in the request.
///
/// # Errors
/// If grants cannot express the ACL. The message suggests an alternative.
pub(super) fn grants_for(
    acl: &AclCreation,
    all: &[AclCreation],
    tenant: &str,
) -> Result<Vec<v1::Grant>, Refused> {
    let principal = principal_of(&acl.principal);
    if acl.permission_type != ALLOW {
        return refused("DENY ACLs are not supported: remove the grants that allow the operation instead");
    }
    if &*acl.host != EVERY {
        return refused("host-specific ACLs are not supported: omit the host");
    }
    if principal == "user:*" {
        return refused("wildcard principals are not supported: specify each principal");
    }
    let beside = |resource_type: i8, operation: i8| -> Vec<&AclCreation> {
        let is_meant = |other: &&AclCreation| {
            (other.resource_type, other.operation, other.permission_type) == (resource_type, operation, ALLOW)
                && other.principal == acl.principal
        };
        all.iter().filter(is_meant).collect()
    };
    let (topics, groups) = (beside(TOPIC, READ), beside(GROUP, READ));
    let reads = acl.operation == READ || acl.resource_type == GROUP;
    match (acl.resource_type, acl.operation) {
        (TOPIC, CREATE)
            if beside(TOPIC, WRITE).iter().any(|other| other.resource_name == acl.resource_name) =>
        {
            // `kafka-acls --producer` adds CREATE, for brokers that create a topic on the first write.
            return Ok(Vec::new());
        }
        // Every principal that can write can also write idempotently.
        (CLUSTER, IDEMPOTENT_WRITE) => return Ok(Vec::new()),
        (TOPIC | GROUP, _) if reads && !can_be_paired(&topics, &groups) => {
            return refused(
                "an ACL for a specific group requires a specific topic: use literal names for the group \
                 and the topic, or allow every group with `*`",
            );
        }
        (TOPIC, _) => {}
        // A specific group is granted together with its topics, and the wildcard group is implied by any topic.
        (GROUP, READ | DESCRIBE) if !topics.is_empty() || is_every(acl) => return Ok(Vec::new()),
        (GROUP, _) => {
            return refused(
                "an ACL for a specific group must be in the same request as the topic's ACL, but \
                 `kafka-acls` sends two requests. Use `meridian grant create PRINCIPAL consumer \
                 TOPIC@GROUP`, or allow every group with `*`. A READ ACL on only the topic also allows \
                 every group",
            );
        }
        _ => {
            return refused(
                "ACLs are supported only for topics and groups; for other resources see `meridian grant \
                 create --help`",
            );
        }
    }
    let Some((role, _)) = ROLES.iter().find(|(_, operation)| *operation == acl.operation) else {
        return refused(
            "topic ACLs support only READ, WRITE, DESCRIBE and ALL; ALL includes creating, altering and \
             deleting the topic",
        );
    };
    let name = acl.resource_name.as_str();
    let on = match acl.resource_pattern_type {
        LITERAL if reads && !groups.is_empty() && !groups.iter().any(|group| is_every(group)) => {
            let mut on = Vec::new();
            for group in &groups {
                on.push(format!("{name}@{}", group_ids::name_of(&group.resource_name)?));
            }
            on
        }
        LITERAL => vec![name.to_owned()],
        PREFIXED => vec![format!("{name}*")],
        _ => return refused("the pattern type of an ACL must be LITERAL or PREFIXED"),
    };
    let grant = |on: String| v1::Grant {
        principal: principal.clone(),
        role: (*role).to_owned(),
        resource: format!("{tenant}/{on}"),
    };
    Ok(on.into_iter().map(grant).collect())
}

fn refused<T>(why: &str) -> Result<T, Refused> {
    Err(Refused::new(ResponseError::InvalidRequest, why))
}

fn is_every(acl: &AclCreation) -> bool {
    acl.resource_pattern_type == LITERAL && &*acl.resource_name == EVERY
}

/// Whether grants can allow exactly these groups to read exactly these topics.
fn can_be_paired(topics: &[&AclCreation], groups: &[&AclCreation]) -> bool {
    let is_one = |acl: &&AclCreation| acl.resource_pattern_type == LITERAL && !is_every(acl);
    groups.is_empty() || groups.iter().any(|group| is_every(group)) || topics.iter().chain(groups).all(is_one)
}

#[cfg(test)]
mod tests {
    use kafka_protocol::protocol::StrBytes;

    use super::*;

    fn acl(resource_type: i8, pattern_type: i8, name: &str, operation: i8) -> AclCreation {
        AclCreation::default()
            .with_resource_type(resource_type)
            .with_resource_pattern_type(pattern_type)
            .with_resource_name(StrBytes::from_string(name.to_owned()))
            .with_principal("User:ada".into())
            .with_host(EVERY.into())
            .with_operation(operation)
            .with_permission_type(ALLOW)
    }

    /// Returns the role and resource of the grants for each ACL of a request.
    fn granted(all: &[AclCreation]) -> Vec<Result<Vec<String>, i16>> {
        let grants = all.iter().map(|acl| grants_for(acl, all, "shop"));
        let told = |grant: v1::Grant| {
            assert_eq!(grant.principal, "user:ada");
            format!("{} {}", grant.role, grant.resource)
        };
        let told = grants.map(|grants| match grants {
            Ok(grants) => Ok(grants.into_iter().map(told).collect()),
            Err(refused) => Err(refused.code()),
        });
        told.collect()
    }

    fn some(all: &[&str]) -> Result<Vec<String>, i16> {
        Ok(all.iter().map(|one| (*one).to_owned()).collect())
    }

    #[test]
    fn an_acl_on_a_topic_is_a_role_on_a_stream() {
        for (acl, grant) in [
            (acl(TOPIC, LITERAL, "orders", READ), "consumer shop/orders"),
            (acl(TOPIC, PREFIXED, "or", WRITE), "publisher shop/or*"),
            (acl(TOPIC, LITERAL, "*", DESCRIBE), "viewer shop/*"),
            (acl(TOPIC, LITERAL, "orders", ALL), "developer shop/orders"),
        ] {
            assert_eq!(granted(std::slice::from_ref(&acl)), [some(&[grant])]);
            let back = grants_for(&acl, &[], "shop").unwrap();
            let told = Acl {
                resource_type: TOPIC,
                pattern_type: acl.resource_pattern_type,
                name: acl.resource_name.to_string(),
                principal: "User:ada".to_owned(),
                operation: acl.operation,
            };
            assert_eq!(acls_of(&back[0], "shop"), [told]);
            assert!(acls_of(&back[0], "sho").is_empty());
        }
    }

    #[test]
    fn what_is_asked_for_at_once_gives_no_more_than_that() {
        let topic = |operation| acl(TOPIC, LITERAL, "orders", operation);
        let group = |name| acl(GROUP, LITERAL, name, READ);
        let nothing = some(&[]);
        let no: Result<Vec<String>, i16> = Err(42);
        let own = some(&["consumer shop/orders@billing"]);
        let viewer = some(&["viewer shop/orders"]);
        assert_eq!(
            granted(&[topic(READ), topic(DESCRIBE), group("billing")]),
            [own, viewer.clone(), nothing.clone()]
        );
        assert_eq!(
            granted(&[
                topic(WRITE),
                topic(DESCRIBE),
                topic(CREATE),
                acl(CLUSTER, LITERAL, "kafka-cluster", IDEMPOTENT_WRITE)
            ]),
            [some(&["publisher shop/orders"]), viewer, nothing.clone(), nothing.clone()]
        );
        assert_eq!(granted(&[topic(READ), group("*")]), [some(&["consumer shop/orders"]), nothing.clone()]);
        assert_eq!(granted(&[group("*")]), [nothing], "the tool asks for its topic by itself");
        let every = acl(TOPIC, LITERAL, "*", READ);
        assert_eq!(granted(&[every, group("billing")]), [no.clone(), no.clone()]);
        assert_eq!(granted(&[group("billing"), topic(CREATE)]), [no.clone(), no.clone()]);
        let denied = topic(READ).with_permission_type(2);
        let near = topic(READ).with_host("10.0.0.1".into());
        let everybody = topic(READ).with_principal("User:*".into());
        assert_eq!(granted(&[denied, near, everybody]), [no.clone(), no.clone(), no]);
    }

    #[test]
    fn a_group_is_granted_by_the_name_that_it_has_on_the_bus() {
        let asked = [acl(TOPIC, LITERAL, "orders", READ), acl(GROUP, LITERAL, "my group", READ)];
        let resource = "shop/orders@_kafka.my_20group";
        assert_eq!(granted(&asked)[0], Ok(vec![format!("consumer {resource}")]));
        let grant =
            v1::Grant { principal: "user:ada".into(), role: "consumer".into(), resource: resource.into() };
        assert_eq!(acls_of(&grant, "shop")[1].name, "my group");
    }

    #[test]
    fn a_filter_takes_what_it_names() {
        let grant = |role: &str, resource: &str| v1::Grant {
            principal: "service:billing".into(),
            role: role.into(),
            resource: resource.into(),
        };
        let all: Vec<Acl> = [
            grant("consumer", "shop/orders@mail"),
            grant("publisher", "shop/or*"),
            grant("viewer", "shop/*"),
            grant("owner", "shop/orders"),
            grant("developer", "cluster"),
        ]
        .iter()
        .flat_map(|grant| acls_of(grant, "shop"))
        .collect();
        let any = DescribeAclsRequest::default()
            .with_resource_type_filter(ANY)
            .with_pattern_type_filter(ANY)
            .with_resource_name_filter(None)
            .with_principal_filter(None)
            .with_host_filter(None)
            .with_operation(ANY)
            .with_permission_type(ANY);
        let taken = |asked: &DescribeAclsRequest| {
            let filter = Filter::from(asked);
            all.iter().filter(|acl| filter.takes(acl)).map(|acl| acl.name.as_str()).collect::<Vec<_>>()
        };
        assert_eq!(taken(&any), ["orders", "mail", "or", "*"]);
        let topics =
            any.clone().with_resource_type_filter(TOPIC).with_resource_name_filter(Some("orders".into()));
        assert_eq!(taken(&topics), ["orders"]);
        assert_eq!(taken(&topics.clone().with_pattern_type_filter(MATCH)), ["orders", "or", "*"]);
        assert_eq!(taken(&any.clone().with_operation(WRITE)), ["or"]);
        assert_eq!(taken(&any.clone().with_principal_filter(Some("service:mail".into()))), [""; 0]);
        assert_eq!(taken(&any.with_principal_filter(Some("User:service:billing".into()))).len(), 4);
    }
}
