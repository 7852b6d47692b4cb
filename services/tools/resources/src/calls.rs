//! The calls that make one change. A dry run validates the same list that is then executed.

use meridian_sdk::{Admin, ApiError, Reason, SdkError, v1};
use meridian_wire::{Rpc, decode_message};

use crate::object::ObjectId;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Calls(pub Vec<v1::ProposedChange>);

impl Calls {
    pub(crate) fn add(&mut self, request: &impl Rpc) {
        self.0.push(v1::ProposedChange::new(request));
    }

    /// Returns the request at `index`, if it is an `R`.
    fn get<R: Rpc>(&self, index: usize) -> Option<R> {
        decode_message(self.0.get(index).filter(|call| call.method == R::PATH)?.request.clone()).ok()
    }

    /// Makes the calls in order. Some go through the client's own methods, which notice an older node that ignores a
    /// field, wait for a home to move, and never leave a new tenant unrestricted.
    pub(crate) async fn execute(&self, admin: &Admin, id: &ObjectId) -> Result<(), SdkError> {
        let mut done = 0;
        if self.get::<v1::CreateTenantRequest>(0).is_some()
            && let Some(request) = self.get::<v1::SetTenantRegionsRequest>(1)
        {
            Box::pin(admin.create_restricted_tenant(&request.name, &request.regions)).await?;
            done = 2;
        }
        for (index, call) in self.0.iter().enumerate().skip(done) {
            let lease = self.get::<v1::UpdateGroupRequest>(index).and_then(|request| request.majority_lease);
            if let Some(request) = self.get::<v1::CreateStreamRequest>(index) {
                Box::pin(admin.create(&id.name, request.settings.unwrap_or_default())).await?;
            } else if let Some(request) = self.get::<v1::UpdateStreamRequest>(index) {
                let settings = request.settings.unwrap_or_default();
                Box::pin(admin.update_stream(&id.name, settings, request.expected_version)).await?;
            } else if let Some(request) = self.get::<v1::SetSurvivalRequest>(index) {
                Box::pin(admin.set_survival(request)).await?;
            } else if let Some(enabled) = lease {
                let (stream, group) = id.stream_and_group();
                Box::pin(admin.set_group_majority_lease(stream, group, enabled)).await?;
            } else {
                admin.execute_change(call).await.map_err(|error| match error {
                    SdkError::Foreign { code, .. } if code == "Unimplemented" => {
                        let message = format!("the node's release lacks {}; upgrade all nodes", call.method);
                        SdkError::Refused(ApiError::new(Reason::VersionUnsupported, message))
                    }
                    error => error,
                })?;
            }
        }
        Ok(())
    }
}
