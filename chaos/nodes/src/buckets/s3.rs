//! The part of S3 that tiered storage uses, with path-style addresses. Signatures are not checked.

use std::collections::BTreeMap;

use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};

use crate::plan::tiering::Operation;

/// The objects of all buckets, by `BUCKET/KEY`.
pub type Objects = BTreeMap<String, Vec<u8>>;

pub struct Request {
    pub operation: Operation,
    /// An object, a listing's prefix, or the objects of a bulk deletion.
    pub paths: Vec<String>,
    pub body: Vec<u8>,
    is_head: bool,
    headers: BTreeMap<String, String>,
}

fn response(status: u16, headers: &str, body: &[u8]) -> Vec<u8> {
    let head =
        format!("HTTP/1.1 {status} \r\netag: \"0\"\r\ncontent-length: {}\r\n{headers}\r\n", body.len());
    [head.as_bytes(), body].concat()
}

fn key_of(path: &str) -> &str {
    path.split_once('/').map_or("", |(_, key)| key)
}

impl Request {
    /// Returns `None` when the connection has ended.
    pub async fn read(connection: &mut (impl AsyncBufRead + Unpin)) -> Option<Self> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            connection.read_line(&mut head).await.ok().filter(|&length| length > 0)?;
        }
        let headers = head.lines().filter_map(|line| line.split_once(": "));
        let headers: BTreeMap<_, _> =
            headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
        assert!(!headers.contains_key("transfer-encoding"), "S3 requires a Content-Length:\n{head}");
        let mut body =
            vec![0; headers.get("content-length").map_or(Ok(0), |length| length.parse::<usize>()).ok()?];
        connection.read_exact(&mut body).await.ok()?;

        let (method, rest) = head.split_once(" /")?;
        let target = rest.split_once(' ')?.0.replace("%2F", "/");
        let (path, query) = target.split_once('?').unwrap_or((&target, ""));
        let in_bucket = |key: &str| format!("{}/{key}", path.trim_end_matches('/'));
        let (operation, paths) = match (method, query) {
            ("PUT", "") => (Operation::Put, vec![path.to_owned()]),
            ("GET" | "HEAD", "") => (Operation::Get, vec![path.to_owned()]),
            ("DELETE", "") => (Operation::Delete, vec![path.to_owned()]),
            ("POST", "delete") => {
                let text = String::from_utf8_lossy(&body);
                let keys = text.split("<Key>").filter_map(|rest| rest.split_once("</Key>"));
                (Operation::Delete, keys.map(|(key, _)| in_bucket(key)).collect())
            }
            ("GET", _) if query.contains("list-type=2") && !query.contains("delimiter") => {
                let prefix = query.split('&').find_map(|parameter| parameter.strip_prefix("prefix="));
                (Operation::List, vec![in_bucket(prefix.unwrap_or_default())])
            }
            _ => panic!("the simulated bucket does not implement this request:\n{head}"),
        };
        Some(Self { operation, paths, body, is_head: method == "HEAD", headers })
    }

    pub fn error(&self, status: u16, code: &str) -> Vec<u8> {
        self.respond(status, "", format!("<Error><Code>{code}</Code></Error>").as_bytes())
    }

    fn respond(&self, status: u16, headers: &str, body: &[u8]) -> Vec<u8> {
        let mut bytes = response(status, headers, body);
        bytes.truncate(bytes.len() - if self.is_head { body.len() } else { 0 });
        bytes
    }

    /// Executes the request, and returns its HTTP response.
    pub fn apply(&self, objects: &mut Objects) -> Vec<u8> {
        let path = &self.paths[0];
        let xml = match (self.operation, objects.get(path)) {
            (Operation::Get, Some(object)) => return self.get(object),
            (Operation::Get, None) => return self.error(404, "NoSuchKey"),
            (Operation::Put, Some(_)) if self.headers.contains_key("if-none-match") => {
                return self.error(412, "PreconditionFailed");
            }
            (Operation::Put, _) => {
                objects.insert(path.clone(), self.body.clone());
                String::new()
            }
            (Operation::Delete, _) => {
                let entries = self.paths.iter().map(|path| {
                    objects.remove(path);
                    format!("<Deleted><Key>{}</Key></Deleted>", key_of(path))
                });
                format!("<DeleteResult>{}</DeleteResult>", String::from_iter(entries))
            }
            (Operation::List, _) => {
                let entries =
                    objects.iter().filter(|(other, _)| other.starts_with(path)).map(|(path, object)| {
                        let (key, size) = (key_of(path), object.len());
                        format!(
                            "<Contents><Key>{key}</Key><Size>{size}</Size>\
                         <LastModified>2000-01-01T00:00:00Z</LastModified></Contents>"
                        )
                    });
                format!("<ListBucketResult>{}</ListBucketResult>", String::from_iter(entries))
            }
        };
        self.respond(200, "", xml.as_bytes())
    }

    fn get(&self, object: &[u8]) -> Vec<u8> {
        let range = self.headers.get("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
        let Some((first, last)) = range else { return self.respond(200, "", object) };
        let first: usize = first.parse().expect("a range has a start");
        if first >= object.len() {
            return self.error(416, "InvalidRange");
        }
        let last = last.parse().unwrap_or(usize::MAX).min(object.len() - 1);
        self.respond(
            206,
            &format!("content-range: bytes {first}-{last}/{}\r\n", object.len()),
            &object[first..=last],
        )
    }
}
