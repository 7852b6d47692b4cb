//! Builds the audit record for a request that changes something.
//!
//! The `audit` option of the proto method declares most of a record. This file adds the values that are computed or read from the catalog,
//! and limits the record's size.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_access::{KeyId, PrincipalName, RpcMethod};
use meridian_metadata::catalog::{BillingState, Catalog};
use meridian_types::{Cursor, StreamId, TenantName};
use meridian_wire::audit::{RequestSummary, summarise_request};
use meridian_wire::{ApiError, Reason, decode_message, v1};
use serde_json::{Value, json};

const MAX_AUDIT_TARGET_CHARS: usize = 600;
/// The size limit of a record's details, as JSON.
const MAX_AUDIT_DETAILS_BYTES: usize = 8 * 1024;
/// Maximum number of names in a list in an audit record. Further names are only counted.
const MAX_NAMES_PER_AUDIT_LIST: usize = 50;

/// The information in an audit record that the request does not contain.
#[derive(Clone, Copy)]
pub(super) struct AuditContext<'a> {
    /// The catalog before the change.
    pub catalog: &'a Catalog,
    /// The region of the node that makes the change.
    pub region: &'a str,
    pub new_key_id: NewKeyId,
}

/// The ID for an API key that a call creates. The ID is chosen before the call runs, so that the audit record can
/// include the ID.
#[derive(Clone, Copy, Debug)]
pub struct NewKeyId(pub KeyId);

/// Summarises the request of an audited call.
///
/// # Errors
/// INVALID_ARGUMENT if the request cannot be decoded.
pub(super) fn summarise_audited_request(
    rpc_method: &RpcMethod,
    message: Bytes,
    context: AuditContext<'_>,
) -> Result<RequestSummary, ApiError> {
    let not_audited_error = || {
        ApiError::new(
            Reason::Internal,
            format!(
                "internal error: method {} is not configured for audit logging",
                rpc_method.display_name()
            ),
        )
    };
    let mut summary = summarise_request(rpc_method.path, message.clone())?.ok_or_else(not_audited_error)?;
    add_computed_audit_values(&mut summary, rpc_method, message, context)?;
    summary.target_description = truncate_with_ellipsis(&summary.target_description, MAX_AUDIT_TARGET_CHARS);
    let details_bytes = summary.details.to_string().len();
    if details_bytes > MAX_AUDIT_DETAILS_BYTES {
        summary.details = json!({ "left_out_bytes": details_bytes });
    }
    Ok(summary)
}

