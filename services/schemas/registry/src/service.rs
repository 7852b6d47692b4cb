//! Dispatches each RPC of `SchemaService` to its handler.

use meridian_gateway::Gateway;
use meridian_wire::v1;
use meridian_wire::v1::schema_service_server::SchemaService;
use tonic::{Request, Response, Status};

use crate::{
    compatibility, contracts, decode, delete, export, list, read, register, settings, stream_clients,
};

type RpcResult<T> = Result<Response<T>, Status>;

/// The schema service, acting for the gateway's caller.
pub struct SchemaApi(pub Gateway);

#[tonic::async_trait]
impl SchemaService for SchemaApi {
    async fn register_schema(
        &self,
        request: Request<v1::RegisterSchemaRequest>,
    ) -> RpcResult<v1::RegisterSchemaResponse> {
        self.0.to_grpc_response(register::register_schema(&self.0, request.into_inner()).await)
    }

    async fn import_schemas(
        &self,
        request: Request<v1::ImportSchemasRequest>,
    ) -> RpcResult<v1::ImportSchemasResponse> {
        self.0.to_grpc_response(register::import_schemas(&self.0, request.into_inner()).await)
    }

    async fn lookup_schema(
        &self,
        request: Request<v1::LookupSchemaRequest>,
    ) -> RpcResult<v1::LookupSchemaResponse> {
        self.0.to_grpc_response(read::lookup_schema(&self.0, request.into_inner()).await)
    }

    async fn get_schema(&self, request: Request<v1::GetSchemaRequest>) -> RpcResult<v1::GetSchemaResponse> {
        self.0.to_grpc_response(read::get_schema(&self.0, request.into_inner()).await)
    }

    async fn get_schema_version(
        &self,
        request: Request<v1::GetSchemaVersionRequest>,
    ) -> RpcResult<v1::GetSchemaVersionResponse> {
        self.0.to_grpc_response(read::get_schema_version(&self.0, request.into_inner()).await)
    }

    async fn list_schema_versions(
        &self,
        request: Request<v1::ListSchemaVersionsRequest>,
    ) -> RpcResult<v1::ListSchemaVersionsResponse> {
        self.0.to_grpc_response(list::list_schema_versions(&self.0, request.into_inner()).await)
    }

    async fn list_schema_contexts(
        &self,
        request: Request<v1::ListSchemaContextsRequest>,
    ) -> RpcResult<v1::ListSchemaContextsResponse> {
        self.0.to_grpc_response(list::list_schema_contexts(&self.0, request.get_ref()))
    }

    async fn check_schema(
        &self,
        request: Request<v1::CheckSchemaRequest>,
    ) -> RpcResult<v1::CheckSchemaResponse> {
        self.0.to_grpc_response(compatibility::check_schema(&self.0, request.into_inner()).await)
    }

    async fn delete_schema_versions(
        &self,
        request: Request<v1::DeleteSchemaVersionsRequest>,
    ) -> RpcResult<v1::DeleteSchemaVersionsResponse> {
        self.0.to_grpc_response(delete::delete_schema_versions(&self.0, request.into_inner()).await)
    }

    async fn get_schema_settings(
        &self,
        request: Request<v1::GetSchemaSettingsRequest>,
    ) -> RpcResult<v1::GetSchemaSettingsResponse> {
        self.0.to_grpc_response(settings::get_schema_settings(&self.0, request.get_ref()))
    }

    async fn list_schema_settings(
        &self,
        request: Request<v1::ListSchemaSettingsRequest>,
    ) -> RpcResult<v1::ListSchemaSettingsResponse> {
        self.0.to_grpc_response(settings::list_schema_settings(&self.0, request.get_ref()))
    }

    async fn update_schema_settings(
        &self,
        request: Request<v1::UpdateSchemaSettingsRequest>,
    ) -> RpcResult<v1::UpdateSchemaSettingsResponse> {
        self.0.to_grpc_response(settings::update_schema_settings(&self.0, request.into_inner()).await)
    }

    async fn get_stream_contract(
        &self,
        request: Request<v1::GetStreamContractRequest>,
    ) -> RpcResult<v1::GetStreamContractResponse> {
        self.0.to_grpc_response(contracts::get_stream_contract(&self.0, request.into_inner()).await)
    }

    async fn put_stream_contract(
        &self,
        request: Request<v1::PutStreamContractRequest>,
    ) -> RpcResult<v1::PutStreamContractResponse> {
        self.0.to_grpc_response(contracts::put_stream_contract(&self.0, request.into_inner()).await)
    }

    async fn list_stream_clients(
        &self,
        request: Request<v1::ListStreamClientsRequest>,
    ) -> RpcResult<v1::ListStreamClientsResponse> {
        self.0.to_grpc_response(stream_clients::list_stream_clients(&self.0, request.into_inner()).await)
    }

    async fn decode_payloads(
        &self,
        request: Request<v1::DecodePayloadsRequest>,
    ) -> RpcResult<v1::DecodePayloadsResponse> {
        self.0.to_grpc_response(decode::decode_payloads(&self.0, request.into_inner()).await)
    }

    async fn export_async_api(
        &self,
        request: Request<v1::ExportAsyncApiRequest>,
    ) -> RpcResult<v1::ExportAsyncApiResponse> {
        self.0.to_grpc_response(export::export_async_api(&self.0, request.into_inner()).await)
    }
}
