//! Admin calls for billing: organisations, quotas, budgets, rate cards, usage and invoices.

use std::time::Duration;

use meridian_wire::v1::billing_service_client::BillingServiceClient;
use meridian_wire::{Message, v1};
use tonic::{Response, Status};

use crate::calls::{all_pages, all_rows, call};
use crate::client::Channel;
use crate::{Admin, SdkError};

type BillingClient = BillingServiceClient<Channel>;

/// Timeout of a billing call. It is long because a node may first have to read the whole usage stream. An unresponsive
/// node is detected separately, well before this timeout.
const BILLING_CALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum size of a billing response. It is large because an invoice for many tenants arrives in one response,
/// together with its file.
const MAX_RESPONSE_BYTES: usize = 256 << 20;

impl Admin {
    async fn call_billing_service<T, F>(&self, call: impl Fn(BillingClient) -> F) -> Result<T, SdkError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let call_on_channel =
            |channel| call(BillingServiceClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES));
        Ok(self.client().call(BILLING_CALL_TIMEOUT, call_on_channel).await?.value)
    }

    /// Starts metering usage in windows of the given length. A zero `window` means one hour.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn start_metering(&self, window: Duration) -> Result<v1::StartMeteringResponse, SdkError> {
        let window_ms = u64::try_from(window.as_millis()).unwrap_or(u64::MAX);
        call!(self.call_billing_service, start_metering, v1::StartMeteringRequest { window_ms })
    }

    /// Returns whether metering is enabled, and the time up to which each region has sealed its usage.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    #[doc(alias = "metering_status")]
    pub async fn metering(&self) -> Result<v1::GetMeteringResponse, SdkError> {
        call!(self.call_billing_service, get_metering, v1::GetMeteringRequest {})
    }

    /// Creates or replaces an organisation. If `expected_version` is set, the organisation must be at that version;
    /// version 0 means that it must not exist yet.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::VersionConflict`](crate::Reason::VersionConflict) if the version does not match.
    pub async fn put_organisation(
        &self,
        organisation: v1::Organisation,
        expected_version: Option<u64>,
    ) -> Result<v1::PutOrganisationResponse, SdkError> {
        let request = v1::PutOrganisationRequest { organisation: Some(organisation), expected_version };
        call!(self.call_billing_service, put_organisation, request)
    }

    /// Lists the organisations that this client can see.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn list_organisations(&self) -> Result<Vec<v1::Organisation>, SdkError> {
        let request = v1::ListOrganisationsRequest::default();
        all_rows!(self.call_billing_service, list_organisations, request, organisations)
    }

    /// Returns an organisation, or `None` if it does not exist or this client cannot see it.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn organisation(&self, name: &str) -> Result<Option<v1::Organisation>, SdkError> {
        let request = v1::ListOrganisationsRequest { name: name.to_owned(), ..Default::default() };
        let listed_organisations =
            call!(self.call_billing_service, list_organisations, request)?.organisations;
        Ok(listed_organisations.into_iter().find(|organisation| organisation.name == name))
    }

    /// Deletes an organisation and its budgets. An organisation with uninvoiced costs requires `force`. Returns `false`
    /// if it did not exist.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn delete_organisation(&self, name: &str, force: bool) -> Result<bool, SdkError> {
        let request = v1::DeleteOrganisationRequest { name: name.to_owned(), force };
        Ok(call!(self.call_billing_service, delete_organisation, request)?.deleted)
    }

    /// Sets the quota of a tenant or principal, replacing all previous limits. Returns `false` if nothing changed.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn put_quota(&self, quota: v1::Quota) -> Result<bool, SdkError> {
        let request = v1::PutQuotaRequest { quota: Some(quota) };
        Ok(call!(self.call_billing_service, put_quota, request)?.changed)
    }

    /// Lists the quotas that match the request, with their usage in the responding region. Fetches every page.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn list_quotas(
        &self,
        request: v1::ListQuotasRequest,
    ) -> Result<v1::ListQuotasResponse, SdkError> {
        Ok(all_pages!(self.call_billing_service, list_quotas, request, quotas))
    }

    /// Removes all limits of a tenant or principal. Returns `false` if it had none.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn delete_quota(&self, request: v1::DeleteQuotaRequest) -> Result<bool, SdkError> {
        Ok(call!(self.call_billing_service, delete_quota, request)?.deleted)
    }

    /// Creates or replaces a budget.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn put_budget(&self, budget: v1::Budget) -> Result<v1::PutBudgetResponse, SdkError> {
        let request = v1::PutBudgetRequest { budget: Some(budget) };
        call!(self.call_billing_service, put_budget, request)
    }

    /// Lists the budgets that match the request, fetching every page.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn list_budgets(
        &self,
        request: v1::ListBudgetsRequest,
    ) -> Result<Vec<v1::BudgetStanding>, SdkError> {
        all_rows!(self.call_billing_service, list_budgets, request, budgets)
    }

    /// Deletes a budget. Returns `false` if it did not exist.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn delete_budget(&self, organisation: &str, name: &str) -> Result<bool, SdkError> {
        let request =
            v1::DeleteBudgetRequest { organisation: organisation.to_owned(), name: name.to_owned() };
        Ok(call!(self.call_billing_service, delete_budget, request)?.deleted)
    }

    /// Creates a rate card, or a new version of one, from its text. With `dry_run`, only validates the change.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::BadRateCard`](crate::Reason::BadRateCard) or
    /// [`Reason::MonthSealed`](crate::Reason::MonthSealed).
    pub async fn put_rate_card(
        &self,
        name: &str,
        text: &str,
        dry_run: bool,
    ) -> Result<v1::PutRateCardResponse, SdkError> {
        let (name, text) = (name.to_owned(), text.to_owned());
        let request = v1::PutRateCardRequest { name, text, dry_run, allow_unknown_regions: false };
        call!(self.call_billing_service, put_rate_card, request)
    }

    /// Lists the latest version of each rate card that this client can see.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn list_rate_cards(&self) -> Result<Vec<v1::RateCard>, SdkError> {
        all_rows!(self.call_billing_service, list_rate_cards, v1::ListRateCardsRequest::default(), rate_cards)
    }

    /// Returns one version of a rate card. Version 0 means the latest.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn rate_card(&self, name: &str, version: u64) -> Result<Option<v1::RateCard>, SdkError> {
        let request = v1::ListRateCardsRequest { name: name.to_owned(), version, ..Default::default() };
        let matching_cards = call!(self.call_billing_service, list_rate_cards, request)?.rate_cards;
        Ok(matching_cards.into_iter().find(|card| card.name == name))
    }

    /// Deletes a rate card, which no organisation may be using. Returns `false` if it did not exist.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn delete_rate_card(&self, name: &str) -> Result<bool, SdkError> {
        let request = v1::DeleteRateCardRequest { name: name.to_owned() };
        Ok(call!(self.call_billing_service, delete_rate_card, request)?.deleted)
    }

    /// Returns the usage of a month, fetching every page.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::NotMetered`](crate::Reason::NotMetered) if metering is not enabled.
    pub async fn usage(&self, request: v1::GetUsageRequest) -> Result<v1::GetUsageResponse, SdkError> {
        Ok(all_pages!(self.call_billing_service, get_usage, request, rows))
    }

    /// Returns the cost of a month, fetching every page.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::NotMetered`](crate::Reason::NotMetered) if metering is not enabled.
    pub async fn cost(&self, request: v1::GetCostRequest) -> Result<v1::GetCostResponse, SdkError> {
        Ok(all_pages!(self.call_billing_service, get_cost, request, rows))
    }

    /// Returns an invoice, a draft invoice or a credit note. If a format is given, the response also contains the
    /// document as a file.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::BillingNotFound`](crate::Reason::BillingNotFound) if it does not exist.
    pub async fn invoice(
        &self,
        invoice: v1::InvoiceRef,
        format: v1::get_invoice_request::Format,
    ) -> Result<v1::GetInvoiceResponse, SdkError> {
        let request =
            v1::GetInvoiceRequest { invoice: Some(invoice), format: format.into(), final_draft: false };
        call!(self.call_billing_service, get_invoice, request)
    }

    /// Like [`invoice`](Self::invoice), but computes the draft as the organisation's final invoice. Nodes of release
    /// 0.2.0 return the ordinary draft, so check `is_final`.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::BillingNotFound`](crate::Reason::BillingNotFound) if the invoice does not exist.
    pub async fn preview_final_invoice(
        &self,
        invoice: v1::InvoiceRef,
        format: v1::get_invoice_request::Format,
    ) -> Result<v1::GetInvoiceResponse, SdkError> {
        let request =
            v1::GetInvoiceRequest { invoice: Some(invoice), format: format.into(), final_draft: true };
        call!(self.call_billing_service, get_invoice, request)
    }

    /// Lists the sealed invoices and credit notes that match the request, newest first, without their lines and
    /// tenants. Fetches every page.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn list_invoices(
        &self,
        request: v1::ListInvoicesRequest,
    ) -> Result<Vec<v1::Invoice>, SdkError> {
        all_rows!(self.call_billing_service, list_invoices, request, invoices)
    }

    /// Seals the invoices of a month. Invoices sealed by an interrupted attempt of this call are reported as already
    /// sealed.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::MonthOpen`](crate::Reason::MonthOpen) if the month is still open.
    pub async fn seal_invoices(
        &self,
        request: v1::SealInvoicesRequest,
    ) -> Result<v1::SealInvoicesResponse, SdkError> {
        call!(self.call_billing_service, seal_invoices, request)
    }

    /// Credits all or part of a sealed invoice. Repeating the request returns the same credit note.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::BillingNotFound`](crate::Reason::BillingNotFound) if the invoice does not exist.
    pub async fn create_credit_note(
        &self,
        request: v1::CreateCreditNoteRequest,
    ) -> Result<v1::CreateCreditNoteResponse, SdkError> {
        call!(self.call_billing_service, create_credit_note, request)
    }

    /// Verifies a sealed invoice: a node recomputes it from the first usage frame onwards.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::BillingNotFound`](crate::Reason::BillingNotFound) if the invoice does not exist.
    pub async fn check_invoice(&self, invoice: v1::InvoiceRef) -> Result<v1::CheckInvoiceResponse, SdkError> {
        let request = v1::CheckInvoiceRequest { invoice: Some(invoice) };
        call!(self.call_billing_service, check_invoice, request)
    }

    /// Returns one page of the usage frames behind an invoice line. The node rereads all usage for each page.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::BillingNotFound`](crate::Reason::BillingNotFound).
    pub async fn line_frames(
        &self,
        request: v1::ListLineFramesRequest,
    ) -> Result<v1::ListLineFramesResponse, SdkError> {
        call!(self.call_billing_service, list_line_frames, request)
    }

    /// Reports discrepancies between the usage recorded by gateways, logs, regions and invoices. `month` has the form
    /// `YYYY-MM`; an empty string means the current month.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::NotMetered`](crate::Reason::NotMetered) if metering is not enabled.
    pub async fn reconciliation(&self, month: &str) -> Result<v1::GetReconciliationResponse, SdkError> {
        let request = v1::GetReconciliationRequest { month: month.to_owned() };
        call!(self.call_billing_service, get_reconciliation, request)
    }
}

