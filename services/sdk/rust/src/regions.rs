//! Admin calls for the links between regions, and for the regions' tiered storage.

use meridian_wire::v1::link_service_client::LinkServiceClient;
use meridian_wire::v1::tiering_service_client::TieringServiceClient;
use meridian_wire::{ApiError, Reason, v1};

use crate::calls::{call, service};
use crate::client::Channel;
use crate::{Admin, SdkError};

impl Admin {
    service!(call_link_service, LinkServiceClient);

    /// Lists the settings of all links, one for each direction. [`Admin::world`] reports their state and lag.
    ///
    /// # Errors
    /// [`SdkError`]. Nodes before release 0.3.0 do not support this call, and cause [`SdkError::Foreign`].
    pub async fn list_links(&self) -> Result<Vec<v1::LinkSettings>, SdkError> {
        let request = v1::ListLinksRequest {};
        Ok(self.call_link_service(|mut links| async move { links.list_links(request).await }).await?.links)
    }

    /// Changes, pauses or resumes the link that mirrors the events of `origin` to `region`. Settings that `update`
    /// leaves unset keep their values.
    ///
    /// # Errors
    /// See [`Admin::list_links`].
    pub async fn update_link(
        &self,
        origin: &str,
        region: &str,
        update: v1::LinkUpdate,
    ) -> Result<v1::UpdateLinkResponse, SdkError> {
        let request =
            v1::UpdateLinkRequest { origin: origin.into(), region: region.into(), update: Some(update) };
        call!(self.call_link_service, update_link, request)
    }

    /// Predicts whether [`Admin::update_link`] would cause gaps or block publishes. Changes nothing.
    ///
    /// # Errors
    /// See [`Admin::list_links`].
    pub async fn preview_link_update(
        &self,
        origin: &str,
        region: &str,
        update: v1::LinkUpdate,
    ) -> Result<v1::PreviewLinkUpdateResponse, SdkError> {
        let (origin, region) = (origin.into(), region.into());
        let request = v1::PreviewLinkUpdateRequest { origin, region, update: Some(update) };
        call!(self.call_link_service, preview_link_update, request)
    }

    service!(call_tiering_service, TieringServiceClient);

    /// Asks regions to copy the events that they lack from other regions, and to repair their objects. Fills in the
    /// request's stream. Returns at once; [`v1::Stream::tiering`] shows the progress.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::VersionUnsupported`] if the node runs a release before 0.4.0.
    pub async fn fill_stream(
        &self,
        stream: &str,
        mut request: v1::FillStreamRequest,
    ) -> Result<v1::FillStreamResponse, SdkError> {
        request.stream = Some(self.client().stream_ref(stream).await?);
        call!(self.call_tiering_service, fill_stream, request).map_err(explain_old_node)
    }

    /// Asks every region to replace the key of a tenant's tiered events. Returns at once; [`Admin::tenant_keys`] shows the
    /// progress.
    ///
    /// # Errors
    /// See [`Admin::fill_stream`].
    pub async fn rotate_tenant_key(&self, tenant: &str) -> Result<Vec<v1::TenantKeyStatus>, SdkError> {
        let request = v1::RotateTenantKeyRequest { tenant: tenant.to_owned() };
        Ok(call!(self.call_tiering_service, rotate_tenant_key, request).map_err(explain_old_node)?.keys)
    }

    /// Describes a tenant's key in each region that has one.
    ///
    /// # Errors
    /// See [`Admin::fill_stream`].
    pub async fn tenant_keys(&self, tenant: &str) -> Result<Vec<v1::TenantKeyStatus>, SdkError> {
        let request = v1::GetTenantKeysRequest { tenant: tenant.to_owned() };
        Ok(call!(self.call_tiering_service, get_tenant_keys, request).map_err(explain_old_node)?.keys)
    }

    /// Summarises the tiered storage of each region.
    ///
    /// # Errors
    /// See [`Admin::fill_stream`].
    pub async fn list_buckets(&self) -> Result<v1::ListBucketsResponse, SdkError> {
        let request = v1::ListBucketsRequest {};
        self.call_tiering_service(|mut tiering| async move { tiering.list_buckets(request).await })
            .await
            .map_err(explain_old_node)
    }
}

fn explain_old_node(error: SdkError) -> SdkError {
    match error {
        SdkError::Foreign { code, .. } if code == "Unimplemented" => {
            let message =
                "cannot use tiered storage: the node runs a release older than 0.4.0; upgrade all nodes";
            ApiError::new(Reason::VersionUnsupported, message).into()
        }
        error => error,
    }
}
