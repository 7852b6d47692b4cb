//! Quota RPCs. Enforcement is in `crate::quotas`.

use meridian_access::PrincipalName;
use meridian_metadata::catalog::{BillingChange, QuotaHolder};
use meridian_wire::{ApiError, v1};

use super::requests::{PAGE, given, page};
use super::sight::Sight;
use crate::billing::quota_status::quota_standing;
use crate::billing::sight::sight;
use crate::billing::state::Billing;

/// Orders quotas by holder: tenants by name, then principals. Principal names always contain a colon, and tenant names
/// never do.
fn place(name: &str) -> (bool, &str) {
    (name.contains(':'), name)
}

fn holder(quota: &v1::Quota) -> &str {
    if quota.tenant.is_empty() { &quota.principal } else { &quota.tenant }
}

/// Returns the quotas that the caller can see, in list order, optionally for one holder only.
fn seen<'a>(sight: &'a Sight, only: Option<&QuotaHolder>) -> Vec<&'a v1::Quota> {
    let (state, billing) = (&sight.state, sight.state.billing());
    let of_tenant = |id| billing.tenant_quota(id).filter(|_| sight.views_or_owns(id));
    let of_principal = |name: &PrincipalName| billing.principal_quota(name).filter(|_| sight.knows(name));
    let quotas: Vec<_> = match only {
        Some(QuotaHolder::Tenant(name)) => {
            state.tenant_named(name).and_then(|row| of_tenant(row.id)).into_iter().collect()
        }
        Some(QuotaHolder::Principal(name)) => of_principal(name).into_iter().collect(),
        None => {
            let tenants = state.tenants_after(None).filter_map(|row| of_tenant(row.id));
            tenants.chain(billing.principal_quotas().filter_map(|(name, _)| of_principal(name))).collect()
        }
    };
    quotas.into_iter().map(AsRef::as_ref).collect()
}

impl Billing {
    pub(super) async fn put_quota(
        &self,
        request: v1::PutQuotaRequest,
    ) -> Result<v1::PutQuotaResponse, ApiError> {
        let change = BillingChange::PutQuota(given(request.quota, "quota")?);
        Ok(v1::PutQuotaResponse { changed: self.change_billing(change, None).await?.changed })
    }

    pub(super) async fn list_quotas(
        &self,
        request: v1::ListQuotasRequest,
    ) -> Result<v1::ListQuotasResponse, ApiError> {
        let v1::ListQuotasRequest { page_size, page_token, tenant, principal } = request;
        let is_named = !tenant.is_empty() || !principal.is_empty();
        let only = is_named.then(|| QuotaHolder::named(&tenant, &principal)).transpose()?;
        let sight = sight(self)?;
        let rows = seen(&sight, only.as_ref()).into_iter();
        let rows = rows.skip_while(|quota| place(holder(quota)) < place(&page_token));
        let token = |row: &v1::QuotaStanding| row.quota.as_ref().map_or("", holder).to_owned();
        let (quotas, next_page_token) =
            page(rows.map(|quota| quota_standing(self, quota)), (page_size, PAGE), token);
        Ok(v1::ListQuotasResponse { quotas, next_page_token, region: self.me().region.to_string() })
    }

    pub(super) async fn delete_quota(
        &self,
        request: v1::DeleteQuotaRequest,
    ) -> Result<v1::DeleteQuotaResponse, ApiError> {
        let v1::DeleteQuotaRequest { tenant, principal } = request;
        QuotaHolder::named(&tenant, &principal)?;
        let quota = v1::Quota { tenant, principal, ..Default::default() };
        let deleted = self.drop_billing(BillingChange::DeleteQuota(quota)).await?;
        Ok(v1::DeleteQuotaResponse { deleted })
    }
}