/// A named object in the catalog that backups and `meridian export` include: a rate card, an organisation, a budget or a quota.
#[allow(async_fn_in_trait, reason = "callers use concrete types, whose futures are Send")]
pub trait Resource: Message + Default {
    /// The name of the kind of resource, such as `rate card`.
    const KIND: &'static str;

    /// Identifies the resource among those of its kind, in words: `budget web of acme`.
    fn describe(&self) -> String;

    /// The tenant that the resource belongs to. `None` if it does not belong to exactly one tenant.
    fn owning_tenant(&self) -> Option<&str> {
        None
    }

    /// Lists all resources of this kind that the client can see.
    ///
    /// # Errors
    /// [`SdkError`] if a request fails.
    async fn list(admin: &Admin) -> Result<Vec<Self>, SdkError>;

    /// Like [`list`](Self::list), but returns `None` if the node is too old to have this kind of resource.
    ///
    /// # Errors
    /// [`SdkError`] if a request fails.
    async fn list_if_supported(admin: &Admin) -> Result<Option<Vec<Self>>, SdkError> {
        match Self::list(admin).await {
            Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => Ok(None),
            result => result.map(Some),
        }
    }

    /// Creates the resource, which is expected not to exist.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    async fn create(&self, admin: &Admin) -> Result<(), SdkError>;
}

