//! The gRPC service for consumer groups on the fake bus (the in-memory test server).

use meridian_wire::v1;
use meridian_wire::v1::group_service_server::GroupService;
use tonic::{Request, Response, Status};

use super::super::group::count_events_between;
use super::super::region::PollResult;
use super::{FakeService, refuse_filter};

#[tonic::async_trait]
impl GroupService for FakeService {
    async fn heartbeat(
        &self,
        request: Request<v1::HeartbeatRequest>,
    ) -> Result<Response<v1::HeartbeatResponse>, Status> {
        let request = request.into_inner();
        self.0.with_state(|state, _| state.record_call(|hooks| hooks.heartbeats.push(request.clone())));
        let mut deadline_ms = None;
        let response = self.0.poll_until_ready(|state, now| {
            let deadline_ms = *deadline_ms.get_or_insert(now + request.wait_ms);
            if state.is_hook_enabled(|hooks| hooks.mutes_heartbeats) {
                return Ok(PollResult::RetryAt(u64::MAX));
            }
            let response = state.heartbeat(&request, now)?;
            let has_membership_changed = response.generation != request.generation || request.leaves;
            Ok(if has_membership_changed || now >= deadline_ms {
                PollResult::Ready(response)
            } else {
                PollResult::RetryAt(deadline_ms)
            })
        });
        Ok(Response::new(response.await?))
    }

    async fn commit(
        &self,
        request: Request<v1::CommitRequest>,
    ) -> Result<Response<v1::CommitResponse>, Status> {
        let request = request.into_inner();
        let lost_partitions = self.0.with_state(|state, now| state.commit(&request, now))?;
        Ok(Response::new(v1::CommitResponse { lost: lost_partitions }))
    }

    async fn create_group(
        &self,
        request: Request<v1::CreateGroupRequest>,
    ) -> Result<Response<v1::CreateGroupResponse>, Status> {
        let request = request.into_inner();
        let (group, existed) = self.0.with_state(|state, now| state.create_group(&request, now))?;
        Ok(Response::new(v1::CreateGroupResponse { group: Some(group), existed }))
    }

    async fn check_filter(
        &self,
        request: Request<v1::CheckFilterRequest>,
    ) -> Result<Response<v1::CheckFilterResponse>, Status> {
        refuse_filter(&request.get_ref().filter)?;
        Ok(Response::new(v1::CheckFilterResponse {}))
    }

    async fn update_group(
        &self,
        _: Request<v1::UpdateGroupRequest>,
    ) -> Result<Response<v1::UpdateGroupResponse>, Status> {
        Err(Status::unimplemented(
            "the fake bus does not support a group's scope, filter or deletion protection",
        ))
    }

    async fn get_group(
        &self,
        request: Request<v1::GetGroupRequest>,
    ) -> Result<Response<v1::GetGroupResponse>, Status> {
        let v1::GetGroupRequest { stream, group } = request.into_inner();
        let group = self.0.with_state(|state, now| state.describe_group((stream.as_ref(), &group), now))?;
        Ok(Response::new(v1::GetGroupResponse { group: Some(group) }))
    }

    async fn list_groups(
        &self,
        request: Request<v1::ListGroupsRequest>,
    ) -> Result<Response<v1::ListGroupsResponse>, Status> {
        let v1::ListGroupsRequest { stream, group, .. } = request.into_inner();
        let mut groups = self.0.with_state(|state, now| state.list_groups(stream.as_ref(), now));
        groups.retain(|row| group.is_empty() || row.group == group);
        Ok(Response::new(v1::ListGroupsResponse { groups, next_page_token: String::new() }))
    }

    async fn reset_group(
        &self,
        request: Request<v1::ResetGroupRequest>,
    ) -> Result<Response<v1::ResetGroupResponse>, Status> {
        let request = request.into_inner();
        let (previous_cursor, new_cursor) =
            self.0.with_state(|state, now| state.reset_group(&request, now))?;
        Ok(Response::new(v1::ResetGroupResponse {
            again: count_events_between(&new_cursor, &previous_cursor, None),
            skipped: count_events_between(&previous_cursor, &new_cursor, None),
            before: previous_cursor.to_bytes().into(),
            after: new_cursor.to_bytes().into(),
        }))
    }

    async fn delete_group(
        &self,
        request: Request<v1::DeleteGroupRequest>,
    ) -> Result<Response<v1::DeleteGroupResponse>, Status> {
        let v1::DeleteGroupRequest { stream, group } = request.into_inner();
        self.0.with_state(|state, _| state.delete_group(stream.as_ref(), &group))?;
        Ok(Response::new(v1::DeleteGroupResponse {}))
    }
}
