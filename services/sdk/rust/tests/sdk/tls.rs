//! Tests of the client over TLS with real certificates, against a fake region behind a TLS proxy.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::support::{FakeServer, client};
use meridian_sdk::{
    ApiKey, ClientOptions, ConsumerOptions, Event, Item, PublisherOptions, SdkError, TlsOptions,
};
use meridian_tls::{
    CertificateAuthority, CertificateInfo, CertificateSubject, ListenerAudience, ServerTls, TlsFiles,
    ValidityPeriod,
};
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

const HOUR: Duration = Duration::from_secs(3600);
/// Errors that need user action must be reported within this time.
const MAX_TIME_TO_FAIL: Duration = Duration::from_secs(2);

/// A CA, with its certificate in a file.
struct Ca {
    authority: CertificateAuthority,
    certificate_path: PathBuf,
}

impl Ca {
    fn new(dir: &TempDir, name: &str) -> Self {
        let authority = CertificateAuthority::new("example.com", ValidityPeriod::from_now_for(HOUR)).unwrap();
        let certificate_path =
            authority.certificate_and_key().write(dir.path(), name).unwrap().certificate.unwrap();
        Self { authority, certificate_path }
    }

    fn issue(&self, name: &str, subject: &CertificateSubject, validity: ValidityPeriod) -> TlsFiles {
        let dir = self.certificate_path.parent().unwrap();
        self.authority.issue(subject, validity).unwrap().write(dir, name).unwrap()
    }

    fn issue_for_server(&self, host: &str) -> TlsFiles {
        self.issue(
            host,
            &CertificateSubject::Server(vec![host.to_owned()]),
            ValidityPeriod::from_now_for(HOUR),
        )
    }
}

/// A proxy that terminates TLS in front of a fake region.
struct TlsProxy {
    address: SocketAddr,
    tls: ServerTls,
    task: JoinHandle<()>,
}

impl TlsProxy {
    async fn start(files: TlsFiles, region: &FakeServer) -> Self {
        let tls = ServerTls::read(ListenerAudience::Clients, files, false).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, upstream, acceptor) = (listener.local_addr().unwrap(), region.address, tls.clone());
        let task = tokio::spawn(async move {
            // Aborting this task also aborts the connections.
            let mut connections = tokio::task::JoinSet::new();
            loop {
                let (io, peer_address) = listener.accept().await.unwrap();
                let tls = acceptor.clone();
                connections.spawn(async move {
                    let Ok(mut client) = tls.accept(io, peer_address).await else { return };
                    let mut server = TcpStream::connect(upstream).await.unwrap();
                    let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
                });
            }
        });
        Self { address, tls, task }
    }

    fn endpoint(&self) -> String {
        format!("https://{}", self.address)
    }
}

impl Drop for TlsProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[tokio::test]
async fn publishes_and_consumes_over_tls() {
    let (dir, region) = (TempDir::new().unwrap(), FakeServer::start(70, 2));
    let ca = Ca::new(&dir, "ca");
    let server_files = TlsFiles { ca: Some(ca.certificate_path.clone()), ..ca.issue_for_server("127.0.0.1") };
    let proxy = TlsProxy::start(server_files, &region).await;
    let client_files = ca.issue(
        "billing",
        &CertificateSubject::Service("billing".into()),
        ValidityPeriod::from_now_for(HOUR),
    );
    let tls_options = TlsOptions::default().with_ca(&ca.certificate_path);
    let tls_options =
        tls_options.with_certificate(client_files.certificate.unwrap(), client_files.key.unwrap());
    // Setting a CA implies TLS, even for an endpoint without a scheme.
    let client = client(&[proxy.address.to_string()]).with_tls(&tls_options).unwrap();

    let publisher = client.publisher("s", PublisherOptions::default()).await.unwrap();
    for number in 0..100 {
        publisher.send(Event::new(format!("{number}"))).await.unwrap().await.unwrap();
    }
    let mut consumer = client.consumer("s", ConsumerOptions::default()).unwrap();
    let mut event_count = 0;
    loop {
        match consumer.next().await.unwrap() {
            Item::Event(_) => event_count += 1,
            Item::Mark(mark) if mark.caught_up => break,
            _ => {}
        }
    }
    assert_eq!(event_count, 100);
}

