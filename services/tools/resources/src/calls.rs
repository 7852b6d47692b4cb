//! The calls that make one change. A dry run validates the same list that is then executed.

use meridian_sdk::v1::consequence::Kind::DataLeavesRegion;
use meridian_sdk::{Admin, ApiError, Reason, SdkError, v1};
use meridian_wire::{Rpc, decode_message};

use crate::object::ObjectId;

/// Limits of one dry run. The size leaves room for the framing of the calls.
const MAX_CALLS_PER_DRY_RUN: usize = 20_000;
const MAX_BYTES_PER_DRY_RUN: usize = 8_000_000;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Calls(pub Vec<v1::ProposedChange>);

impl Calls {
    pub(crate) fn add(&mut self, request: &impl Rpc) {
        self.0.push(v1::ProposedChange::new(request));
    }

    /// Returns the request at `index`, if it is an `R`.
    pub(crate) fn get<R: Rpc>(&self, index: usize) -> Option<R> {
        decode_message(self.0.get(index).filter(|call| call.method == R::PATH)?.request.clone()).ok()
    }

    /// Returns the filter that the call at `index` gives to a group or queue.
    fn filter(&self, index: usize) -> Option<String> {
        (self.get::<v1::CreateGroupRequest>(index).map(|request| request.filter))
            .or_else(|| self.get::<v1::UpdateGroupRequest>(index)?.filter)
            .or_else(|| self.get::<v1::PutQueueRequest>(index)?.filter)
            .filter(|filter| !filter.is_empty())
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
            if let Some(filter) = self.filter(index) {
                Box::pin(admin.check_filter(&filter)).await?;
            }
            let lease = self.get::<v1::UpdateGroupRequest>(index).and_then(|request| request.majority_lease);
            if let Some(request) = self.get::<v1::CreateStreamRequest>(index) {
                Box::pin(admin.create(&id.name, request.settings.unwrap_or_default())).await?;
            } else if let Some(request) = self.get::<v1::UpdateStreamRequest>(index) {
                let settings = request.settings.unwrap_or_default();
                Box::pin(admin.update_stream(&id.name, settings, request.expected_version)).await?;
            } else if let Some(request) = self.get::<v1::ConvertStreamRequest>(index) {
                Box::pin(admin.convert_stream(&id.name, request.kind(), &request.home)).await?;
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

/// Returns the result of each call's dry run, which is inconclusive if there was none.
pub(crate) async fn validate_in_parts(
    admin: &Admin,
    mut calls: Vec<v1::ProposedChange>,
) -> Vec<v1::ChangeResult> {
    let mut results: Vec<v1::ChangeResult> = Vec::new();
    while !calls.is_empty() {
        let count = first_part_len(&calls);
        let part: Vec<v1::ProposedChange> = calls.drain(..count).collect();
        let mut answers = match admin.validate_changes(part).await {
            Ok(Some(answers)) => answers,
            Ok(None) => vec![unchecked_result("dry runs need a node of release 0.4.0 or later"); count],
            Err(error) => vec![unchecked_result(&error.to_string()); count],
        };
        // A later part does not see the objects that the earlier ones create.
        for answer in &mut answers {
            answer.inconclusive |= !results.is_empty();
        }
        results.extend(answers);
    }
    mark_wrong_region_conclusive(&mut results);
    results
}

/// The calls are executed in the region of their dry run, so one that only other regions serve is certain to fail,
/// unless an earlier call may add this region.
fn mark_wrong_region_conclusive(results: &mut [v1::ChangeResult]) {
    for result in results {
        let refusal = result.outcome().err();
        if refusal.as_ref().is_some_and(|error| error.allowed_regions().is_some()) {
            result.inconclusive = false;
        }
        let is_unchecked = result.inconclusive
            && refusal.is_some_and(|error| !error.metadata.contains_key("otherwise_valid"));
        if is_unchecked || result.consequences.iter().any(|row| row.kind() == DataLeavesRegion) {
            return;
        }
    }
}

fn unchecked_result(cause: &str) -> v1::ChangeResult {
    let refusal = Some(ApiError::new(Reason::Internal, cause).into());
    v1::ChangeResult { refusal, inconclusive: true, ..Default::default() }
}

fn first_part_len(calls: &[v1::ProposedChange]) -> usize {
    let mut bytes: usize = 0;
    let fitting = calls.iter().take(MAX_CALLS_PER_DRY_RUN).take_while(|call| {
        bytes += call.method.len() + call.request.len();
        bytes <= MAX_BYTES_PER_DRY_RUN
    });
    fitting.count().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_region_is_a_refusal_unless_it_may_be_added() {
        let error = ApiError::new(Reason::PlacementRefused, "not stored in eu").with("allowed_regions", "us");
        let refused =
            v1::ChangeResult { refusal: Some(error.into()), inconclusive: true, ..Default::default() };
        let copied = v1::Consequence { kind: DataLeavesRegion.into(), ..Default::default() };
        for (earlier, is_inconclusive) in [
            (v1::ChangeResult::default(), false),
            (v1::ChangeResult { consequences: vec![copied], ..Default::default() }, true),
            (unchecked_result("no leader"), true),
        ] {
            let mut results = [earlier, refused.clone()];
            mark_wrong_region_conclusive(&mut results);
            assert_eq!(results[1].inconclusive, is_inconclusive, "{results:?}");
        }
    }

    #[test]
    fn parts_fit_into_a_dry_run() {
        for (bytes, count, expected) in [(1, 3, 3), (1, 20_001, 20_000), (3_000_000, 3, 2), (9_000_000, 2, 1)]
        {
            let call = v1::ProposedChange { method: String::new(), request: vec![0_u8; bytes].into() };
            assert_eq!(first_part_len(&vec![call; count]), expected);
        }
    }
}
