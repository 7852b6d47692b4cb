//! Handles DescribeAcls, CreateAcls and DeleteAcls. The `grants` module maps ACLs to grants.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::create_acls_response::AclCreationResult;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::delete_acls_response::{DeleteAclsFilterResult, DeleteAclsMatchingAcl};
use kafka_protocol::messages::describe_acls_response::{AclDescription, DescribeAclsResource};
use kafka_protocol::messages::{
    CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest, DeleteAclsResponse, DescribeAclsRequest,
    DescribeAclsResponse,
};
use kafka_protocol::protocol::StrBytes;
use meridian_wire::{ApiError, Reason, v1};

use super::grants::{Acl, AclFilter, RESOURCE_TYPE_TOPIC, acl_to_grants, grant_to_acls};
use super::{TopicError, join_with_concurrency_limit, names};
use crate::Caller;
use crate::session::Session;

/// Maximum number of ACLs per request. The limit bounds the work, because converting one ACL to grants can examine all
/// the other ACLs in the request.
const MAX_ACLS_PER_REQUEST: usize = 1000;

/// Returns the caller's tenant. Kafka ACLs name no tenant, so they are mapped to grants in the caller's tenant.
async fn caller_tenant<C: Caller>(caller: &C) -> Result<String, TopicError> {
    let identity = caller.call_rpc(v1::WhoAmIRequest {}).await?;
    if identity.tenant.is_empty() {
        let message = "cannot determine the ACL's tenant, because you have access to several tenants: use `meridian grant`";
        return Err(TopicError::new(ResponseError::InvalidRequest, message));
    }
    Ok(identity.tenant)
}

/// Converts an API error to a Kafka error. A permission denial becomes `ClusterAuthorizationFailed` instead of a topic
/// authorisation error.
fn to_acl_error(error: ApiError) -> TopicError {
    match error.reason {
        Reason::PermissionDenied => TopicError::new(ResponseError::ClusterAuthorizationFailed, error.message),
        _ => error.into(),
    }
}

/// Lists the grants that the client can see, each with its equivalent ACLs.
async fn list_grants<C: Caller>(caller: &C, tenant: &str) -> Result<Vec<(v1::Grant, Vec<Acl>)>, TopicError> {
    let (mut visible_grants, mut page_token) = (Vec::new(), String::new());
    loop {
        let request = v1::ListGrantsRequest { page_size: 0, page_token };
        let response = caller.call_rpc(request).await.map_err(to_acl_error)?;
        let grants = response.grants.into_iter().map(|grant| {
            let acls = grant_to_acls(&grant, tenant);
            (grant, acls)
        });
        visible_grants.extend(grants.filter(|(_, acls)| !acls.is_empty()));
        page_token = response.next_page_token;
        if page_token.is_empty() {
            return Ok(visible_grants);
        }
    }
}

/// Handles DescribeAcls.
pub(crate) async fn describe_acls<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DescribeAclsRequest,
) -> DescribeAclsResponse {
    describe_matching_acls(session.caller(), &request).await.unwrap_or_else(|rejection| {
        DescribeAclsResponse::default()
            .with_error_code(rejection.code())
            .with_error_message(rejection.into_message())
    })
}

async fn describe_matching_acls<C: Caller>(
    caller: &C,
    request: &DescribeAclsRequest,
) -> Result<DescribeAclsResponse, TopicError> {
    let tenant = caller_tenant(caller).await?;
    let filter = AclFilter::from(request);
    let mut resources: BTreeMap<(i8, i8, String), Vec<AclDescription>> = BTreeMap::new();
    for acl in list_grants(caller, &tenant).await?.into_iter().flat_map(|(_, acls)| acls) {
        if !filter.matches(&acl) {
            continue;
        }
        let description = AclDescription::default()
            .with_principal(StrBytes::from_string(acl.principal))
            .with_host(StrBytes::from_static_str(Acl::HOST))
            .with_operation(acl.operation)
            .with_permission_type(Acl::PERMISSION_TYPE);
        let descriptions =
            resources.entry((acl.resource_type, acl.pattern_type, acl.resource_name)).or_default();
        // Two grants can yield the same ACL, for example for two groups of one topic.
        if !descriptions.contains(&description) {
            descriptions.push(description);
        }
    }
    let resources = resources.into_iter().map(|((resource_type, pattern_type, name), acls)| {
        DescribeAclsResource::default()
            .with_resource_type(resource_type)
            .with_pattern_type(pattern_type)
            .with_resource_name(StrBytes::from_string(name))
            .with_acls(acls)
    });
    Ok(DescribeAclsResponse::default().with_error_message(None).with_resources(resources.collect()))
}

