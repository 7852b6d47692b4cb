//! TLS tests with generated certificates and in-memory connections.

mod files;
mod handshakes;
mod reload;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use meridian_types::{ClusterUuid, NodeId};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use uuid::Uuid;

use crate::{
    CertificateAuthority, CertificateInfo, CertificateSubject, ClientTls, ListenerAudience, MaybeTlsStream,
    NodeName, ServerIdentity, ServerTls, TlsError, TlsFiles, ValidityPeriod,
};

const DAY: Duration = Duration::from_secs(24 * 3600);

fn client_address() -> SocketAddr {
    SocketAddr::from(([192, 0, 2, 7], 4711))
}

fn node_name(id: u32) -> NodeName {
    NodeName { cluster: ClusterUuid(Uuid::from_u128(5)), node: NodeId(id) }
}

fn host_identity(name: &str) -> ServerIdentity {
    ServerIdentity::Host(name.to_owned())
}

/// A CA and its files.
struct TestCa {
    authority: CertificateAuthority,
    dir: TempDir,
}

impl TestCa {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority =
            CertificateAuthority::new("example.com", ValidityPeriod::from_now_for(365 * DAY)).unwrap();
        authority.certificate_and_key().write(dir.path(), "ca").unwrap();
        Self { authority, dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Issues a certificate that is valid for a day, and returns files that trust this CA.
    fn issue(&self, name: &str, subject: &CertificateSubject) -> TlsFiles {
        self.issue_with_validity(name, subject, ValidityPeriod::from_now_for(DAY))
    }

    fn issue_with_validity(
        &self,
        name: &str,
        subject: &CertificateSubject,
        validity: ValidityPeriod,
    ) -> TlsFiles {
        let files = self.authority.issue(subject, validity).unwrap().write(self.dir.path(), name).unwrap();
        TlsFiles { ca: Some(self.path("ca.crt")), ..files }
    }

    /// Issues the files for a client listener at localhost.
    fn issue_server_files(&self) -> TlsFiles {
        self.issue(
            "server",
            &CertificateSubject::Server(vec!["localhost".to_owned(), "127.0.0.1".to_owned()]),
        )
    }

    /// Returns a client that trusts this CA and presents no certificate.
    fn anonymous_client(&self) -> ClientTls {
        ClientTls::read(TlsFiles { ca: Some(self.path("ca.crt")), ..TlsFiles::default() }).unwrap()
    }

    fn node_listener(&self, id: u32) -> ServerTls {
        let files = self.issue(&format!("node-{id}"), &CertificateSubject::Node(node_name(id)));
        ServerTls::read(ListenerAudience::Nodes(node_name(id)), files, false).unwrap()
    }

    /// Revokes the certificates in the named files.
    fn revoke(&self, names: &[&str]) {
        let revoked_certificates: Vec<CertificateInfo> =
            names.iter().map(|name| CertificateInfo::from_file(&self.path(name)).unwrap()).collect();
        let previous_crl = std::fs::read_to_string(self.path("revoked.crl")).ok();
        let revocation_list =
            self.authority.sign_revocation_list(previous_crl.as_deref(), &revoked_certificates).unwrap();
        std::fs::write(self.path("revoked.crl"), revocation_list).unwrap();
    }
}

fn client_listener_tls(files: TlsFiles) -> ServerTls {
    ServerTls::read(ListenerAudience::Clients, files, false).unwrap()
}

type ConnectResult = Result<MaybeTlsStream<DuplexStream>, TlsError>;

/// Opens a connection and returns the server's and the client's result.
async fn connect_pair(
    server: &ServerTls,
    client: &ClientTls,
    identity: &ServerIdentity,
) -> (ConnectResult, ConnectResult) {
    let (client_io, server_io) = duplex(64 * 1024);
    tokio::join!(server.accept(server_io, client_address()), client.connect(client_io, identity))
}

/// Returns the server's and the client's error for a failed handshake. The client often sees its error only on the
/// first read.
async fn rejection_messages(
    server: &ServerTls,
    client: &ClientTls,
    identity: &ServerIdentity,
) -> (String, String) {
    let (server_result, client_result) = connect_pair(server, client, identity).await;
    let client_error = match client_result {
        Ok(mut stream) => stream.read_u8().await.unwrap_err().to_string(),
        Err(error) => error.to_string(),
    };
    (server_result.err().expect("the server should reject the connection").to_string(), client_error)
}

/// Sends a short message in each direction.
async fn ping_pong(
    client_io: &mut MaybeTlsStream<DuplexStream>,
    server_io: &mut MaybeTlsStream<DuplexStream>,
) -> std::io::Result<()> {
    for (sender, receiver) in [(&mut *client_io, &mut *server_io)] {
        let mut buffer = [0; 4];
        sender.write_all(b"ping").await?;
        sender.flush().await?;
        receiver.read_exact(&mut buffer).await?;
        receiver.write_all(b"pong").await?;
        receiver.flush().await?;
        sender.read_exact(&mut buffer).await?;
        assert_eq!(&buffer, b"pong");
    }
    Ok(())
}

fn time_ago(duration: Duration) -> SystemTime {
    SystemTime::now() - duration
}

fn time_from_now(duration: Duration) -> SystemTime {
    SystemTime::now() + duration
}

#[track_caller]
fn assert_contains_all(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in: {text}");
    }
}

/// Asserts that an error reports a local time between `since` and now.
#[track_caller]
fn assert_reports_local_clock(text: &str, since: SystemTime) {
    let (_, reported_time) = text.split_once("the local clock reads ").expect(text);
    let (earliest, latest) = (crate::error::format_time(since), crate::error::format_time(SystemTime::now()));
    // RFC 3339 times in UTC sort as text.
    assert!((earliest.as_str()..=latest.as_str()).contains(&&reported_time[..earliest.len()]), "{text}");
}

fn write_file(file: &Path, text: &str) {
    std::fs::write(file, text).unwrap();
}
