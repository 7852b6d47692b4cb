//! TLS tests with generated certificates and in-memory connections.

mod changes;
mod files;
mod handshakes;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use meridian_types::{ClusterUuid, NodeId};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use uuid::Uuid;

use crate::{
    Audience, Authority, CertificateNames, ClientTls, MaybeTlsStream, NodeName, ServerTls, Subject, TlsError,
    TlsFiles, Validity, Whom,
};

const DAY: Duration = Duration::from_secs(24 * 3600);

fn from() -> SocketAddr {
    SocketAddr::from(([192, 0, 2, 7], 4711))
}

fn node(id: u32) -> NodeName {
    NodeName { cluster: ClusterUuid(Uuid::from_u128(5)), node: NodeId(id) }
}

fn of_host(name: &str) -> Whom {
    Whom::Host(name.to_owned())
}

/// A CA and its files.
struct Pki {
    authority: Authority,
    folder: TempDir,
}

impl Pki {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::new("example.com", Validity::lasting(365 * DAY)).unwrap();
        authority.issued().write(folder.path(), "ca").unwrap();
        Self { authority, folder }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Issues a certificate that is valid for a day, and returns files that trust this CA.
    fn issue(&self, name: &str, subject: &Subject) -> TlsFiles {
        self.issue_for(name, subject, Validity::lasting(DAY))
    }

    fn issue_for(&self, name: &str, subject: &Subject, validity: Validity) -> TlsFiles {
        let files = self.authority.issue(subject, validity).unwrap().write(self.folder.path(), name).unwrap();
        TlsFiles { ca: Some(self.path("ca.crt")), ..files }
    }

    /// Issues the files for a client listener at localhost.
    fn server(&self) -> TlsFiles {
        self.issue("server", &Subject::Server(vec!["localhost".to_owned(), "127.0.0.1".to_owned()]))
    }

    /// Returns a client that trusts this CA and presents no certificate.
    fn client(&self) -> ClientTls {
        ClientTls::read(TlsFiles { ca: Some(self.path("ca.crt")), ..TlsFiles::default() }).unwrap()
    }

    fn node(&self, id: u32) -> ServerTls {
        let files = self.issue(&format!("node-{id}"), &Subject::Node(node(id)));
        ServerTls::read(Audience::Nodes(node(id)), files, false).unwrap()
    }

    /// Revokes the certificates in the named files.
    fn revoke(&self, names: &[&str]) {
        let revoked: Vec<CertificateNames> =
            names.iter().map(|name| CertificateNames::of_file(&self.path(name)).unwrap()).collect();
        let before = std::fs::read_to_string(self.path("revoked.crl")).ok();
        let list = self.authority.revocation_list(before.as_deref(), &revoked).unwrap();
        std::fs::write(self.path("revoked.crl"), list).unwrap();
    }
}

fn clients(files: TlsFiles) -> ServerTls {
    ServerTls::read(Audience::Clients, files, false).unwrap()
}

type End = Result<MaybeTlsStream<DuplexStream>, TlsError>;

/// Opens a connection and returns the server's and the client's result.
async fn meet(server: &ServerTls, client: &ClientTls, whom: &Whom) -> (End, End) {
    let (near, far) = duplex(64 * 1024);
    tokio::join!(server.accept(far, from()), client.connect(near, whom))
}

/// Returns the server's and the client's error for a failed handshake. The client often sees its error only on the
/// first read.
async fn refused(server: &ServerTls, client: &ClientTls, whom: &Whom) -> (String, String) {
    let (accepted, connected) = meet(server, client, whom).await;
    let heard = match connected {
        Ok(mut stream) => stream.read_u8().await.unwrap_err().to_string(),
        Err(error) => error.to_string(),
    };
    (accepted.err().expect("the server should reject the connection").to_string(), heard)
}

/// Sends a short message in each direction.
async fn talk(
    near: &mut MaybeTlsStream<DuplexStream>,
    far: &mut MaybeTlsStream<DuplexStream>,
) -> std::io::Result<()> {
    for (from, to) in [(&mut *near, &mut *far)] {
        let mut word = [0; 4];
        from.write_all(b"ping").await?;
        from.flush().await?;
        to.read_exact(&mut word).await?;
        to.write_all(b"pong").await?;
        to.flush().await?;
        from.read_exact(&mut word).await?;
        assert_eq!(&word, b"pong");
    }
    Ok(())
}

fn ago(span: Duration) -> SystemTime {
    SystemTime::now() - span
}

fn ahead(span: Duration) -> SystemTime {
    SystemTime::now() + span
}

#[track_caller]
fn assert_says(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in: {text}");
    }
}

/// Asserts that an error reports a local time between `since` and now.
#[track_caller]
fn assert_reports_time(text: &str, since: SystemTime) {
    let (_, reported) = text.split_once(" (the local clock reads ").expect(text);
    let (earliest, latest) = (crate::error::clock(since), crate::error::clock(SystemTime::now()));
    // RFC 3339 times in UTC sort as text.
    assert!((earliest.as_str()..=latest.as_str()).contains(&&reported[..earliest.len()]), "{text}");
}

fn write(file: &Path, text: &str) {
    std::fs::write(file, text).unwrap();
}
