//! Implements the billing API's quota RPCs. Quotas are enforced by the gateway.

use meridian_access::PrincipalName;
use meridian_metadata::catalog::{BillingChange, QuotaHolder};
use meridian_wire::{ApiError, v1};

use super::requests::{MAX_PAGE_SIZE, paginate, require_field};
use super::visibility::CallerBillingView;
use crate::billing::quota_status::quota_status;
use crate::billing::state::BillingManager;
use crate::billing::visibility::billing_view;

/// Returns the key that orders quotas: tenants by name, then principals. Only principal names contain a colon.
fn quota_sort_key(name: &str) -> (bool, &str) {
    (name.contains(':'), name)
}

fn quota_holder_name(quota: &v1::Quota) -> &str {
    if quota.tenant.is_empty() { &quota.principal } else { &quota.tenant }
}

/// Returns the quotas that the caller can see, in list order. `holder_filter` selects a single tenant or principal.
fn visible_quotas<'a>(
    view: &'a CallerBillingView,
    holder_filter: Option<&QuotaHolder>,
) -> Vec<&'a v1::Quota> {
    let (state, billing) = (&view.catalog, view.catalog.billing());
    let find_visible_tenant_quota =
        |id| billing.tenant_quota(id).filter(|_| view.can_view_tenant_or_its_organisation(id));
    let principal_quota =
        |name: &PrincipalName| billing.principal_quota(name).filter(|_| view.can_view_quota_of(name));
    let quotas: Vec<_> = match holder_filter {
        Some(QuotaHolder::Tenant(name)) => {
            state.tenant_by_name(name).and_then(|row| find_visible_tenant_quota(row.id)).into_iter().collect()
        }
        Some(QuotaHolder::Principal(name)) => principal_quota(name).into_iter().collect(),
        None => {
            let tenant_quotas = state.tenants_after(None).filter_map(|row| find_visible_tenant_quota(row.id));
            tenant_quotas
                .chain(billing.principal_quotas().filter_map(|(name, _)| principal_quota(name)))
                .collect()
        }
    };
    quotas.into_iter().map(AsRef::as_ref).collect()
}

impl BillingManager {
    pub(super) async fn put_quota(
        &self,
        request: v1::PutQuotaRequest,
    ) -> Result<v1::PutQuotaResponse, ApiError> {
        let change = BillingChange::PutQuota(require_field(request.quota, "quota")?);
        Ok(v1::PutQuotaResponse {
            changed: self.commit_billing_change(change, None).await?.has_changed_catalog,
        })
    }

    pub(super) async fn list_quotas(
        &self,
        request: v1::ListQuotasRequest,
    ) -> Result<v1::ListQuotasResponse, ApiError> {
        let v1::ListQuotasRequest { page_size, page_token, tenant, principal } = request;
        let has_filter = !tenant.is_empty() || !principal.is_empty();
        let holder_filter = has_filter.then(|| QuotaHolder::from_fields(&tenant, &principal)).transpose()?;
        let view = billing_view(self)?;
        let rows = visible_quotas(&view, holder_filter.as_ref()).into_iter();
        let rows =
            rows.skip_while(|quota| quota_sort_key(quota_holder_name(quota)) < quota_sort_key(&page_token));
        let page_token_of =
            |row: &v1::QuotaStanding| row.quota.as_ref().map_or("", quota_holder_name).to_owned();
        let (quotas, next_page_token) =
            paginate(rows.map(|quota| quota_status(self, quota)), (page_size, MAX_PAGE_SIZE), page_token_of);
        Ok(v1::ListQuotasResponse { quotas, next_page_token, region: self.local_node().region.to_string() })
    }

    pub(super) async fn delete_quota(
        &self,
        request: v1::DeleteQuotaRequest,
    ) -> Result<v1::DeleteQuotaResponse, ApiError> {
        let v1::DeleteQuotaRequest { tenant, principal } = request;
        QuotaHolder::from_fields(&tenant, &principal)?;
        let quota = v1::Quota { tenant, principal, ..Default::default() };
        let was_deleted = self.commit_billing_delete(BillingChange::DeleteQuota(quota)).await?;
        Ok(v1::DeleteQuotaResponse { deleted: was_deleted })
    }
}
