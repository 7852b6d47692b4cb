//! A call as it came in at the client listener: what its record says of it besides who calls.

use std::net::SocketAddr;

use http::{HeaderMap, HeaderValue};
use meridian_access::Call;
use meridian_wire::REQUEST_ID_KEY;

/// The longest id that a caller may choose.
const CHOSEN_BYTES: usize = 128;

/// See the module.
#[derive(Debug)]
pub struct Incoming {
    /// What is called; none: nobody may call that.
    pub call: Option<&'static Call>,
    /// Where the connection comes from.
    pub from: Option<SocketAddr>,
    /// Nobody else chooses it, so no caller can have its call taken for another's.
    id: u128,
    /// What the caller wants to know it by.
    chosen: Option<HeaderValue>,
}

impl Incoming {
    /// A call with a random id.
    pub fn new(path: &str, headers: &HeaderMap, from: Option<SocketAddr>, id: u128) -> Self {
        let chosen = headers.get(REQUEST_ID_KEY).filter(|value| is_id(value.as_bytes())).cloned();
        Self { call: Call::of(path), from, id, chosen }
    }

    /// Names the call in its record.
    pub fn id(&self) -> String {
        format!("{:032x}", self.id)
    }

    /// What the caller is told.
    pub fn request_id(&self) -> Option<HeaderValue> {
        self.chosen.clone().or_else(|| HeaderValue::try_from(self.id()).ok())
    }
}

fn is_id(bytes: &[u8]) -> bool {
    (1..=CHOSEN_BYTES).contains(&bytes.len()) && bytes.iter().all(u8::is_ascii_graphic)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_chooses_its_id_if_that_is_one() {
        let told = |chosen: &[u8]| {
            let headers = [(REQUEST_ID_KEY.parse().unwrap(), HeaderValue::from_bytes(chosen).unwrap())];
            let incoming = Incoming::new("/x", &headers.into_iter().collect(), None, 7);
            incoming.request_id().unwrap()
        };
        let own = format!("{:032x}", 7);
        assert_eq!(told(b"4bf92f35-77b3/1"), "4bf92f35-77b3/1");
        for bad in [&b""[..], b"two words", b"tab\tbed", b"\xff\xfe", &[b'x'; CHOSEN_BYTES + 1]] {
            assert_eq!(told(bad), own.as_str(), "{bad:?}");
        }
    }
}