/// Truncates `text` to `max_chars` characters, and marks the cut with an ellipsis.
pub(super) fn truncate_with_ellipsis(text: &str, max_chars: usize) -> String {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Omits the expression, because it can quote events, and audit records reach all regions.
fn add_filter_change(details: &mut Value, filter: Option<String>) {
    if let Some(filter) = filter {
        details["filter"] = if filter.is_empty() { "removed" } else { "set" }.into();
    }
}

/// Adds the audit values that the proto method's `audit` option cannot express. Most methods have none.
fn add_computed_audit_values(
    summary: &mut RequestSummary,
    call: &RpcMethod,
    message: Bytes,
    context: AuditContext<'_>,
) -> Result<(), ApiError> {
    let RequestSummary { target_description, details, .. } = summary;
    let AuditContext { catalog, region, new_key_id } = context;
    match call.method_name() {
        "TrimStream" => {
            details["before"] = cursor_json(&decode_message::<v1::TrimStreamRequest>(message)?.before)
        }
        "SkipTransactions" => details["region"] = region.into(),
        "SettleDeletion" => {
            let stream = StreamId(decode_message::<v1::SettleDeletionRequest>(message)?.stream_id);
            if let Some(deletion) = catalog.stream_deletion(stream) {
                details["name"] = deletion.stream.name.as_str().into();
            }
        }
        "CreateGroup" => {
            let request: v1::CreateGroupRequest = decode_message(message)?;
            let scope = if request.scope() == v1::GroupScope::Global { "global" } else { "region" };
            details["scope"] = scope.into();
            details["start"] = start_position_to_json(request.start);
            add_filter_change(details, Some(request.filter).filter(|filter| !filter.is_empty()));
        }
        "UpdateGroup" => {
            add_filter_change(details, decode_message::<v1::UpdateGroupRequest>(message)?.filter)
        }
        "ResetGroup" => {
            details["to"] = start_position_to_json(decode_message::<v1::ResetGroupRequest>(message)?.to)
        }
        "PutQueue" => {
            let request: v1::PutQueueRequest = decode_message(message)?;
            details["start"] = match request.start_cursor {
                Some(cursor) => json!({ "cursor": cursor_json(&cursor) }),
                None => request.start_latest.then_some("latest").into(),
            };
            add_filter_change(details, request.filter);
        }
        "MoveShard" => {
            let v1::MoveShardRequest { origin, number, .. } = decode_message(message)?;
            let region_row = meridian_wire::parse_origin(origin.as_ref())
                .ok()
                .and_then(|origin| catalog.region(origin.region));
            *target_description =
                format!("shard {}/{number}", region_row.map_or("?", |region_row| region_row.name.as_str()));
        }
        "SetReplication" | "UpdateBalance" => *target_description = format!("region {region}"),
        "DeleteTenant" => {
            if let Ok(tenant) = decode_message::<v1::DeleteTenantRequest>(message)?.name.parse::<TenantName>()
            {
                let grants = catalog.access().grants().iter_after(None);
                add_names_to_audit_details(
                    details,
                    "grants",
                    grants.filter(|grant| grant.resource.tenant() == Some(&tenant)),
                );
                let organisation_row = catalog
                    .tenant_by_name(&tenant)
                    .and_then(|tenant_row| catalog.billing().organisation_of(tenant_row.id));
                add_names_to_audit_details(
                    details,
                    "organisations",
                    organisation_row.map(|organisation_row| &organisation_row.organisation.name),
                );
            }
        }
        "CreateServiceAccount" => {
            let request: v1::CreateServiceAccountRequest = decode_message(message)?;
            if request.has_description {
                details["description"] = request.description.into();
            }
        }
        "DeleteServiceAccount" => {
            if let Ok(account) =
                decode_message::<v1::DeleteServiceAccountRequest>(message)?.name.parse::<PrincipalName>()
            {
                let keys = catalog.access().keys().filter(|key| key.principal == account);
                add_names_to_audit_details(details, "api_keys", keys.map(|key| key.id));
                let grants = catalog.access().grants().for_principal(&account).into_iter();
                add_names_to_audit_details(
                    details,
                    "grants",
                    grants.map(|grant| format!("{} {}", grant.role, grant.resource)),
                );
            }
        }
        "CreateApiKey" => details["new_api_key"] = new_key_id.0.to_string().into(),
        // After the revocation, the key's ID alone would not show whose key it was.
        "RevokeApiKey" => {
            let id = decode_message::<v1::RevokeApiKeyRequest>(message)?.id.parse().ok();
            if let Some(key) = id.and_then(|id| catalog.access().key(id)) {
                details["principal"] = key.principal.as_str().into();
            }
        }
        "PutOrganisation" => {
            let organisation =
                decode_message::<v1::PutOrganisationRequest>(message)?.organisation.unwrap_or_default();
            add_names_to_audit_details(details, "owners", &organisation.owners);
            add_tenant_changes_to_audit_details(details, &organisation, catalog.billing());
        }
        "DeleteOrganisation" => {
            let name = decode_message::<v1::DeleteOrganisationRequest>(message)?.name;
            let budgets = catalog
                .billing()
                .organisation(&name)
                .into_iter()
                .flat_map(|organisation_row| organisation_row.budgets());
            add_names_to_audit_details(details, "budgets", budgets.map(|budget| &budget.name));
        }
        "PutQuota" => {
            set_audit_target_to_tenant_quota(
                target_description,
                &decode_message::<v1::PutQuotaRequest>(message)?.quota.unwrap_or_default().tenant,
            );
            // A quota without limits is recorded as an empty object.
            if details.is_null() {
                *details = json!({});
            }
        }
        "DeleteQuota" => set_audit_target_to_tenant_quota(
            target_description,
            &decode_message::<v1::DeleteQuotaRequest>(message)?.tenant,
        ),
        // Record only a hash of the rate card, because the usage stream stores its full text.
        "PutRateCard" => {
            let rate_card_text = decode_message::<v1::PutRateCardRequest>(message)?.text;
            details["blake3"] = blake3::hash(rate_card_text.as_bytes()).to_string().into();
        }
        "SealInvoices" => {
            let v1::SealInvoicesRequest { organisation, final_month, .. } = decode_message(message)?;
            if organisation.is_empty() {
                *target_description = "all organisations".to_owned();
            }
            if !final_month.is_empty() {
                details["month"] = final_month.into();
                details["final"] = true.into();
            }
        }
        _ => {}
    }
    Ok(())
}

/// The text form of an encoded cursor, or an empty string if the cursor is invalid.
fn cursor_json(bytes: &[u8]) -> Value {
    let text = Cursor::from_bytes(bytes).map(|cursor| cursor.to_string()).unwrap_or_default();
    truncate_with_ellipsis(&text, MAX_AUDIT_TARGET_CHARS).into()
}

/// A group's start position, or null if the request has none.
fn start_position_to_json(start: Option<v1::GroupStart>) -> Value {
    use v1::group_start::From;
    match start.and_then(|start| start.from) {
        None => Value::Null,
        Some(From::Earliest(_)) => json!("earliest"),
        Some(From::Latest(_)) => json!("latest"),
        Some(From::TimeMs(time_ms)) => json!({ "time_ms": time_ms }),
        Some(From::Cursor(cursor)) => json!({ "cursor": cursor_json(&cursor) }),
    }
}

/// Sets the audit target to the tenant's quota. If `tenant` is empty, the quota is a principal's, which `target`
/// already names.
fn set_audit_target_to_tenant_quota(target: &mut String, tenant: &str) {
    if !tenant.is_empty() {
        *target = format!("quota of tenant {tenant}");
    }
}

/// Records a list of names under `key`, unless the list is empty.
fn add_names_to_audit_details(
    details: &mut Value,
    key: &str,
    names: impl IntoIterator<Item = impl ToString>,
) {
    let mut names = names.into_iter();
    let mut listed_names: Vec<String> =
        names.by_ref().take(MAX_NAMES_PER_AUDIT_LIST).map(|name| name.to_string()).collect();
    if listed_names.len() == MAX_NAMES_PER_AUDIT_LIST {
        let omitted_count = names.count();
        listed_names.extend((omitted_count > 0).then(|| format!("and {omitted_count} more")));
    }
    if !listed_names.is_empty() {
        details[key] = listed_names.into();
    }
}

/// Records the tenants that are added, relabelled or removed. Unchanged tenants are omitted, because an organisation
/// can have thousands.
fn add_tenant_changes_to_audit_details(
    details: &mut Value,
    organisation: &v1::Organisation,
    billing: &BillingState,
) {
    fn labels_by_tenant(organisation: &v1::Organisation) -> BTreeMap<&String, &BTreeMap<String, String>> {
        organisation.tenants.iter().map(|tenant| (&tenant.name, &tenant.labels)).collect()
    }
    let old_labels = billing.organisation(&organisation.name).map(|row| labels_by_tenant(&row.organisation));
    let (old_labels, new_labels) = (old_labels.unwrap_or_default(), labels_by_tenant(organisation));
    let relabelled_tenants = new_labels
        .keys()
        .filter(|name| old_labels.get(**name).is_some_and(|labels| *labels != new_labels[**name]));
    add_names_to_audit_details(
        details,
        "tenants_added",
        new_labels.keys().filter(|name| !old_labels.contains_key(**name)),
    );
    add_names_to_audit_details(details, "tenants_relabelled", relabelled_tenants);
    add_names_to_audit_details(
        details,
        "tenants_removed",
        old_labels.keys().filter(|name| !new_labels.contains_key(**name)),
    );
    details["tenants"] = new_labels.len().into();
}

#[cfg(test)]
mod tests {
    use meridian_access::{AccessRequirement, ApiKey, CALLS, Grant, PermissionScope, StoredApiKey};
    use meridian_metadata::catalog::{
        AccessChange, BillingChange, BootstrapCluster, CatalogChange, Command, CreateStream,
        MAX_FEATURE_LEVEL, NodeRow, RegionRow, ServiceAccountRow, StreamSettings,
    };
    use meridian_types::{NodeId, RegionId, RegionName, StreamName, TenantId, Timestamp};
    use meridian_wire::Message;
    use meridian_wire::audit::{RequestResource, response_reports_noop};

    use super::*;

    /// Builds a catalog with the single region `us` and applies `changes`.
    fn build_catalog(changes: impl IntoIterator<Item = CatalogChange>) -> Catalog {
        let region = RegionId(1);
        let node = NodeRow {
            id: NodeId(1),
            region,
            disk: "00000000-0000-0000-0000-0000000000d1".parse().unwrap(),
            peer_address: "http://a:1".to_owned(),
            client_address: "http://a:2".to_owned(),
            max_feature_level: MAX_FEATURE_LEVEL,
            added_after_bootstrap: false,
            replaced_node: None,
        };
        let genesis = BootstrapCluster {
            cluster: "00000000-0000-0000-0000-0000000000c1".parse().unwrap(),
            feature_level: MAX_FEATURE_LEVEL,
            regions: vec![RegionRow::at_first_incarnation(region, RegionName::new("us").unwrap(), 16)],
            founders: vec![node],
        };
        let mut catalog = Catalog::default();
        for change in std::iter::once(CatalogChange::BootstrapCluster(genesis)).chain(changes) {
            catalog.apply(Command::new(Timestamp(1), change)).unwrap();
        }
        catalog
    }

    fn summarise_with_catalog(catalog: &Catalog, path: &str, message: &impl Message) -> RequestSummary {
        let rpc_method = RpcMethod::from_path(&format!("/meridian.v1.{path}")).expect(path);
        let context = AuditContext { catalog, region: "eu", new_key_id: NewKeyId(KeyId(7)) };
        summarise_audited_request(rpc_method, message.encode_to_vec().into(), context).unwrap()
    }

    fn summarise_call(path: &str, message: &impl Message) -> RequestSummary {
        summarise_with_catalog(&build_catalog([]), path, message)
    }

    #[test]
    fn audited_resource_matches_permission_scope_for_every_change() {
        let catalog = Catalog::default();
        let context = AuditContext { catalog: &catalog, region: "us", new_key_id: NewKeyId(KeyId(1)) };
        for call in CALLS.iter().filter(|call| call.is_audited_change) {
            let request = summarise_audited_request(call, Bytes::new(), context)
                .unwrap_or_else(|error| panic!("{error}"));
            let AccessRequirement::Permission(_, scope) = call.requirement else {
                panic!("{}", call.display_name())
            };
            let scopes_match = match request.resource {
                RequestResource::Cluster => scope == PermissionScope::Cluster,
                RequestResource::Tenant(_) => scope == PermissionScope::Tenant,
                RequestResource::Stream(_) => scope == PermissionScope::Stream,
                RequestResource::Group(..) => scope == PermissionScope::Group,
                RequestResource::Subject(..) => scope == PermissionScope::Subject,
                RequestResource::Grant(_) => scope == PermissionScope::Grant,
                RequestResource::Organisation(_) => scope == PermissionScope::Owned,
            };
            assert!(scopes_match, "{}", call.display_name());
        }
    }

    #[test]
    fn audit_record_has_request_target_and_details() {
        let stream = Some(v1::StreamRef { tenant: "shop".into(), stream: "orders".into() });
        let labels = [("team".to_owned(), "a".to_owned())].into();
        let stream_settings = v1::StreamSettings { partitions: 4, labels, ..v1::StreamSettings::default() };
        let create_request =
            v1::CreateStreamRequest { stream, settings: Some(stream_settings), timeout_ms: 5 };
        let request = summarise_call("StreamService/CreateStream", &create_request);
        assert_eq!(request.target_description, "shop/orders");
        assert_eq!(request.details, json!({ "partitions": 4, "labels": { "team": "a" } }));

        let origin = Some(v1::Origin { region: 1, incarnation: 2 });
        let move_shard_request = v1::MoveShardRequest { origin, number: 3, from: 4, to: 5 };
        assert_eq!(
            summarise_call("ClusterService/MoveShard", &move_shard_request).target_description,
            "shard us/3"
        );
        let set_replication_request = v1::SetReplicationRequest { replicas: 3 };
        assert_eq!(
            summarise_call("ClusterService/SetReplication", &set_replication_request).target_description,
            "region eu",
            "where it is done"
        );

        let stream = Some(v1::StreamRef { tenant: "shop".into(), stream: "orders".into() });
        let reset_target = Some(v1::GroupStart { from: Some(v1::group_start::From::TimeMs(5)) });
        let reset_request =
            v1::ResetGroupRequest { stream, group: "billing".into(), to: reset_target, dry_run: false };
        let reset_summary = summarise_call("GroupService/ResetGroup", &reset_request);
        assert_eq!(reset_summary.target_description, "shop/orders@billing");
        assert_eq!(reset_summary.details, json!({ "to": { "time_ms": 5 }, "dry_run": false }));

        let grant =
            v1::Grant { principal: "service:x".into(), role: "viewer".into(), resource: "shop/*".into() };
        let grant_summary =
            summarise_call("AccessService/CreateGrant", &v1::CreateGrantRequest { grant: Some(grant) });
        assert_eq!(grant_summary.target_description, "service:x");
        assert_eq!(grant_summary.resource, RequestResource::Grant("shop/*".into()));
        assert_eq!(grant_summary.details, json!({ "role": "viewer", "resource": "shop/*" }));
    }

    #[test]
    fn records_key_owner_and_deleted_dependents() {
        let billing_principal = || "service:billing".parse::<PrincipalName>().unwrap();
        let id = KeyId(0xab);
        let account = ServiceAccountRow {
            name: billing_principal(),
            description: String::new(),
            created_at: Timestamp(1),
        };
        let key = StoredApiKey {
            id,
            principal: billing_principal(),
            hash: ApiKey::new(id, [1; 32]).hash(),
            scram_verifiers: None,
            created_at: Timestamp(1),
            expires_at: None,
            last_used_at: None,
        };
        let grant: Grant = "service:billing publisher shop/orders".parse().unwrap();
        let catalog = build_catalog(
            [
                AccessChange::CreateTenant("shop".parse().unwrap()),
                AccessChange::CreateServiceAccount(account),
                AccessChange::CreateApiKey(key),
                AccessChange::CreateGrant(grant),
            ]
            .map(CatalogChange::ChangeAccess),
        );
        let name = || "service:billing".to_owned();
        let create_key_call = v1::CreateApiKeyRequest { principal: name(), expires_at_ms: 9 };
        let create_key_call =
            summarise_with_catalog(&catalog, "AccessService/CreateApiKey", &create_key_call);
        assert_eq!(create_key_call.target_description, name());
        assert_eq!(create_key_call.details, json!({ "new_api_key": "0000000000000007", "expires_at_ms": 9 }));

        let summarise_revocation = |id: &str| {
            let request = v1::RevokeApiKeyRequest { id: id.to_owned() };
            let request = summarise_with_catalog(&catalog, "AccessService/RevokeApiKey", &request);
            (request.target_description, request.details)
        };
        let expected = json!({ "principal": "service:billing" });
        assert_eq!(
            summarise_revocation("00000000000000ab"),
            ("API key 00000000000000ab".to_owned(), expected)
        );
        assert_eq!(summarise_revocation("ab"), ("API key ab".to_owned(), Value::Null));

        let delete_request = v1::DeleteServiceAccountRequest { name: name() };
        assert_eq!(
            summarise_with_catalog(&catalog, "AccessService/DeleteServiceAccount", &delete_request).details,
            json!({ "api_keys": ["00000000000000ab"], "grants": ["publisher shop/orders"] })
        );
        let delete_request = v1::DeleteTenantRequest { name: "shop".to_owned() };
        assert_eq!(
            summarise_with_catalog(&catalog, "AccessService/DeleteTenant", &delete_request).details,
            json!({ "grants": ["service:billing publisher shop/orders"] })
        );
        let delete_request = v1::DeleteTenantRequest { name: "default".to_owned() };
        assert_eq!(
            summarise_with_catalog(&catalog, "AccessService/DeleteTenant", &delete_request).details,
            Value::Null
        );
    }

    #[test]
    fn records_billing_diff_and_rate_card_hash() {
        let new_organisation = |tenants: &[(&str, &str)]| {
            let tenant = |(name, team): &(&str, &str)| v1::OrganisationTenant {
                name: (*name).to_owned(),
                labels: [("team".to_owned(), (*team).to_owned())].into(),
                id: 0,
            };
            let tenants = tenants.iter().map(tenant).collect();
            v1::Organisation { name: "acme".into(), tenants, ..v1::Organisation::default() }
        };
        let tenants = ["a", "b", "c"].map(|name| AccessChange::CreateTenant(name.parse().unwrap()));
        let old_organisation = new_organisation(&[("a", "x"), ("b", "x"), ("c", "x")]);
        let put_organisation =
            CatalogChange::from_billing_change(BillingChange::PutOrganisation(old_organisation), None);
        let catalog =
            build_catalog(tenants.map(CatalogChange::ChangeAccess).into_iter().chain([put_organisation]));
        let organisation = Some(new_organisation(&[("a", "x"), ("b", "y"), ("d", "x")]));
        let put_organisation = v1::PutOrganisationRequest { organisation, expected_version: None };
        let put_organisation =
            summarise_with_catalog(&catalog, "BillingService/PutOrganisation", &put_organisation);
        let expected = json!({ "tenants": 3, "tenants_added": ["d"], "tenants_relabelled": ["b"], "tenants_removed": ["c"] });
        assert_eq!(
            (put_organisation.target_description.as_str(), put_organisation.details),
            ("organisation acme", expected)
        );

        let quota = Some(v1::Quota { tenant: "a".into(), streams: Some(0), ..v1::Quota::default() });
        let put_organisation = summarise_call("BillingService/PutQuota", &v1::PutQuotaRequest { quota });
        assert_eq!(
            (put_organisation.target_description.as_str(), put_organisation.details),
            ("quota of tenant a", json!({ "streams": 0 }))
        );

        let text = "x".repeat(60_000);
        let expected =
            json!({ "bytes": 60_000, "blake3": blake3::hash(text.as_bytes()).to_string(), "dry_run": false });
        let card = v1::PutRateCardRequest { name: "list".into(), text, ..Default::default() };
        assert_eq!(summarise_call("BillingService/PutRateCard", &card).details, expected);
    }

    #[test]
    fn records_former_name_of_deleted_stream() {
        let create_orders = CreateStream {
            tenant: TenantId::DEFAULT,
            name: StreamName::new("orders").unwrap(),
            settings: StreamSettings { partitions: 1, ..StreamSettings::default() },
        };
        let catalog = build_catalog([
            CatalogChange::CreateStream(create_orders),
            CatalogChange::DeleteStream(StreamId(1)),
        ]);
        let settle_deletion_call =
            v1::SettleDeletionRequest { tenant: "default".into(), stream_id: 1, strays: vec![] };
        let settle_deletion_call =
            summarise_with_catalog(&catalog, "StreamService/SettleDeletion", &settle_deletion_call);
        assert_eq!(settle_deletion_call.target_description, "default, deleted stream 1");
        assert_eq!(settle_deletion_call.details, json!({ "lanes": 0, "name": "orders" }));
    }

    #[test]
    fn truncates_oversized_requests() {
        let long_text = "é".repeat(20_000);
        let create_account_request = v1::CreateServiceAccountRequest {
            name: long_text.clone(),
            description: long_text,
            has_description: true,
        };
        let request = summarise_call("AccessService/CreateServiceAccount", &create_account_request);
        assert_eq!(request.target_description.chars().count(), MAX_AUDIT_TARGET_CHARS + 1);
        assert!(request.details["left_out_bytes"].as_u64().unwrap() > 40_000);
    }

    /// Every new method that creates or deletes an object must be handled in `response_reports_noop`.
    #[test]
    fn create_and_delete_calls_report_noops() {
        /// Methods whose empty response does not mean that nothing changed. `CreateApiKey` always creates a key,
        /// `DeleteStream`, `DeleteGroup` and `DeleteSchemaVersions` fail if the target is missing, `CreateGroup` reports
        /// a no-op through `existed`, and no-ops of `PutQueue` and `PutStreamContract` are not detected.
        const NO_OP_EXEMPT_METHODS: [&str; 7] = [
            "CreateApiKey",
            "DeleteStream",
            "CreateGroup",
            "DeleteGroup",
            "DeleteSchemaVersions",
            "PutQueue",
            "PutStreamContract",
        ];
        for call in CALLS.iter().filter(|call| call.is_audited_change) {
            let verbs = [
                "Create",
                "Delete",
                "Revoke",
                "Put",
                "Start",
                "Seal",
                "SetHome",
                "SetKafkaDefaults",
                "SetShardCount",
                "SetSurvival",
                "FinalizeUpgrade",
                "MoveHome",
                "ConvertStream",
                "MoveStream",
                "FailOverRegion",
                "FailBackRegion",
                "UpdateLink",
                "RegisterSchema",
                "ImportSchemas",
            ];
            let has_mutating_verb = verbs.iter().any(|verb| call.method_name().starts_with(verb));
            // An empty response decodes with every flag false, which means "nothing changed" only for methods that
            // create or delete.
            let reports_noop = response_reports_noop(call.path, Bytes::new()).unwrap();
            assert_eq!(
                reports_noop,
                has_mutating_verb && !NO_OP_EXEMPT_METHODS.contains(&call.method_name()),
                "{}",
                call.display_name()
            );
        }
        let create_group_method = RpcMethod::from_path("/meridian.v1.GroupService/CreateGroup").unwrap();
        let already_exists_response = v1::CreateGroupResponse { group: None, existed: true };
        assert_eq!(
            response_reports_noop(create_group_method.path, already_exists_response.encode_to_vec().into())
                .ok(),
            Some(true)
        );
    }

    #[test]
    fn long_lists_end_with_a_count() {
        let mut details = Value::Null;
        add_names_to_audit_details(&mut details, "keys", 0..0);
        assert_eq!(details, Value::Null);
        add_names_to_audit_details(&mut details, "keys", 0..MAX_NAMES_PER_AUDIT_LIST + 2);
        assert_eq!(details["keys"][MAX_NAMES_PER_AUDIT_LIST], "and 2 more");
    }

    #[test]
    fn computed_audit_values_override_proto_options() {
        let seal_request = v1::SealInvoicesRequest { final_month: "2026-03".into(), ..Default::default() };
        let seal_summary = summarise_call("BillingService/SealInvoices", &seal_request);
        assert_eq!(seal_summary.target_description, "all organisations");
        assert_eq!(seal_summary.details, json!({ "month": "2026-03", "early": false, "final": true }));

        let quota = Some(v1::Quota { principal: "user:ada".into(), ..Default::default() });
        let put_organisation = summarise_call("BillingService/PutQuota", &v1::PutQuotaRequest { quota });
        assert_eq!(
            (put_organisation.target_description.as_str(), put_organisation.details),
            ("quota of user:ada", json!({}))
        );
    }
}
