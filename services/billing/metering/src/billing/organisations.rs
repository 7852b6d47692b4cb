//! Implements the billing API's RPCs for organisations.

use meridian_metadata::catalog::{BillingChange, check_organisation};
use meridian_wire::{ApiError, v1};

use super::proposals::retryable_error;
use super::requests::{MAX_PAGE_SIZE, paginate, require_field};
use crate::billing::state::BillingManager;
use crate::billing::visibility::billing_view;

impl BillingManager {
    pub(super) async fn put_organisation(
        &self,
        request: v1::PutOrganisationRequest,
    ) -> Result<v1::PutOrganisationResponse, ApiError> {
        let organisation = require_field(request.organisation, "organisation")?;
        // Validate before proposing, because the catalog would reject an invalid organisation only after every node
        // has logged the command.
        check_organisation(&organisation)?;
        let (name, expected_version) = (organisation.name.clone(), request.expected_version);
        let outcome = self
            .commit_billing_change(BillingChange::PutOrganisation(organisation), expected_version)
            .await?;
        let state = self.catalog().state();
        let row = state.billing().organisation(&name);
        let row = row.ok_or_else(|| {
            retryable_error(&format!("organisation {name} was deleted by a concurrent request"))
        })?;
        let organisation = Some(v1::Organisation::clone(&row.organisation));
        Ok(v1::PutOrganisationResponse { organisation, changed: outcome.has_changed_catalog })
    }

    pub(super) async fn list_organisations(
        &self,
        request: v1::ListOrganisationsRequest,
    ) -> Result<v1::ListOrganisationsResponse, ApiError> {
        let view = billing_view(self)?;
        let rows = view.visible_organisations(&request.page_token, &request.name);
        let rows = rows.map(|row| v1::Organisation::clone(&row.organisation));
        let (organisations, next_page_token) =
            paginate(rows, (request.page_size, MAX_PAGE_SIZE), |row| row.name.clone());
        Ok(v1::ListOrganisationsResponse { organisations, next_page_token })
    }

    pub(super) async fn delete_organisation(
        &self,
        request: v1::DeleteOrganisationRequest,
    ) -> Result<v1::DeleteOrganisationResponse, ApiError> {
        let v1::DeleteOrganisationRequest { name, force } = request;
        // An organisation that exists only in a dry run has no usage.
        let id =
            self.lane_reader().catalog().state().billing().organisation(&name).map(|row| row.organisation.id);
        if let Some(id) = id.filter(|_| !force) {
            let current_month = self.current_month();
            self.metering_service()
                .with_fresh_ledger(move |ledger| {
                    meridian_invoice::check_fully_billed(ledger, id, current_month)
                })
                .await??;
        }
        let deleted = self.commit_billing_delete(BillingChange::DeleteOrganisation(name)).await?;
        Ok(v1::DeleteOrganisationResponse { deleted })
    }
}
