//! Extracts the fields of an audit record from a request and its response, as declared by the `audit` option of the proto method.

use bytes::Bytes;
use serde_json::{Value, json};

use crate::codec::decode_message;
use crate::error::ApiError;
use crate::v1;

/// The parts of an audit record that come from the request.
#[derive(Clone, Debug, PartialEq)]
pub struct RequestSummary {
    /// The resource on which the caller must have the permission that the call requires.
    pub resource: RequestResource,
    /// The object of the change, such as `node 3`.
    pub target_description: String,
    /// The recorded fields of the request, as a JSON object. Null if there are none.
    pub details: Value,
}

/// A resource as a request names it, before validation.
#[derive(Clone, Debug, PartialEq)]
pub enum RequestResource {
    /// The whole cluster.
    Cluster,
    /// A tenant. An empty name means the caller's home tenant.
    Tenant(String),
    /// The stream that the request names, if any.
    Stream(Option<v1::StreamRef>),
    /// A consumer group of a stream.
    Group(Option<v1::StreamRef>, String),
    /// A tenant name (empty for the caller's home tenant), and a subject in that tenant's schema registry.
    Subject(String, String),
    /// The resource to which a grant applies.
    Grant(String),
    /// An organisation, identified by name. The organisation's owners may make the call. Any other caller needs the
    /// call's permission on the whole cluster.
    Organisation(String),
}

/// Summarises a request to the call with the HTTP/2 path `path`. Returns `None` if the call is not audited.
///
/// # Errors
/// INVALID_ARGUMENT if the request cannot be decoded.
pub fn summarise_request(path: &str, request: Bytes) -> Result<Option<RequestSummary>, ApiError> {
    generated::summarise_request(path, request)
}

/// Whether the response reports that the call had no effect. False for calls whose responses do not report that.
///
/// # Errors
/// INVALID_ARGUMENT if the response cannot be decoded.
pub fn response_reports_noop(path: &str, response: Bytes) -> Result<bool, ApiError> {
    generated::is_unchanged(path, response)
}

#[allow(unused_parens, clippy::all)]
mod generated {
    use super::{ApiError, Bytes, RequestResource, RequestSummary, Value, decode_message, json, v1};

    fn is_non_default<T: Default + PartialEq>(value: &T) -> bool {
        *value != T::default()
    }

    include!(concat!(env!("OUT_DIR"), "/audit.rs"));
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    fn summarise_call(call: &str, request: &impl Message) -> RequestSummary {
        summarise_request(&format!("/meridian.v1.{call}"), request.encode_to_vec().into()).unwrap().unwrap()
    }

    #[test]
    fn records_the_declared_resource_target_and_details() {
        let budget = v1::Budget {
            organisation: "acme".into(),
            name: "web".into(),
            amount: "9.50".into(),
            ..Default::default()
        };
        let expected_summary = RequestSummary {
            resource: RequestResource::Organisation("acme".into()),
            target_description: "budget acme/web".into(),
            details: json!({ "amount": "9.50", "labels": {}, "thresholds": [] }),
        };
        assert_eq!(
            summarise_call("BillingService/PutBudget", &v1::PutBudgetRequest { budget: Some(budget) }),
            expected_summary
        );
    }

    #[test]
    fn omits_unset_fields_but_records_an_explicit_zero() {
        let drain_request = v1::DrainNodeRequest { node: 3, undo: false };
        assert_eq!(summarise_call("ClusterService/DrainNode", &drain_request).details, Value::Null);

        let retention = v1::RegionRetention { retention_ms: Some(5), retention_bytes: None };
        let settings = v1::StreamSettings {
            retention_bytes: Some(0),
            region_retention: [("eu".to_owned(), retention)].into(),
            ..Default::default()
        };
        let update_request = v1::UpdateStreamRequest { settings: Some(settings), ..Default::default() };
        let expected_summary = json!({
            "partitions": 0,
            "retention_bytes": 0,
            "region_retention": { "eu": { "retention_ms": 5, "retention_bytes": null } },
        });
        assert_eq!(summarise_call("StreamService/UpdateStream", &update_request).details, expected_summary);
    }

    #[test]
    fn records_enums_by_name() {
        for (scope, name) in
            [(v1::GroupScope::Global, json!("global")), (v1::GroupScope::Unspecified, Value::Null)]
        {
            let update_request = v1::UpdateGroupRequest { scope: scope.into(), ..Default::default() };
            let expected_summary =
                json!({ "scope": name, "deletion_protection": null, "majority_lease": null });
            assert_eq!(summarise_call("GroupService/UpdateGroup", &update_request).details, expected_summary);
        }
    }

    #[test]
    fn reads_are_not_audited() {
        let summary = summarise_request("/meridian.v1.StreamService/GetStream", Bytes::new());
        assert_eq!(summary.unwrap(), None);
    }
}
