//! A loopback HTTP server for tests.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::mpsc::{Receiver, channel};

/// Starts a server that maps each request head, in lower case, to a status and a body. Returns its URL and the heads.
pub(crate) fn start_mock_server(
    mut respond: impl FnMut(&str) -> (&'static str, &'static str) + Send + 'static,
) -> (String, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (request_heads, received_heads) = channel();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(&stream);
            let lines = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let request_head = lines.collect::<Vec<_>>().join("\n").to_lowercase();
            let content_length = request_head.lines().find_map(|line| line.strip_prefix("content-length: "));
            reader.read_exact(&mut vec![0; content_length.map_or(0, |text| text.parse().unwrap())]).unwrap();
            let (status, body) = respond(&request_head);
            let _ = request_heads.send(request_head);
            let headers = format!("Connection: close\r\nETag: \"1\"\r\nContent-Length: {}", body.len());
            let _ = write!(&stream, "HTTP/1.1 {status}\r\n{headers}\r\n\r\n{body}");
        }
    });
    (url, received_heads)
}
