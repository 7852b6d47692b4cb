//! Answers BillingService: each call by the gateway's function of the same name.

use meridian_wire::v1;
use tonic::{Request, Response, Status};

use crate::billing::state::Billing;

/// Implements BillingService.
pub struct BillingApi(pub Billing);

macro_rules! calls {
    ($($name:ident($request:ident) -> $response:ident;)*) => {
        #[tonic::async_trait]
        impl v1::billing_service_server::BillingService for BillingApi {
            $(async fn $name(&self, request: Request<v1::$request>) -> Result<Response<v1::$response>, Status> {
                self.0.gateway().answer(self.0.$name(request.into_inner()).await)
            })*
        }
    };
}

calls! {
    start_metering(StartMeteringRequest) -> StartMeteringResponse;
    get_metering(GetMeteringRequest) -> GetMeteringResponse;
    put_organisation(PutOrganisationRequest) -> PutOrganisationResponse;
    list_organisations(ListOrganisationsRequest) -> ListOrganisationsResponse;
    delete_organisation(DeleteOrganisationRequest) -> DeleteOrganisationResponse;
    put_quota(PutQuotaRequest) -> PutQuotaResponse;
    list_quotas(ListQuotasRequest) -> ListQuotasResponse;
    delete_quota(DeleteQuotaRequest) -> DeleteQuotaResponse;
    put_budget(PutBudgetRequest) -> PutBudgetResponse;
    list_budgets(ListBudgetsRequest) -> ListBudgetsResponse;
    delete_budget(DeleteBudgetRequest) -> DeleteBudgetResponse;
    put_rate_card(PutRateCardRequest) -> PutRateCardResponse;
    list_rate_cards(ListRateCardsRequest) -> ListRateCardsResponse;
    delete_rate_card(DeleteRateCardRequest) -> DeleteRateCardResponse;
    get_usage(GetUsageRequest) -> GetUsageResponse;
    get_cost(GetCostRequest) -> GetCostResponse;
    get_invoice(GetInvoiceRequest) -> GetInvoiceResponse;
    list_invoices(ListInvoicesRequest) -> ListInvoicesResponse;
    seal_invoices(SealInvoicesRequest) -> SealInvoicesResponse;
    create_credit_note(CreateCreditNoteRequest) -> CreateCreditNoteResponse;
    check_invoice(CheckInvoiceRequest) -> CheckInvoiceResponse;
    list_line_frames(ListLineFramesRequest) -> ListLineFramesResponse;
    get_reconciliation(GetReconciliationRequest) -> GetReconciliationResponse;
}
