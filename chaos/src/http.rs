//! A minimal HTTP client for admin listeners. It uses HTTP/1.0, which has no chunked responses and so needs no library.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Sends `GET path` and returns the status and body.
///
/// # Errors
/// The connection fails, or the response is not HTTP.
pub fn get(base_url: &str, path: &str) -> io::Result<(u16, String)> {
    send_request("GET", base_url, path, RESPONSE_TIMEOUT)
}

/// Sends `POST path` without a body, with a longer timeout than [`get`].
///
/// # Errors
/// The connection fails, or the response is not HTTP.
pub fn post(base_url: &str, path: &str) -> io::Result<(u16, String)> {
    send_request("POST", base_url, path, 3 * RESPONSE_TIMEOUT)
}

fn send_request(method: &str, base_url: &str, path: &str, timeout: Duration) -> io::Result<(u16, String)> {
    let host = base_url.trim_start_matches("http://").trim_end_matches('/');
    let mut stream = TcpStream::connect(host)?;
    stream.set_read_timeout(Some(timeout))?;
    write!(
        stream,
        "{method} {path} HTTP/1.0\r\nhost: {host}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
    )?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    let response = String::from_utf8_lossy(&response);
    let status = response.strip_prefix("HTTP/1.").and_then(|rest| rest.get(2..5)?.parse().ok());
    let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    let status = status.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData))?;
    Ok((status, body.to_owned()))
}