#[tokio::test]
async fn handshake_failures_are_explained_immediately() {
    let (dir, region) = (TempDir::new().unwrap(), FakeServer::start(71, 1));
    let (ca, other_ca) = (Ca::new(&dir, "ca"), Ca::new(&dir, "other"));
    let options_trusting = |ca: &Ca| TlsOptions::default().with_ca(&ca.certificate_path);
    let valid_proxy = TlsProxy::start(ca.issue_for_server("127.0.0.1"), &region).await;
    let wrong_host_proxy = TlsProxy::start(ca.issue_for_server("db.example"), &region).await;
    let an_hour_ago = std::time::SystemTime::now() - HOUR;
    let server = CertificateSubject::Server(vec!["127.0.0.1".to_owned()]);
    let expired_certificate =
        ca.issue("old", &server, ValidityPeriod { not_before: an_hour_ago - HOUR, not_after: an_hour_ago });
    let expired_certificate = TlsProxy::start(expired_certificate, &region).await;
    let plaintext_endpoint = valid_proxy.endpoint().replace("https", "http");
    let mismatched_tls_endpoint = region.endpoint().replace("http", "https");

    for (endpoint, tls, expected) in [
        (
            valid_proxy.endpoint(),
            options_trusting(&other_ca),
            "is signed by an unknown CA (checked against the CAs in",
        ),
        (valid_proxy.endpoint(), TlsOptions::default(), "--tls-ca"),
        (wrong_host_proxy.endpoint(), options_trusting(&ca), "is for db.example, not for 127.0.0.1"),
        (expired_certificate.endpoint(), options_trusting(&ca), "expired at"),
        (mismatched_tls_endpoint, options_trusting(&ca), "in plaintext"),
        (plaintext_endpoint, options_trusting(&ca), "plaintext; use https://"),
    ] {
        let (started, client) = (Instant::now(), client(&[endpoint]).with_tls(&tls).unwrap());
        let error = client.admin().list_streams().await.unwrap_err();
        assert!(matches!(&error, SdkError::Foreign { code, .. } if code.is_empty()), "{error:?}");
        let error_message = error.to_string();
        assert!(
            error_message.contains(expected) && !error_message.contains("transport error"),
            "{error_message}"
        );
        let mut consumer = client.consumer("s", ConsumerOptions::default()).unwrap();
        assert!(consumer.next().await.unwrap_err().to_string().contains(expected));
        assert!(started.elapsed() < MAX_TIME_TO_FAIL, "{error_message}: after {:?}", started.elapsed());
    }
    // An untrusted node does not stop the client from trying the next one.
    let two_node_client = client(&[wrong_host_proxy.endpoint(), valid_proxy.endpoint()])
        .with_tls(&options_trusting(&ca))
        .unwrap();
    assert_eq!(two_node_client.admin().list_streams().await.unwrap().len(), 1);
}

