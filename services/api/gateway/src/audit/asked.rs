//! What a change is asked to do, read from its request: for its record, and for the permission that it takes. Pure.

use bytes::Bytes;
use meridian_access::{Call, KeyId, PrincipalName};
use meridian_metadata::catalog::Catalog;
use meridian_types::{Cursor, StreamId, TenantName};
use meridian_wire::{ApiError, Reason, decode, v1};
use serde_json::{Value, json};

use super::asked_billing::{self, AskedBilling};
use super::asked_lists::along;

/// The longest text that names what a call is about, in characters.
const NAME: usize = 600;
/// The most bytes of what else it asks for, as JSON.
const DETAILS: usize = 8 * 1024;

/// See the module.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Asked {
    /// What the caller needs its permission on.
    pub permission_on: PermissionOn,
    /// What the call is about.
    pub on: String,
    /// What else it asks for.
    pub details: Value,
}

/// What a permission is needed on, as the request names it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum PermissionOn {
    /// The cluster: the door has looked already.
    Cluster,
    Tenant(String),
    Stream(Option<v1::StreamRef>),
    /// A consumer group of a stream.
    Group(Option<v1::StreamRef>, String),
    /// What a grant is for.
    Resource(String),
    /// The cluster, unless the caller is an owner of this organisation.
    Organisation(String),
}

/// What a record tells that its request does not: a key's id alone says nothing to who reads it once the key is gone.
#[derive(Clone, Copy)]
pub struct Known<'a> {
    /// What there is before the change.
    pub catalog: &'a Catalog,
    /// The region whose node makes it.
    pub region: &'a str,
    /// The id of the API key that it makes, if it makes one.
    pub new_key: NewKey,
}

/// The id of an API key that is made next: chosen before, so that the record of the request has it.
#[derive(Clone, Copy, Debug)]
pub struct NewKey(pub KeyId);

impl Asked {
    /// Reads the request of a change.
    ///
    /// # Errors
    /// INVALID_ARGUMENT: it cannot be read.
    pub fn read(call: &Call, message: Bytes, known: Known<'_>) -> Result<Self, ApiError> {
        let (permission_on, on, details) = parts(call, message, known)?;
        let bytes = details.to_string().len();
        let details = if bytes > DETAILS { json!({ "left_out_bytes": bytes }) } else { details };
        Ok(Self { permission_on, on: shortened(&on, NAME), details })
    }
}

