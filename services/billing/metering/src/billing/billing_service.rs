//! Implements `BillingService` by delegating each RPC to the `Gateway` method of the same name.

use meridian_wire::v1;
use tonic::{Request, Response, Status};

use crate::billing::state::BillingManager;

/// Implements BillingService.
pub struct BillingApi(pub BillingManager);

macro_rules! calls {
    ($($name:ident($request:ident) -> $response:ident;)*) => {
        #[tonic::async_trait]
        impl v1::billing_service_server::BillingService for BillingApi {
            $(async fn $name(&self, request: Request<v1::$request>) -> Result<Response<v1::$response>, Status> {
                self.0.gateway().to_grpc_response(self.0.$name(request.into_inner()).await)
            })*
        }
    };
}

meridian_wire::with_billing_methods!(calls);