/// A client whose certificate is revoked does not retry, even if it has connected before, because waiting cannot fix
/// the error.
#[tokio::test]
async fn revoked_certificate_fails_immediately() {
    let (dir, region) = (TempDir::new().unwrap(), FakeServer::start(74, 1));
    let ca = Ca::new(&dir, "ca");
    let crl = dir.path().join("ca.crl");
    let write_revocation_list = |revoked: &[CertificateInfo]| {
        std::fs::write(&crl, ca.authority.sign_revocation_list(None, revoked).unwrap()).unwrap();
    };
    write_revocation_list(&[]);
    let server_files = TlsFiles {
        ca: Some(ca.certificate_path.clone()),
        crl: Some(crl.clone()),
        ..ca.issue_for_server("127.0.0.1")
    };
    let proxy = TlsProxy::start(server_files, &region).await;
    let client_files = ca.issue(
        "billing",
        &CertificateSubject::Service("billing".into()),
        ValidityPeriod::from_now_for(HOUR),
    );
    let certificate = client_files.certificate.unwrap();
    let tls = TlsOptions::default()
        .with_ca(&ca.certificate_path)
        .with_certificate(&certificate, client_files.key.unwrap());
    let client = client(&[proxy.endpoint()]).with_tls(&tls).unwrap();
    let publisher = client.publisher("s", PublisherOptions::default()).await.unwrap();
    publisher.send(Event::new("before")).await.unwrap().await.unwrap();
    let mut consumer = client.consumer("s", ConsumerOptions::default()).unwrap();
    while !matches!(consumer.next().await.unwrap(), Item::Mark(mark) if mark.caught_up) {}

    write_revocation_list(&[CertificateInfo::from_file(&certificate).unwrap()]);
    assert!(proxy.tls.reload_if_changed().unwrap());
    let started = Instant::now();
    let consume_error = loop {
        if let Err(error) = consumer.next().await {
            break error.to_string();
        }
    };
    let publish_result = match publisher.send(Event::new("after")).await {
        Ok(receipt) => receipt.await.map(drop),
        Err(error) => Err(error),
    };
    let admin_result = client.admin().list_streams().await.map(drop);
    for message in
        [consume_error, publish_result.unwrap_err().to_string(), admin_result.unwrap_err().to_string()]
    {
        assert!(message.contains("the presented certificate is revoked"), "{message}");
    }
    // An open connection rechecks its certificate every second.
    assert!(started.elapsed() < 2 * MAX_TIME_TO_FAIL, "{:?}", started.elapsed());
}

#[tokio::test]
async fn running_client_reloads_ca() {
    let (dir, region) = (TempDir::new().unwrap(), FakeServer::start(72, 1));
    let (ca, new_ca) = (Ca::new(&dir, "ca"), Ca::new(&dir, "next"));
    let proxy = TlsProxy::start(ca.issue_for_server("127.0.0.1"), &region).await;
    let client =
        client(&[proxy.endpoint()]).with_tls(&TlsOptions::default().with_ca(&ca.certificate_path)).unwrap();
    client.admin().list_streams().await.unwrap();

    // Issue a server certificate from the new CA, overwriting the old certificate files.
    new_ca.issue_for_server("127.0.0.1");
    assert!(proxy.tls.reload_if_changed().unwrap());
    std::fs::copy(&new_ca.certificate_path, &ca.certificate_path).unwrap();
    // Use a consumer, because it opens a new connection and so needs the reloaded CA.
    let mut consumer = client.consumer("s", ConsumerOptions::default()).unwrap();
    assert!(matches!(consumer.next().await, Ok(Item::Mark(_))));
}

fn write_key_file(path: &Path, key: &ApiKey) {
    use std::io::Write as _;
    use std::os::unix::fs::OpenOptionsExt as _;
    let temp_path = path.with_extension("next");
    let mut file =
        std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temp_path).unwrap();
    file.write_all(key.reveal().as_bytes()).unwrap();
    std::fs::rename(temp_path, path).unwrap();
}

#[tokio::test]
async fn running_publisher_reloads_api_key() {
    let (dir, mut region) = (TempDir::new().unwrap(), FakeServer::start(73, 1));
    let path = dir.path().join("key");
    let [old_key, new_key] = [1, 2].map(|id| ApiKey::new(meridian_access::KeyId(id), [7; 32]));
    let require_key = |region: &FakeServer, key: &ApiKey| {
        region.control.lock().authorization = Some(format!("Bearer {}", key.reveal()));
    };
    write_key_file(&path, &old_key);
    require_key(&region, &old_key);
    let client = client(&[region.endpoint()]).with_api_key_file(&path).unwrap();
    let publisher = client.publisher("s", PublisherOptions::default()).await.unwrap();
    publisher.send(Event::new("before")).await.unwrap().await.unwrap();

    write_key_file(&path, &new_key);
    require_key(&region, &new_key);
    // Restart the server to end the RPC streams that were opened with the old key.
    region.restart();
    publisher.send(Event::new("after")).await.unwrap().await.unwrap();

    // If the key file has not changed, the rejection is final.
    require_key(&region, &old_key);
    let result = client.with_options(ClientOptions::default()).unwrap().admin().list_streams().await;
    assert!(matches!(result, Err(SdkError::Refused(_))), "{result:?}");
}
