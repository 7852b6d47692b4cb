//! Organisation RPCs.

use meridian_metadata::catalog::{BillingChange, check_organisation};
use meridian_wire::{ApiError, v1};

use super::proposing::again;
use super::requests::{PAGE, given, page};
use crate::billing::sight::sight;
use crate::billing::state::Billing;

impl Billing {
    pub(super) async fn put_organisation(
        &self,
        request: v1::PutOrganisationRequest,
    ) -> Result<v1::PutOrganisationResponse, ApiError> {
        let organisation = given(request.organisation, "organisation")?;
        // The catalog also rejects an invalid organisation, but only after every node has logged the command.
        check_organisation(&organisation)?;
        let (name, expected_version) = (organisation.name.clone(), request.expected_version);
        let done =
            self.change_billing(BillingChange::PutOrganisation(organisation), expected_version).await?;
        let state = self.catalog().state();
        let row = state.billing().organisation(&name);
        let row =
            row.ok_or_else(|| again(&format!("organisation {name} was deleted by a concurrent request")))?;
        let organisation = Some(v1::Organisation::clone(&row.organisation));
        Ok(v1::PutOrganisationResponse { organisation, changed: done.changed })
    }

    pub(super) async fn list_organisations(
        &self,
        request: v1::ListOrganisationsRequest,
    ) -> Result<v1::ListOrganisationsResponse, ApiError> {
        let sight = sight(self)?;
        let rows = sight.organisations(&request.page_token, &request.name);
        let rows = rows.map(|row| v1::Organisation::clone(&row.organisation));
        let (organisations, next_page_token) = page(rows, (request.page_size, PAGE), |row| row.name.clone());
        Ok(v1::ListOrganisationsResponse { organisations, next_page_token })
    }

    pub(super) async fn delete_organisation(
        &self,
        request: v1::DeleteOrganisationRequest,
    ) -> Result<v1::DeleteOrganisationResponse, ApiError> {
        let v1::DeleteOrganisationRequest { name, force } = request;
        let id = self.catalog().state().billing().organisation(&name).map(|row| row.organisation.id);
        if let Some(id) = id.filter(|_| !force) {
            let present = self.present_month();
            self.meter()
                .with_books(move |books| meridian_invoice::check_billed(books, id, present))
                .await??;
        }
        let deleted = self.drop_billing(BillingChange::DeleteOrganisation(name)).await?;
        Ok(v1::DeleteOrganisationResponse { deleted })
    }
}
