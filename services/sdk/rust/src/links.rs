//! Admin calls that limit, compress, pause and resume the links between regions.

use meridian_wire::v1;
use meridian_wire::v1::link_service_client::LinkServiceClient;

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
}