/// Handles CreateAcls.
pub(crate) async fn create_acls<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: CreateAclsRequest,
) -> CreateAclsResponse {
    create_all_acls(session.caller(), &request.creations).await
}

async fn create_all_acls<C: Caller>(caller: &C, creations: &[AclCreation]) -> CreateAclsResponse {
    let tenant = if creations.len() > MAX_ACLS_PER_REQUEST {
        let message =
            format!("too many ACLs ({}): create at most {MAX_ACLS_PER_REQUEST} per request", creations.len());
        Err(TopicError::new(ResponseError::InvalidRequest, message))
    } else {
        caller_tenant(caller).await
    };
    let create_results = join_with_concurrency_limit(
        creations.iter().map(|acl| create_acl(caller, acl, creations, &tenant)).collect(),
    )
    .await;
    let results = create_results.into_iter().map(|result| match result {
        Ok(()) => AclCreationResult::default().with_error_message(None),
        Err(rejection) => AclCreationResult::default()
            .with_error_code(rejection.code())
            .with_error_message(rejection.into_message()),
    });
    CreateAclsResponse::default().with_results(results.collect())
}

async fn create_acl<C: Caller>(
    caller: &C,
    acl: &AclCreation,
    requested_acls: &[AclCreation],
    tenant: &Result<String, TopicError>,
) -> Result<(), TopicError> {
    let tenant = tenant.as_ref().map_err(Clone::clone)?;
    // Ignore aliases, because an ACL on an alias's name applies to a topic that may be created under that name later.
    let topic = names::resolve_topic_name(&acl.resource_name, |stream| caller.cached_stream(stream))
        .filter(|topic| !topic.is_alias());
    if let Some(topic) =
        topic.filter(|topic| acl.resource_type == RESOURCE_TYPE_TOPIC && !topic.is_writable_by_clients())
    {
        return Err(TopicError::read_only_topic(
            &topic,
            "create the ACL on the topic that has the same name as the stream; that topic's ACLs also \
             apply to the view",
        ));
    }
    for grant in acl_to_grants(acl, requested_acls, tenant)? {
        let request = v1::CreateGrantRequest { grant: Some(grant) };
        caller.call_rpc(request).await.map_err(to_acl_error)?;
    }
    Ok(())
}

/// Handles DeleteAcls.
pub(crate) async fn delete_acls<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DeleteAclsRequest,
) -> DeleteAclsResponse {
    let mut results = Vec::with_capacity(request.filters.len());
    // Apply the filters sequentially, so that a filter does not match ACLs that an earlier one deleted.
    for filter in &request.filters {
        results.push(match delete_matching_grants(session.caller(), filter).await {
            Ok(acls) => DeleteAclsFilterResult::default().with_error_message(None).with_matching_acls(acls),
            Err(rejection) => DeleteAclsFilterResult::default()
                .with_error_code(rejection.code())
                .with_error_message(rejection.into_message()),
        });
    }
    DeleteAclsResponse::default().with_filter_results(results)
}

