//! The details of an incoming client call that its audit record needs, other than the caller's identity.

use std::net::SocketAddr;

use http::{HeaderMap, HeaderValue};
use meridian_access::RpcMethod;
use meridian_wire::REQUEST_ID_KEY;

/// Maximum length of a client-supplied request id.
const MAX_REQUEST_ID_BYTES: usize = 128;

/// The audit context of one client call.
#[derive(Debug)]
pub struct CallContext {
    /// The method called, or `None` if the path is not in the permission table.
    pub rpc_method: Option<&'static RpcMethod>,
    pub remote_addr: Option<SocketAddr>,
    /// The id of the call's audit record. The server generates it, so that a caller cannot reuse another call's id.
    audit_id: u128,
    /// The request id that the client supplied, if it is valid.
    client_request_id: Option<HeaderValue>,
}

impl CallContext {
    /// Creates the context for a call. `audit_id` must be random.
    pub fn new(path: &str, headers: &HeaderMap, remote_addr: Option<SocketAddr>, audit_id: u128) -> Self {
        let client_request_id =
            headers.get(REQUEST_ID_KEY).filter(|value| is_valid_request_id(value.as_bytes())).cloned();
        Self { rpc_method: RpcMethod::from_path(path), remote_addr, audit_id, client_request_id }
    }

    /// Returns the id of the call's audit record.
    pub fn audit_id(&self) -> String {
        format!("{:032x}", self.audit_id)
    }

    /// Returns the request id for the response: the client's own, or else the generated one.
    pub fn request_id(&self) -> Option<HeaderValue> {
        self.client_request_id.clone().or_else(|| HeaderValue::try_from(self.audit_id()).ok())
    }
}

fn is_valid_request_id(bytes: &[u8]) -> bool {
    (1..=MAX_REQUEST_ID_BYTES).contains(&bytes.len()) && bytes.iter().all(u8::is_ascii_graphic)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_client_request_id_only_if_valid() {
        let request_id_for = |client_request_id: &[u8]| {
            let headers =
                [(REQUEST_ID_KEY.parse().unwrap(), HeaderValue::from_bytes(client_request_id).unwrap())];
            let context = CallContext::new("/x", &headers.into_iter().collect(), None, 7);
            context.request_id().unwrap()
        };
        let generated_id = format!("{:032x}", 7);
        assert_eq!(request_id_for(b"4bf92f35-77b3/1"), "4bf92f35-77b3/1");
        for invalid_id in
            [&b""[..], b"two words", b"tab\tbed", b"\xff\xfe", &[b'x'; MAX_REQUEST_ID_BYTES + 1]]
        {
            assert_eq!(request_id_for(invalid_id), generated_id.as_str(), "{invalid_id:?}");
        }
    }
}