/// The beginning of a text that is too long for a record.
pub(crate) fn shortened(text: &str, characters: usize) -> String {
    match text.char_indices().nth(characters) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

type Parts = (PermissionOn, String, Value);

fn of_stream(stream: Option<v1::StreamRef>, details: Value) -> Parts {
    let on = stream.as_ref().map(|named| format!("{}/{}", named.tenant, named.stream));
    (PermissionOn::Stream(stream), on.unwrap_or_default(), details)
}

fn of_group(stream: Option<v1::StreamRef>, group: String, details: Value) -> Parts {
    let v1::StreamRef { tenant, stream: name } = stream.clone().unwrap_or_default();
    let on = format!("{tenant}/{name}@{group}");
    (PermissionOn::Group(stream, group), on, details)
}

/// Where a group is to go on; null: the request does not say.
fn place(start: Option<v1::GroupStart>) -> Value {
    use v1::group_start::From;
    match start.and_then(|start| start.from) {
        None => Value::Null,
        Some(From::Earliest(_)) => json!("earliest"),
        Some(From::Latest(_)) => json!("latest"),
        Some(From::TimeMs(at)) => json!({ "time_ms": at }),
        Some(From::Cursor(cursor)) => {
            let cursor = Cursor::from_bytes(&cursor).map(|cursor| cursor.to_string()).unwrap_or_default();
            json!({ "cursor": shortened(&cursor, NAME) })
        }
    }
}

fn of_cluster(on: impl Into<String>, details: Value) -> Parts {
    (PermissionOn::Cluster, on.into(), details)
}

fn of_grant(grant: Option<v1::Grant>) -> Parts {
    let v1::Grant { principal, role, resource } = grant.unwrap_or_default();
    (PermissionOn::Resource(resource.clone()), principal, json!({ "role": role, "resource": resource }))
}

fn settings(settings: Option<v1::StreamSettings>) -> Value {
    let v1::StreamSettings {
        partitions,
        retention_ms,
        retention_bytes,
        labels,
        region_retention,
        min_regions,
        deletion_protection,
    } = settings.unwrap_or_default();
    let mut details = json!({ "partitions": partitions });
    for (name, value) in [("retention_ms", retention_ms), ("retention_bytes", retention_bytes)] {
        if let Some(value) = value {
            details[name] = value.into();
        }
    }
    if min_regions > 0 {
        details["min_regions"] = min_regions.into();
    }
    if let Some(is_protected) = deletion_protection {
        details["deletion_protection"] = is_protected.into();
    }
    if !labels.is_empty() {
        details["labels"] = json!(labels);
    }
    for (region, own) in region_retention {
        let v1::RegionRetention { retention_ms, retention_bytes } = own;
        details["region_retention"][region] =
            json!({ "retention_ms": retention_ms, "retention_bytes": retention_bytes });
    }
    details
}

/// `shard us/3`, as commands name it.
fn shard(origin: Option<&v1::Origin>, number: u32, catalog: &Catalog) -> String {
    let region = meridian_wire::origin(origin).ok().and_then(|origin| catalog.region(origin.region));
    format!("shard {}/{number}", region.map_or("?", |row| row.name.as_str()))
}

fn with_account(name: &str, catalog: &Catalog) -> Value {
    let Ok(account) = name.parse::<PrincipalName>() else { return Value::Null };
    let access = catalog.access();
    let keys = access.keys().filter(|key| key.principal == account).map(|key| key.id.to_string());
    let grants = access.grants().of(&account);
    let grants = grants.into_iter().map(|grant| format!("{} {}", grant.role, grant.resource));
    along([("api_keys", keys.collect()), ("grants", grants.collect())])
}

fn with_tenant(name: &str, catalog: &Catalog) -> Value {
    let Ok(tenant) = name.parse::<TenantName>() else { return Value::Null };
    let grants = catalog.access().grants().iter_after(None);
    let within = grants.filter(|grant| grant.resource.tenant() == Some(&tenant));
    let row = catalog.tenant_named(&tenant).and_then(|row| catalog.billing().organisation_of(row.id));
    let organisations = row.iter().map(|row| row.organisation.name.clone()).collect();
    along([("grants", within.map(|grant| grant.to_string()).collect()), ("organisations", organisations)])
}

fn parts(call: &Call, message: Bytes, known: Known<'_>) -> Result<Parts, ApiError> {
    let Known { catalog, region, new_key } = known;
    let node = |id: u32| format!("node {id}");
    Ok(match call.method() {
        "CreateStream" => {
            let v1::CreateStreamRequest { stream, settings: wanted, .. } = decode(message)?;
            of_stream(stream, settings(wanted))
        }
        "UpdateStream" => {
            let v1::UpdateStreamRequest { stream, settings: wanted, .. } = decode(message)?;
            of_stream(stream, settings(wanted))
        }
        "TrimStream" => {
            let v1::TrimStreamRequest { stream, before } = decode(message)?;
            let before = Cursor::from_bytes(&before).map(|cursor| cursor.to_string()).unwrap_or_default();
            of_stream(stream, json!({ "before": shortened(&before, NAME) }))
        }
        "SkipTransactions" => {
            let v1::SkipTransactionsRequest { stream, origin_region, partitions, dry_run } = decode(message)?;
            let details = json!({ "region": region, "origin": origin_region, "partitions": partitions, "dry_run": dry_run });
            of_stream(stream, details)
        }
        "DeleteStream" => of_stream(decode::<v1::DeleteStreamRequest>(message)?.stream, Value::Null),
        "CreateGroup" => {
            let v1::CreateGroupRequest { stream, group, start, scope } = decode(message)?;
            let is_global = scope == v1::GroupScope::Global as i32;
            let scope = if is_global { "global" } else { "region" };
            of_group(stream, group, json!({ "start": place(start), "scope": scope }))
        }
        "UpdateGroup" => {
            let request: v1::UpdateGroupRequest = decode(message)?;
            let scope = match request.scope() {
                v1::GroupScope::Global => Some("global"),
                v1::GroupScope::Region => Some("region"),
                v1::GroupScope::Unspecified => None,
            };
            let details = json!({ "scope": scope, "deletion_protection": request.deletion_protection });
            of_group(request.stream, request.group, details)
        }
        "ResetGroup" => {
            let v1::ResetGroupRequest { stream, group, to, dry_run } = decode(message)?;
            of_group(stream, group, json!({ "to": place(to), "dry_run": dry_run }))
        }
        "DeleteGroup" => {
            let v1::DeleteGroupRequest { stream, group } = decode(message)?;
            of_group(stream, group, Value::Null)
        }
        "PutQueue" => {
            let v1::PutQueueRequest { stream, group, settings, start_cursor, start_latest } =
                decode(message)?;
            let v1::QueueSettings {
                lease_ms,
                max_tries,
                dead_letters,
                ordered_by_key,
                retry_after_ms,
                delay_ms,
            } = settings.unwrap_or_default();
            let from = match start_cursor {
                Some(cursor) => Some(v1::group_start::From::Cursor(cursor)),
                None => start_latest.then(|| v1::group_start::From::Latest(v1::Latest {})),
            };
            // What is 0 or empty is as it is by default.
            let settings = json!({
                "lease_ms": lease_ms,
                "max_tries": max_tries,
                "dead_letters": dead_letters,
                "ordered_by_key": ordered_by_key,
                "retry_after_ms": retry_after_ms,
                "delay_ms": delay_ms,
            });
            let start = place(Some(v1::GroupStart { from }));
            of_group(stream, group, json!({ "settings": settings, "start": start }))
        }
        "RestoreQueue" => {
            let v1::RestoreQueueRequest { stream, group, done, jobs } = decode(message)?;
            of_group(stream, group, json!({ "done_ranges": done.len(), "jobs": jobs.len() }))
        }
        "RestoreInvoiceNumbers" => {
            let v1::RestoreInvoiceNumbersRequest { invoices, credit_notes, organisation, .. } =
                decode(message)?;
            let details =
                json!({ "invoices": invoices, "credit_notes": credit_notes, "organisation": organisation });
            (PermissionOn::Cluster, "invoice numbers".to_owned(), details)
        }
        "Redrive" => {
            let v1::RedriveRequest { stream, group, max_events, .. } = decode(message)?;
            of_group(stream, group, json!({ "max_events": max_events }))
        }
        "SettleDeletion" => {
            let v1::SettleDeletionRequest { tenant, stream_id, strays } = decode(message)?;
            let on = format!("{tenant}, deleted stream {stream_id}");
            let mut details = json!({ "lanes": strays.len() });
            if let Some(deletion) = catalog.deletion(StreamId(stream_id)) {
                details["name"] = deletion.stream.name.as_str().into();
            }
            (PermissionOn::Tenant(tenant), on, details)
        }
        "AddNode" => {
            let v1::AddNodeRequest { node: id, region, peer, client, replaces, .. } = decode(message)?;
            let mut details = json!({ "region": region, "peer": peer, "client": client });
            if replaces > 0 {
                details["replaces"] = replaces.into();
            }
            of_cluster(node(id), details)
        }
        "DrainNode" => {
            let v1::DrainNodeRequest { node: id, undo } = decode(message)?;
            of_cluster(node(id), if undo { json!({ "undo": true }) } else { Value::Null })
        }
        "RemoveNode" => of_cluster(node(decode::<v1::RemoveNodeRequest>(message)?.node), Value::Null),
        "MoveShard" => {
            let v1::MoveShardRequest { origin, number, from, to } = decode(message)?;
            of_cluster(shard(origin.as_ref(), number, catalog), json!({ "from": from, "to": to }))
        }
        "SetReplication" => {
            let replicas = decode::<v1::SetReplicationRequest>(message)?.replicas;
            of_cluster(format!("region {region}"), json!({ "replicas": replicas }))
        }
        "RestoreRegion" => {
            let v1::RestoreRegionRequest { region, incarnation, lost, .. } = decode(message)?;
            of_cluster(format!("region {region}"), json!({ "incarnation": incarnation, "lost": lost }))
        }
        "CreateTenant" => {
            of_cluster(format!("tenant {}", decode::<v1::CreateTenantRequest>(message)?.name), Value::Null)
        }
        "DeleteTenant" => {
            let name = decode::<v1::DeleteTenantRequest>(message)?.name;
            of_cluster(format!("tenant {name}"), with_tenant(&name, catalog))
        }
        "CreateServiceAccount" => {
            let v1::CreateServiceAccountRequest { name, description, has_description } = decode(message)?;
            let is_described = has_description || !description.is_empty();
            of_cluster(name, if is_described { json!({ "description": description }) } else { Value::Null })
        }
        "DeleteServiceAccount" => {
            let name = decode::<v1::DeleteServiceAccountRequest>(message)?.name;
            let details = with_account(&name, catalog);
            of_cluster(name, details)
        }
        "SetHomeTenant" => {
            let request: v1::SetHomeTenantRequest = decode(message)?;
            let v1::HomeTenant { principal, tenant, automatic } = request.home_tenant.unwrap_or_default();
            of_cluster(principal, json!({ "home_tenant": tenant, "automatic": automatic }))
        }
        "CreateApiKey" => {
            let v1::CreateApiKeyRequest { principal, expires_at_ms } = decode(message)?;
            let mut details = json!({ "new_api_key": new_key.0.to_string() });
            if expires_at_ms > 0 {
                details["expires_at_ms"] = expires_at_ms.into();
            }
            of_cluster(principal, details)
        }
        "RevokeApiKey" => {
            let id = decode::<v1::RevokeApiKeyRequest>(message)?.id;
            let key = id.parse().ok().and_then(|id| catalog.access().key(id));
            let details = key.map(|key| json!({ "principal": key.principal.as_str() }));
            of_cluster(format!("API key {id}"), details.unwrap_or_default())
        }
        "CreateGrant" => of_grant(decode::<v1::CreateGrantRequest>(message)?.grant),
        "DeleteGrant" => of_grant(decode::<v1::DeleteGrantRequest>(message)?.grant),
        method => {
            let Some(AskedBilling { owned, on, details }) =
                asked_billing::read(method, message, catalog.billing())?
            else {
                let message = format!("no audit record is defined for {}; see {}", call.name(), file!());
                return Err(ApiError::new(Reason::Internal, message));
            };
            (owned.map_or(PermissionOn::Cluster, PermissionOn::Organisation), on, details)
        }
    })
}

#[cfg(test)]
mod tests {
    use meridian_access::{ApiKey, CALLS, Grant, Needs, Scope, StoredKey};
    use meridian_metadata::catalog::{
        AccessChange, BillingChange, Change, Command, CreateStream, Genesis, MAX_FEATURE_LEVEL, NodeRow,
        RegionRow, ServiceAccountRow, StreamSettings,
    };
    use meridian_types::{NodeId, RegionId, RegionName, StreamName, TenantId, Timestamp};
    use meridian_wire::Message;

    use super::*;

    /// A cluster of the region `us`, with `changes` made.
    fn catalog(changes: impl IntoIterator<Item = Change>) -> Catalog {
        let region = RegionId(1);
        let node = NodeRow {
            id: NodeId(1),
            region,
            disk: "00000000-0000-0000-0000-0000000000d1".parse().unwrap(),
            peer_address: "http://a:1".to_owned(),
            client_address: "http://a:2".to_owned(),
            max_feature_level: MAX_FEATURE_LEVEL,
            added: false,
            replaces: None,
        };
        let genesis = Genesis {
            cluster: "00000000-0000-0000-0000-0000000000c1".parse().unwrap(),
            feature_level: MAX_FEATURE_LEVEL,
            regions: vec![RegionRow::first(region, RegionName::new("us").unwrap(), 16)],
            nodes: vec![node],
        };
        let mut catalog = Catalog::default();
        for change in std::iter::once(Change::Genesis(genesis)).chain(changes) {
            catalog.apply(Command::new(Timestamp(1), change)).unwrap();
        }
        catalog
    }

    fn read_in(catalog: &Catalog, path: &str, message: &impl Message) -> Asked {
        let call = Call::of(&format!("/meridian.v1.{path}")).expect(path);
        let known = Known { catalog, region: "eu", new_key: NewKey(KeyId(7)) };
        Asked::read(call, message.encode_to_vec().into(), known).unwrap()
    }

    fn read(path: &str, message: &impl Message) -> Asked {
        read_in(&catalog([]), path, message)
    }

    #[test]
    fn every_change_says_what_it_is_about_and_what_it_takes() {
        let catalog = Catalog::default();
        let known = Known { catalog: &catalog, region: "us", new_key: NewKey(KeyId(1)) };
        for call in CALLS.iter().filter(|call| call.is_change) {
            let asked = Asked::read(call, Bytes::new(), known).unwrap_or_else(|error| panic!("{error}"));
            let Needs::Permission(_, scope) = call.needs else { panic!("{}", call.name()) };
            let is_alike = match asked.permission_on {
                PermissionOn::Cluster => scope == Scope::Cluster,
                PermissionOn::Tenant(_) => scope == Scope::Tenant,
                PermissionOn::Stream(_) => scope == Scope::Stream,
                PermissionOn::Group(..) => scope == Scope::Group,
                PermissionOn::Resource(_) => scope == Scope::Grant,
                PermissionOn::Organisation(_) => scope == Scope::Owned,
            };
            assert!(is_alike, "{}", call.name());
        }
    }

    #[test]
    fn a_record_tells_what_was_asked_for() {
        let stream = Some(v1::StreamRef { tenant: "shop".into(), stream: "orders".into() });
        let labels = [("team".to_owned(), "a".to_owned())].into();
        let wanted = v1::StreamSettings { partitions: 4, labels, ..v1::StreamSettings::default() };
        let create = v1::CreateStreamRequest { stream, settings: Some(wanted), timeout_ms: 5 };
        let asked = read("StreamService/CreateStream", &create);
        assert_eq!(asked.on, "shop/orders");
        assert_eq!(asked.details, json!({ "partitions": 4, "labels": { "team": "a" } }));

        let origin = Some(v1::Origin { region: 1, incarnation: 2 });
        let moved = v1::MoveShardRequest { origin, number: 3, from: 4, to: 5 };
        assert_eq!(read("ClusterService/MoveShard", &moved).on, "shard us/3");
        let replicas = v1::SetReplicationRequest { replicas: 3 };
        assert_eq!(read("ClusterService/SetReplication", &replicas).on, "region eu", "where it is done");

        let stream = Some(v1::StreamRef { tenant: "shop".into(), stream: "orders".into() });
        let to = Some(v1::GroupStart { from: Some(v1::group_start::From::TimeMs(5)) });
        let reset = v1::ResetGroupRequest { stream, group: "billing".into(), to, dry_run: false };
        let reset = read("GroupService/ResetGroup", &reset);
        assert_eq!(reset.on, "shop/orders@billing");
        assert_eq!(reset.details, json!({ "to": { "time_ms": 5 }, "dry_run": false }));

        let grant =
            v1::Grant { principal: "service:x".into(), role: "viewer".into(), resource: "shop/*".into() };
        let granted = read("AccessService/CreateGrant", &v1::CreateGrantRequest { grant: Some(grant) });
        assert_eq!(granted.on, "service:x");
        assert_eq!(granted.permission_on, PermissionOn::Resource("shop/*".into()));
        assert_eq!(granted.details, json!({ "role": "viewer", "resource": "shop/*" }));
    }

    #[test]
    fn a_record_tells_whose_a_key_is_and_what_goes_with_an_account_or_a_tenant() {
        let billing = || "service:billing".parse::<PrincipalName>().unwrap();
        let id = KeyId(0xab);
        let account =
            ServiceAccountRow { name: billing(), description: String::new(), created_at: Timestamp(1) };
        let key = StoredKey {
            id,
            principal: billing(),
            hash: ApiKey::new(id, [1; 32]).hash(),
            scram: None,
            created_at: Timestamp(1),
            expires_at: None,
            last_used: None,
        };
        let grant: Grant = "service:billing publisher shop/orders".parse().unwrap();
        let catalog = catalog(
            [
                AccessChange::CreateTenant("shop".parse().unwrap()),
                AccessChange::CreateServiceAccount(account),
                AccessChange::CreateApiKey(key),
                AccessChange::CreateGrant(grant),
            ]
            .map(Change::ChangeAccess),
        );
        let name = || "service:billing".to_owned();
        let created = v1::CreateApiKeyRequest { principal: name(), expires_at_ms: 9 };
        let created = read_in(&catalog, "AccessService/CreateApiKey", &created);
        assert_eq!(created.on, name());
        assert_eq!(created.details, json!({ "new_api_key": "0000000000000007", "expires_at_ms": 9 }));

        let revoked = |id: &str| {
            let asked = v1::RevokeApiKeyRequest { id: id.to_owned() };
            let asked = read_in(&catalog, "AccessService/RevokeApiKey", &asked);
            (asked.on, asked.details)
        };
        let own = json!({ "principal": "service:billing" });
        assert_eq!(revoked("00000000000000ab"), ("API key 00000000000000ab".to_owned(), own));
        assert_eq!(revoked("ab"), ("API key ab".to_owned(), Value::Null));

        let dropped = v1::DeleteServiceAccountRequest { name: name() };
        assert_eq!(
            read_in(&catalog, "AccessService/DeleteServiceAccount", &dropped).details,
            json!({ "api_keys": ["00000000000000ab"], "grants": ["publisher shop/orders"] })
        );
        let dropped = v1::DeleteTenantRequest { name: "shop".to_owned() };
        assert_eq!(
            read_in(&catalog, "AccessService/DeleteTenant", &dropped).details,
            json!({ "grants": ["service:billing publisher shop/orders"] })
        );
        let dropped = v1::DeleteTenantRequest { name: "default".to_owned() };
        assert_eq!(read_in(&catalog, "AccessService/DeleteTenant", &dropped).details, Value::Null);
    }

    #[test]
    fn a_record_of_billing_tells_what_changes_and_a_card_by_its_hash() {
        let organisation = |tenants: &[(&str, &str)]| {
            let tenant = |(name, team): &(&str, &str)| v1::OrganisationTenant {
                name: (*name).to_owned(),
                labels: [("team".to_owned(), (*team).to_owned())].into(),
                id: 0,
            };
            let tenants = tenants.iter().map(tenant).collect();
            v1::Organisation { name: "acme".into(), tenants, ..v1::Organisation::default() }
        };
        let tenants = ["a", "b", "c"].map(|name| AccessChange::CreateTenant(name.parse().unwrap()));
        let before = Box::new(organisation(&[("a", "x"), ("b", "x"), ("c", "x")]));
        let put = BillingChange::PutOrganisation { organisation: before, expected_version: None };
        let catalog = catalog(tenants.map(Change::ChangeAccess).into_iter().chain([Change::Billing(put)]));
        let organisation = Some(organisation(&[("a", "x"), ("b", "y"), ("d", "x")]));
        let put = v1::PutOrganisationRequest { organisation, expected_version: None };
        let put = read_in(&catalog, "BillingService/PutOrganisation", &put);
        let told = json!({ "tenants": 3, "tenants_added": ["d"], "tenants_relabelled": ["b"], "tenants_removed": ["c"] });
        assert_eq!((put.on.as_str(), put.details), ("organisation acme", told));

        let quota = Some(v1::Quota { tenant: "a".into(), streams: Some(0), ..v1::Quota::default() });
        let put = read("BillingService/PutQuota", &v1::PutQuotaRequest { quota });
        assert_eq!((put.on.as_str(), put.details), ("quota of tenant a", json!({ "streams": 0 })));

        let text = "x".repeat(60_000);
        let told =
            json!({ "bytes": 60_000, "blake3": blake3::hash(text.as_bytes()).to_string(), "dry_run": false });
        let card = v1::PutRateCardRequest { name: "list".into(), text, dry_run: false };
        assert_eq!(read("BillingService/PutRateCard", &card).details, told);
    }

    #[test]
    fn a_deleted_stream_is_told_by_the_name_that_it_had() {
        let orders = CreateStream {
            tenant: TenantId::DEFAULT,
            name: StreamName::new("orders").unwrap(),
            settings: StreamSettings { partitions: 1, ..StreamSettings::default() },
        };
        let catalog = catalog([Change::CreateStream(orders), Change::DeleteStream(StreamId(1))]);
        let settled = v1::SettleDeletionRequest { tenant: "default".into(), stream_id: 1, strays: vec![] };
        let settled = read_in(&catalog, "StreamService/SettleDeletion", &settled);
        assert_eq!(settled.on, "default, deleted stream 1");
        assert_eq!(settled.details, json!({ "lanes": 0, "name": "orders" }));
    }

    #[test]
    fn a_record_is_short_whatever_is_sent() {
        let long = "é".repeat(20_000);
        let account =
            v1::CreateServiceAccountRequest { name: long.clone(), description: long, has_description: true };
        let asked = read("AccessService/CreateServiceAccount", &account);
        assert_eq!(asked.on.chars().count(), NAME + 1);
        assert!(asked.details["left_out_bytes"].as_u64().unwrap() > 40_000);
    }
}