/// Deletes every grant that has an ACL matching the filter, and returns all ACLs of those grants.
async fn delete_matching_grants<C: Caller>(
    caller: &C,
    filter: &DeleteAclsFilter,
) -> Result<Vec<DeleteAclsMatchingAcl>, TopicError> {
    let tenant = caller_tenant(caller).await?;
    let filter = AclFilter::from(filter);
    let mut removed_acls = Vec::new();
    for (grant, acls) in list_grants(caller, &tenant).await? {
        if !acls.iter().any(|acl| filter.matches(acl)) {
            continue;
        }
        let request = v1::DeleteGrantRequest { grant: Some(grant) };
        let delete_result = caller.call_rpc(request).await.map_err(to_acl_error);
        let (error, message) = match delete_result {
            Ok(_) => (0, None),
            Err(rejection) => (rejection.code(), rejection.into_message()),
        };
        removed_acls.extend(acls.into_iter().map(|acl| {
            DeleteAclsMatchingAcl::default()
                .with_error_code(error)
                .with_error_message(message.clone())
                .with_resource_type(acl.resource_type)
                .with_pattern_type(acl.pattern_type)
                .with_resource_name(StrBytes::from_string(acl.resource_name))
                .with_principal(StrBytes::from_string(acl.principal))
                .with_host(StrBytes::from_static_str(Acl::HOST))
                .with_operation(acl.operation)
                .with_permission_type(Acl::PERMISSION_TYPE)
        }));
    }
    Ok(removed_acls)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::BytesMut;
    use kafka_protocol::protocol::Encodable as _;
    use parking_lot::Mutex;

    use super::*;
    use crate::fake::FakeBackend;

    /// Creates a fake backend that stores grants.
    fn backend_with_grants() -> (FakeBackend, Arc<Mutex<Vec<v1::Grant>>>) {
        let (backend, grants) = (FakeBackend::default(), Arc::new(Mutex::new(Vec::new())));
        backend.on_rpc(|_: v1::WhoAmIRequest| {
            Ok(v1::WhoAmIResponse { tenant: "shop".into(), ..v1::WhoAmIResponse::default() })
        });
        let stored_grants = grants.clone();
        backend.on_rpc(move |request: v1::CreateGrantRequest| {
            stored_grants.lock().push(request.grant.unwrap());
            Ok(v1::CreateGrantResponse { created: true })
        });
        let stored_grants = grants.clone();
        // Return one grant per page.
        backend.on_rpc(move |request: v1::ListGrantsRequest| {
            let (stored_grants, index) =
                (stored_grants.lock(), request.page_token.parse::<usize>().unwrap_or_default());
            let next_page_token =
                if index + 1 < stored_grants.len() { (index + 1).to_string() } else { String::new() };
            Ok(v1::ListGrantsResponse {
                grants: stored_grants.iter().skip(index).take(1).cloned().collect(),
                next_page_token,
            })
        });
        let stored_grants = grants.clone();
        backend.on_rpc(move |request: v1::DeleteGrantRequest| {
            stored_grants.lock().retain(|grant| Some(grant) != request.grant.as_ref());
            Ok(v1::DeleteGrantResponse { deleted: true })
        });
        (backend, grants)
    }

    #[tokio::test]
    async fn creates_describes_and_deletes_acls() {
        let (backend, grants) = backend_with_grants();
        let caller = backend.caller();
        backend.create_stream("orders", 1);
        let build_acl_creation = |name: &'static str, operation| {
            AclCreation::default()
                .with_resource_type(RESOURCE_TYPE_TOPIC)
                .with_resource_name(name.into())
                .with_principal("User:ada".into())
                .with_host("*".into())
                .with_operation(operation)
                .with_permission_type(Acl::PERMISSION_TYPE)
        };
        let create_result = create_all_acls(
            &caller,
            &[
                build_acl_creation("orders", 3),
                build_acl_creation("other", 4),
                build_acl_creation("eu.orders", 3),
            ],
        )
        .await;
        create_result.encode(&mut BytesMut::new(), 3).unwrap();
        assert_eq!(
            create_result.results.iter().map(|entry| entry.error_code).collect::<Vec<_>>(),
            [0, 0, 29]
        );
        assert_eq!(grants.lock().len(), 2);

        let match_all_request = DescribeAclsRequest::default()
            .with_resource_type_filter(1)
            .with_pattern_type_filter(1)
            .with_operation(1)
            .with_permission_type(1)
            .with_resource_name_filter(None)
            .with_principal_filter(None)
            .with_host_filter(None);
        let described_resources = describe_matching_acls(&caller, &match_all_request).await.unwrap();
        (1..=3).for_each(|version| described_resources.encode(&mut BytesMut::new(), version).unwrap());
        let described_resources = described_resources
            .resources
            .iter()
            .map(|entry| (entry.resource_name.as_str(), entry.acls[0].operation));
        assert_eq!(described_resources.collect::<Vec<_>>(), [("orders", 3), ("other", 4)]);

        let filter = DeleteAclsFilter::default()
            .with_resource_type_filter(RESOURCE_TYPE_TOPIC)
            .with_resource_name_filter(Some("orders".into()))
            .with_pattern_type_filter(3)
            .with_operation(1)
            .with_permission_type(1)
            .with_principal_filter(None)
            .with_host_filter(None);
        assert_eq!(delete_matching_grants(&caller, &filter).await.unwrap().len(), 1);
        assert_eq!(grants.lock()[0].resource, "shop/other");
        assert_eq!(delete_matching_grants(&caller, &filter).await, Ok(Vec::new()));

        let alias_result = create_all_acls(&caller, &[build_acl_creation("us.orders", 3)]).await;
        assert_eq!(alias_result.results[0].error_code, 0);
    }
}
