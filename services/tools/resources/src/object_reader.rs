//! Reads the cluster's current objects, such as streams, for comparison with declarative resources. An `ObjectReader`
//! caches each listing, so create a new one for each reconciliation pass.

use std::collections::{HashMap, HashSet};

use meridian_sdk::{Admin, Reason, SdkError, v1};
use meridian_types::TenantName;
use tokio::sync::OnceCell;

use crate::account::ServiceAccounts;
use crate::change::ExistingObject;
use crate::error::{Error, empty_if_unsupported, none_if_not_found};
use crate::grant::{GrantSpec, grant_name};
use crate::group::GroupSpec;
use crate::object::{Kind, ObjectId};
use crate::schema::SchemaSpec;
use crate::stream::{StreamMetadata, StreamSpec};
use crate::tenant::TenantSpec;

/// Maximum number of a tenant's streams that are read individually, instead of with a listing.
const MAX_INDIVIDUAL_STREAM_LOOKUPS: usize = 16;

/// A listing that is fetched on first use. A failure is cached too, so that an outage causes only one timeout.
type CachedListing<T> = OnceCell<Result<T, SdkError>>;
type StreamsByName = HashMap<String, v1::Stream>;

#[derive(Default)]
pub(crate) struct ObjectReader {
    /// The stream listing of each tenant whose streams are read in bulk instead of individually.
    streams: HashMap<TenantName, CachedListing<StreamsByName>>,
    tenants: CachedListing<Vec<v1::Tenant>>,
    quotas: CachedListing<Vec<v1::Quota>>,
    accounts: CachedListing<ServiceAccounts>,
    grants: CachedListing<HashSet<String>>,
    removed_regions: CachedListing<Vec<String>>,
}

async fn get_or_fetch_listing<T, F>(
    listing: &CachedListing<T>,
    fetch: impl FnOnce() -> F,
) -> Result<&T, SdkError>
where
    F: Future<Output = Result<T, SdkError>>,
{
    listing.get_or_init(|| Box::pin(fetch())).await.as_ref().map_err(SdkError::clone)
}

async fn list_streams(admin: &Admin) -> Result<StreamsByName, SdkError> {
    let streams = none_if_not_found(admin.list_streams().await)?.unwrap_or_default().into_iter();
    Ok(streams.map(|stream| (stream.name.clone().unwrap_or_default().stream, stream)).collect())
}

pub(crate) async fn list_quotas(admin: &Admin) -> Result<Vec<v1::Quota>, SdkError> {
    let response = admin.list_quotas(v1::ListQuotasRequest::default()).await;
    empty_if_unsupported(response.map(|page| page.quotas.into_iter().filter_map(|row| row.quota).collect()))
}

pub(crate) async fn list_removed_regions(admin: &Admin) -> Result<Vec<String>, SdkError> {
    Ok(admin.topology().await?.removed_regions.into_iter().map(|region| region.name).collect())
}

async fn list_grants(admin: &Admin) -> Result<HashSet<String>, SdkError> {
    Ok(admin.list_grants().await?.iter().map(grant_name).collect())
}

/// Returns a stream with its contract, which is empty if it has none.
pub(crate) async fn with_contract(
    admin: &Admin,
    stream: v1::Stream,
) -> Result<(v1::Stream, v1::StreamContract), SdkError> {
    let contract = match &stream.name {
        Some(name) if stream.has_contract => {
            none_if_not_found(Box::pin(admin.stream_contract(&name.stream)).await)?
        }
        _ => None,
    };
    Ok((stream, contract.unwrap_or_default()))
}

impl ObjectReader {
    /// Creates a reader for these objects. It lists a tenant's streams in bulk if many of them are needed.
    pub(crate) fn for_objects<'a>(ids: impl Iterator<Item = &'a ObjectId>) -> Self {
        let mut counts: HashMap<&TenantName, usize> = HashMap::new();
        for id in ids.filter(|id| id.kind == Kind::Stream) {
            *counts.entry(&id.tenant).or_default() += 1;
        }
        let listed = counts.into_iter().filter(|(_, count)| *count > MAX_INDIVIDUAL_STREAM_LOOKUPS);
        Self {
            streams: listed.map(|(tenant, _)| (tenant.clone(), CachedListing::new())).collect(),
            ..Self::default()
        }
    }

    async fn tenants(&self, admin: &Admin) -> Result<&Vec<v1::Tenant>, SdkError> {
        get_or_fetch_listing(&self.tenants, || admin.list_tenants()).await
    }

    pub(crate) async fn removed_regions(&self, admin: &Admin) -> Result<&Vec<String>, SdkError> {
        get_or_fetch_listing(&self.removed_regions, || list_removed_regions(admin)).await
    }

    /// Returns `None` if the principal may not list accounts, as is the case for the owner of one tenant.
    pub(crate) async fn visible_accounts(&self, admin: &Admin) -> Result<Option<&ServiceAccounts>, SdkError> {
        match get_or_fetch_listing(&self.accounts, || ServiceAccounts::read(admin)).await {
            Err(SdkError::Refused(error)) if error.reason == Reason::PermissionDenied => Ok(None),
            result => result.map(Some),
        }
    }

    /// Reads one object. `admin` must be a client for its tenant.
    pub(crate) async fn read(&self, admin: &Admin, id: &ObjectId) -> Result<Option<ExistingObject>, Error> {
        Ok(match id.kind {
            Kind::Tenant => {
                let tenants = self.tenants(admin).await?;
                let Some(tenant) = tenants.iter().find(|tenant| tenant.name == id.name) else {
                    return Ok(None);
                };
                let quotas = get_or_fetch_listing(&self.quotas, || list_quotas(admin)).await?;
                Some(ExistingObject::new(TenantSpec::from_wire(tenant, quotas)?))
            }
            Kind::Schema => Box::pin(SchemaSpec::read(admin, &id.name)).await?.map(ExistingObject::new),
            Kind::Stream => Box::pin(self.read_stream(admin, id)).await?,
            Kind::Group => {
                let (stream, group) = id.stream_and_group();
                none_if_not_found(Box::pin(admin.get_group(stream, group)).await)?
                    .map(|group| GroupSpec::from_wire(stream, &group))
                    .transpose()?
                    .map(ExistingObject::new)
            }
            Kind::ServiceAccount => {
                let accounts = get_or_fetch_listing(&self.accounts, || ServiceAccounts::read(admin)).await?;
                accounts.get(&id.tenant, &id.name)?.map(ExistingObject::new)
            }
            Kind::Grant => {
                let exists =
                    get_or_fetch_listing(&self.grants, || list_grants(admin)).await?.contains(&id.name);
                GrantSpec::from_name(&id.tenant, &id.name).filter(|_| exists).map(ExistingObject::new)
            }
        })
    }

    async fn read_stream(&self, admin: &Admin, id: &ObjectId) -> Result<Option<ExistingObject>, Error> {
        let stream = match self.streams.get(&id.tenant) {
            Some(listing) => {
                get_or_fetch_listing(listing, || list_streams(admin)).await?.get(&id.name).cloned()
            }
            None => none_if_not_found(admin.get_stream(&id.name).await)?,
        };
        let Some(stream) = stream else { return Ok(None) };
        let (stream, contract) = with_contract(admin, stream).await?;
        Ok(Some(ExistingObject {
            stream_metadata: StreamMetadata {
                version: stream.version,
                fails_over_with_tenant: stream.home.is_some_and(|home| home.fails_over_with_tenant),
            },
            spec: StreamSpec::from_wire(&id.name, stream.settings.unwrap_or_default(), &contract)?.into(),
        }))
    }
}
