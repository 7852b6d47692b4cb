//! Framing and authentication of a connection to one broker.

use std::net::SocketAddr;

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::{
    RequestHeader, ResponseHeader, SaslAuthenticateRequest, SaslHandshakeRequest,
};
use kafka_protocol::protocol::{Decodable, Encodable as _, HeaderVersion, Request};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::{Error, check};

pub struct Connection {
    socket: BufReader<TcpStream>,
    correlation_id: i32,
}

impl Connection {
    pub async fn open(broker: SocketAddr, api_key: Option<&str>) -> Result<Self, Error> {
        let mut connection =
            Self { socket: BufReader::new(TcpStream::connect(broker).await?), correlation_id: 0 };
        if let Some(key) = api_key {
            let handshake = SaslHandshakeRequest::default().with_mechanism("PLAIN".into());
            check(connection.call(1, &handshake).await?.error_code)?;
            let login =
                SaslAuthenticateRequest::default().with_auth_bytes(format!("\0simulation\0{key}").into());
            check(connection.call(2, &login).await?.error_code)?;
        }
        Ok(connection)
    }

    pub async fn call<R: Request>(&mut self, version: i16, request: &R) -> Result<R::Response, Error> {
        self.correlation_id += 1;
        let header = RequestHeader::default()
            .with_request_api_key(R::KEY)
            .with_request_api_version(version)
            .with_correlation_id(self.correlation_id)
            .with_client_id(Some("simulation".into()));
        let mut frame = BytesMut::zeroed(4);
        header.encode(&mut frame, R::header_version(version)).expect("the header is valid");
        request.encode(&mut frame, version).expect("the version has every field that is set");
        let length = frame.len() as u32 - 4;
        frame[..4].copy_from_slice(&length.to_be_bytes());
        self.socket.write_all(&frame).await?;

        let mut frame = vec![0; self.socket.read_u32().await? as usize];
        self.socket.read_exact(&mut frame).await?;
        let mut frame = Bytes::from(frame);
        let header_version = <R::Response as HeaderVersion>::header_version(version);
        let header = ResponseHeader::decode(&mut frame, header_version).map_err(Error::malformed)?;
        if header.correlation_id != self.correlation_id {
            return Err(Error::malformed("the correlation id differs from that of the request"));
        }
        <R::Response as Decodable>::decode(&mut frame, version).map_err(Error::malformed)
    }
}
