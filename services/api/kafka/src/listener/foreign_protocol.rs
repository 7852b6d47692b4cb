//! Detects HTTP and gRPC clients that connect to the Kafka port, and builds an error response in their protocol.

/// A protocol other than Kafka's that a client may send by mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ForeignProtocol {
    /// HTTP/1, as sent by browsers and `curl`.
    Http,
    /// HTTP/2, as sent by gRPC clients.
    Http2,
}

impl ForeignProtocol {
    /// Detects the protocol from a connection's first four bytes. Read as a Kafka length prefix, each pattern exceeds
    /// the maximum request size.
    pub fn detect(prefix: [u8; 4]) -> Option<Self> {
        match &prefix {
            b"PRI " => Some(Self::Http2),
            b"GET " | b"HEAD" | b"POST" | b"PUT " | b"DELE" | b"OPTI" | b"PATC" | b"CONN" | b"TRAC" => {
                Some(Self::Http)
            }
            _ => None,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Http => "HTTP",
            Self::Http2 => "HTTP/2 (gRPC)",
        }
    }

    /// Encodes `text` as an error that the client is likely to display.
    pub fn error_response(self, error_text: &str) -> Vec<u8> {
        match self {
            Self::Http => {
                let content_length = error_text.len() + 1;
                format!(
                    "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: {content_length}\r\nConnection: close\r\n\r\n{error_text}\n"
                )
                .into_bytes()
            }
            // Respond with two HTTP/2 frames (RFC 9113): an empty SETTINGS, then a GOAWAY that carries PROTOCOL_ERROR
            // and the error text.
            Self::Http2 => {
                let payload_len = u32::try_from(8 + error_text.len()).unwrap_or(8).to_be_bytes();
                let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
                let goaway_frame = [7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
                [&settings[..], &payload_len[1..], &goaway_frame, error_text.as_bytes()].concat()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_http_but_not_kafka_requests() {
        assert_eq!(ForeignProtocol::detect(*b"GET "), Some(ForeignProtocol::Http));
        assert_eq!(ForeignProtocol::detect(*b"PRI "), Some(ForeignProtocol::Http2));
        for content_length in [0, 26, 1_048_576, 104_857_600_u32] {
            assert_eq!(ForeignProtocol::detect(content_length.to_be_bytes()), None);
        }
    }

    #[test]
    fn responds_in_client_protocol() {
        let response = ForeignProtocol::Http.error_response("port 7400");
        assert!(response.ends_with(b"Content-Length: 10\r\nConnection: close\r\n\r\nport 7400\n"));
        let response = ForeignProtocol::Http2.error_response("port 7400");
        assert_eq!(response[9..13], [0, 0, 17, 7], "a GOAWAY frame of 8 bytes and the text");
        assert!(response.ends_with(b"\x01port 7400"));
    }
}