/// Invokes the given macro with one `key: Type` pair for each [`Resource`]: its key in a backup's manifest, and its
/// type in `v1`. Each resource is listed after its dependencies.
#[doc(hidden)]
#[macro_export]
macro_rules! with_resources {
    ($callback:ident) => {
        $callback! {
            rate_cards: RateCard,
            organisations: Organisation,
            budgets: Budget,
            quotas: Quota,
        }
    };
}

impl Resource for v1::RateCard {
    const KIND: &'static str = "rate card";

    fn describe(&self) -> String {
        format!("rate card {}", self.name)
    }

    async fn list(admin: &Admin) -> Result<Vec<Self>, SdkError> {
        admin.list_rate_cards().await
    }

    async fn create(&self, admin: &Admin) -> Result<(), SdkError> {
        // Allow unknown regions, because the rate card may come from a cluster with other regions.
        let (name, text) = (self.name.clone(), self.text.clone());
        let request = v1::PutRateCardRequest { name, text, dry_run: false, allow_unknown_regions: true };
        call!(admin.call_billing_service, put_rate_card, request).map(drop)
    }
}

impl Resource for v1::Organisation {
    const KIND: &'static str = "organisation";

    fn describe(&self) -> String {
        format!("organisation {}", self.name)
    }

    async fn list(admin: &Admin) -> Result<Vec<Self>, SdkError> {
        admin.list_organisations().await
    }

