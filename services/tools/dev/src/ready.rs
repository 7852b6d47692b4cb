//! Polls a node's admin listener for readiness.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const READINESS_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const READINESS_PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// Returns once `GET /readyz` answers 200.
pub(super) async fn wait_until_node_ready(admin_port: u16) {
    while !is_node_ready(admin_port).await {
        tokio::time::sleep(READINESS_PROBE_INTERVAL).await;
    }
}

async fn is_node_ready(admin_port: u16) -> bool {
    matches!(timeout(READINESS_PROBE_TIMEOUT, readyz_status(admin_port)).await, Ok(Ok(200)))
}

/// Returns the HTTP status of `/readyz`. Only the status line is parsed, so no HTTP library is needed.
async fn readyz_status(admin_port: u16) -> std::io::Result<u16> {
    let mut stream = TcpStream::connect(("127.0.0.1", admin_port)).await?;
    let request = "GET /readyz HTTP/1.1\r\nhost: 127.0.0.1\r\nconnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream.take(4096).read_to_end(&mut response).await?;
    let response_text = String::from_utf8_lossy(&response);
    let status_code = response_text
        .strip_prefix("HTTP/1.1 ")
        .and_then(|rest| rest.get(..3))
        .and_then(|status_code| status_code.parse().ok());
    status_code.ok_or_else(|| std::io::Error::from(std::io::ErrorKind::InvalidData))
}
