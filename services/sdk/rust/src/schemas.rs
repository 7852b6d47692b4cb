//! Admin calls for the schema registry and for stream contracts.

use meridian_wire::v1;
use meridian_wire::v1::schema_service_client::SchemaServiceClient;

use crate::calls::{all_rows, call, service};
use crate::client::Channel;
use crate::{Admin, SdkError};

/// Maximum size of a response, which can hold a schema with its dependencies, or the schemas of all streams.
const MAX_RESPONSE_BYTES: usize = 256 << 20;

/// Generates a method for each RPC whose request has a `tenant`.
macro_rules! tenant_calls {
    ($($(#[$doc:meta])* $name:ident($request:ident) -> $response:ident;)+) => {$(
        $(#[$doc])*
        ///
        /// An empty `tenant` selects the client's tenant.
        ///
        /// # Errors
        /// [`SdkError`] if the request fails. [`SdkError::registry_code`] identifies the registry's errors.
        pub async fn $name(&self, mut request: v1::$request) -> Result<v1::$response, SdkError> {
            request.tenant = self.tenant_or_default(request.tenant).await?;
            call!(self.call_schema_service, $name, request)
        }
    )+};
}

impl Admin {
    service!(call_schema_service, SchemaServiceClient, MAX_RESPONSE_BYTES);

    async fn tenant_or_default(&self, tenant: String) -> Result<String, SdkError> {
        Ok(if tenant.is_empty() { self.client().tenant().await?.into() } else { tenant })
    }

    tenant_calls! {
        /// Adds a schema to a subject, or returns the version that already has it.
        register_schema(RegisterSchemaRequest) -> RegisterSchemaResponse;
        /// Imports schema versions with their existing ids, without compatibility checks.
        import_schemas(ImportSchemasRequest) -> ImportSchemasResponse;
        /// Finds the version of a subject that has a given schema.
        lookup_schema(LookupSchemaRequest) -> LookupSchemaResponse;
        /// Returns a schema by its id or GUID, with its dependencies.
        get_schema(GetSchemaRequest) -> GetSchemaResponse;
        /// Returns one version of a subject, with its dependencies. Version 0 means the latest.
        get_schema_version(GetSchemaVersionRequest) -> GetSchemaVersionResponse;
        /// Lists a tenant's schema contexts.
        list_schema_contexts(ListSchemaContextsRequest) -> ListSchemaContextsResponse;
        /// Checks a schema against the versions of a subject, without registering it.
        check_schema(CheckSchemaRequest) -> CheckSchemaResponse;
        /// Deletes one version of a subject, or all of them.
        delete_schema_versions(DeleteSchemaVersionsRequest) -> DeleteSchemaVersionsResponse;
        /// Returns the settings of a subject, a context or a tenant.
        get_schema_settings(GetSchemaSettingsRequest) -> GetSchemaSettingsResponse;
        /// Lists all schema settings that are set in a tenant.
        list_schema_settings(ListSchemaSettingsRequest) -> ListSchemaSettingsResponse;
        /// Changes the settings of a subject, a context or a tenant.
        update_schema_settings(UpdateSchemaSettingsRequest) -> UpdateSchemaSettingsResponse;
        /// Returns an AsyncAPI document of the streams that this client can see.
        export_async_api(ExportAsyncApiRequest) -> ExportAsyncApiResponse;
    }

    /// Lists the schema versions that match the request, fetching every page. An empty `tenant` selects the client's tenant.
    ///
    /// # Errors
    /// [`SdkError`] if a request fails.
    pub async fn list_schema_versions(
        &self,
        mut request: v1::ListSchemaVersionsRequest,
    ) -> Result<Vec<v1::SchemaVersion>, SdkError> {
        request.tenant = self.tenant_or_default(request.tenant).await?;
        all_rows!(self.call_schema_service, list_schema_versions, request, versions)
    }

    /// Returns a stream's contract, which is empty if none was set.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn stream_contract(&self, stream: &str) -> Result<v1::StreamContract, SdkError> {
        let request = v1::GetStreamContractRequest { stream: Some(self.client().stream_ref(stream).await?) };
        Ok(call!(self.call_schema_service, get_stream_contract, request)?.contract.unwrap_or_default())
    }

    /// Replaces a stream's contract, and returns it as stored.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn put_stream_contract(
        &self,
        stream: &str,
        contract: v1::StreamContract,
    ) -> Result<v1::StreamContract, SdkError> {
        let stream = Some(self.client().stream_ref(stream).await?);
        let request = v1::PutStreamContractRequest { stream, contract: Some(contract) };
        Ok(call!(self.call_schema_service, put_stream_contract, request)?.contract.unwrap_or_default())
    }

    /// Lists the publishers and consumers of a stream that the nodes have observed.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn list_stream_clients(&self, stream: &str) -> Result<v1::ListStreamClientsResponse, SdkError> {
        let request = v1::ListStreamClientsRequest { stream: Some(self.client().stream_ref(stream).await?) };
        call!(self.call_schema_service, list_stream_clients, request)
    }

    /// Converts up to 1,000 keys or values of a stream to JSON.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails. A payload that cannot be decoded has its own `error`.
    pub async fn decode_payloads(
        &self,
        stream: &str,
        payloads: Vec<v1::EncodedPayload>,
    ) -> Result<Vec<v1::DecodedPayload>, SdkError> {
        let stream = Some(self.client().stream_ref(stream).await?);
        let request = v1::DecodePayloadsRequest { stream, payloads };
        Ok(call!(self.call_schema_service, decode_payloads, request)?.payloads)
    }
}