    async fn create(&self, admin: &Admin) -> Result<(), SdkError> {
        admin.put_organisation(self.clone(), Some(0)).await.map(drop)
    }
}

impl Resource for v1::Budget {
    const KIND: &'static str = "budget";

    fn describe(&self) -> String {
        format!("budget {} of {}", self.name, self.organisation)
    }

    async fn list(admin: &Admin) -> Result<Vec<Self>, SdkError> {
        let request = v1::ListBudgetsRequest { without_spend: true, ..Default::default() };
        Ok(admin.list_budgets(request).await?.into_iter().filter_map(|row| row.budget).collect())
    }

    async fn create(&self, admin: &Admin) -> Result<(), SdkError> {
        admin.put_budget(self.clone()).await.map(drop)
    }
}

impl Resource for v1::Quota {
    const KIND: &'static str = "quota";

    fn describe(&self) -> String {
        format!("the quota of {}{}", self.tenant, self.principal)
    }

    fn owning_tenant(&self) -> Option<&str> {
        Some(self.tenant.as_str()).filter(|tenant| !tenant.is_empty())
    }

    async fn list(admin: &Admin) -> Result<Vec<Self>, SdkError> {
        let listed_quotas = admin.list_quotas(v1::ListQuotasRequest::default()).await?.quotas;
        Ok(listed_quotas.into_iter().filter_map(|row| row.quota).collect())
    }

    async fn create(&self, admin: &Admin) -> Result<(), SdkError> {
        admin.put_quota(self.clone()).await.map(drop)
    }
}
