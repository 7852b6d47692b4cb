//! Tests of the client over TLS with real certificates, against a fake region behind a TLS proxy.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::support::{FakeServer, client};
use meridian_sdk::{
    ApiKey, ClientOptions, ConsumerOptions, Event, Item, PublisherOptions, SdkError, TlsOptions,
};
use meridian_tls::{Audience, Authority, CertificateNames, ServerTls, Subject, TlsFiles, Validity};
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

const HOUR: Duration = Duration::from_secs(3600);
/// Errors that need user action must be reported within this time.
const AT_ONCE: Duration = Duration::from_secs(2);

/// A CA, with its certificate in a file.
struct Ca {
    authority: Authority,
    file: PathBuf,
}

impl Ca {
    fn new(folder: &TempDir, name: &str) -> Self {
        let authority = Authority::new("example.com", Validity::lasting(HOUR)).unwrap();
        let file = authority.issued().write(folder.path(), name).unwrap().certificate.unwrap();
        Self { authority, file }
    }

    fn issue(&self, name: &str, subject: &Subject, validity: Validity) -> TlsFiles {
        let folder = self.file.parent().unwrap();
        self.authority.issue(subject, validity).unwrap().write(folder, name).unwrap()
    }

    fn server(&self, host: &str) -> TlsFiles {
        self.issue(host, &Subject::Server(vec![host.to_owned()]), Validity::lasting(HOUR))
    }
}

/// A proxy that terminates TLS in front of a fake region.
struct Front {
    address: SocketAddr,
    tls: ServerTls,
    task: JoinHandle<()>,
}

impl Front {
    async fn start(files: TlsFiles, region: &FakeServer) -> Self {
        let tls = ServerTls::read(Audience::Clients, files, false).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, behind, accepts) = (listener.local_addr().unwrap(), region.address, tls.clone());
        let task = tokio::spawn(async move {
            // Aborting this task also aborts the connections.
            let mut connections = tokio::task::JoinSet::new();
            loop {
                let (io, from) = listener.accept().await.unwrap();
                let tls = accepts.clone();
                connections.spawn(async move {
                    let Ok(mut near) = tls.accept(io, from).await else { return };
                    let mut far = TcpStream::connect(behind).await.unwrap();
                    let _ = tokio::io::copy_bidirectional(&mut near, &mut far).await;
                });
            }
        });
        Self { address, tls, task }
    }

    fn endpoint(&self) -> String {
        format!("https://{}", self.address)
    }
}

impl Drop for Front {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[tokio::test]
async fn events_go_and_come_over_tls() {
    let (folder, region) = (TempDir::new().unwrap(), FakeServer::start(70, 2));
    let ca = Ca::new(&folder, "ca");
    let asks = TlsFiles { ca: Some(ca.file.clone()), ..ca.server("127.0.0.1") };
    let front = Front::start(asks, &region).await;
    let own = ca.issue("billing", &Subject::Service("billing".into()), Validity::lasting(HOUR));
    let tls = TlsOptions::default().with_ca(&ca.file);
    let tls = tls.with_certificate(own.certificate.unwrap(), own.key.unwrap());
    // Setting a CA implies TLS, even for an endpoint without a scheme.
    let client = client(&[front.address.to_string()]).with_tls(&tls).unwrap();

    let publisher = client.publisher("s", PublisherOptions::default()).await.unwrap();
    for number in 0..100 {
        publisher.send(Event::new(format!("{number}"))).await.unwrap().await.unwrap();
    }
    let mut consumer = client.consumer("s", ConsumerOptions::default()).unwrap();
    let mut count = 0;
    loop {
        match consumer.next().await.unwrap() {
            Item::Event(_) => count += 1,
            Item::Mark(mark) if mark.caught_up => break,
            _ => {}
        }
    }
    assert_eq!(count, 100);
}

#[tokio::test]
async fn who_is_not_taken_in_is_told_why_at_once() {
    let (folder, region) = (TempDir::new().unwrap(), FakeServer::start(71, 1));
    let (ca, other) = (Ca::new(&folder, "ca"), Ca::new(&folder, "other"));
    let trusting = |ca: &Ca| TlsOptions::default().with_ca(&ca.file);
    let good = Front::start(ca.server("127.0.0.1"), &region).await;
    let elsewhere = Front::start(ca.server("db.example"), &region).await;
    let past = std::time::SystemTime::now() - HOUR;
    let server = Subject::Server(vec!["127.0.0.1".to_owned()]);
    let old = ca.issue("old", &server, Validity { from: past - HOUR, until: past });
    let old = Front::start(old, &region).await;
    let plain = good.endpoint().replace("https", "http");
    let tls_to_plain = region.endpoint().replace("http", "https");

    for (endpoint, tls, why) in [
        (good.endpoint(), trusting(&other), "is signed by an unknown CA, which is not among the CAs in"),
        (good.endpoint(), TlsOptions::default(), "--tls-ca"),
        (elsewhere.endpoint(), trusting(&ca), "is for db.example, not for 127.0.0.1"),
        (old.endpoint(), trusting(&ca), "expired at"),
        (tls_to_plain, trusting(&ca), "in plaintext"),
        (plain, trusting(&ca), "plaintext; use https://"),
    ] {
        let (begun, client) = (Instant::now(), client(&[endpoint]).with_tls(&tls).unwrap());
        let error = client.admin().list_streams().await.unwrap_err();
        assert!(matches!(&error, SdkError::Foreign { code, .. } if code.is_empty()), "{error:?}");
        let text = error.to_string();
        assert!(text.contains(why) && !text.contains("transport error"), "{text}");
        let mut consumer = client.consumer("s", ConsumerOptions::default()).unwrap();
        assert!(consumer.next().await.unwrap_err().to_string().contains(why));
        assert!(begun.elapsed() < AT_ONCE, "{text}: after {:?}", begun.elapsed());
    }
    // An untrusted node does not stop the client from trying the next one.
    let both = client(&[elsewhere.endpoint(), good.endpoint()]).with_tls(&trusting(&ca)).unwrap();
    assert_eq!(both.admin().list_streams().await.unwrap().len(), 1);
}

/// Revocation is not retried even on a client that worked before, because waiting cannot fix it.
#[tokio::test]
async fn whose_certificate_is_taken_back_hears_it_at_once() {
    let (folder, region) = (TempDir::new().unwrap(), FakeServer::start(74, 1));
    let ca = Ca::new(&folder, "ca");
    let crl = folder.path().join("ca.crl");
    let revoke = |revoked: &[CertificateNames]| {
        std::fs::write(&crl, ca.authority.revocation_list(None, revoked).unwrap()).unwrap();
    };
    revoke(&[]);
    let asks = TlsFiles { ca: Some(ca.file.clone()), crl: Some(crl.clone()), ..ca.server("127.0.0.1") };
    let front = Front::start(asks, &region).await;
    let own = ca.issue("billing", &Subject::Service("billing".into()), Validity::lasting(HOUR));
    let certificate = own.certificate.unwrap();
    let tls = TlsOptions::default().with_ca(&ca.file).with_certificate(&certificate, own.key.unwrap());
    let client = client(&[front.endpoint()]).with_tls(&tls).unwrap();
    let publisher = client.publisher("s", PublisherOptions::default()).await.unwrap();
    publisher.send(Event::new("before")).await.unwrap().await.unwrap();
    let mut consumer = client.consumer("s", ConsumerOptions::default()).unwrap();
    while !matches!(consumer.next().await.unwrap(), Item::Mark(mark) if mark.caught_up) {}

    revoke(&[CertificateNames::of_file(&certificate).unwrap()]);
    assert!(front.tls.refresh().unwrap());
    let begun = Instant::now();
    let reading = loop {
        if let Err(error) = consumer.next().await {
            break error.to_string();
        }
    };
    let publishing = match publisher.send(Event::new("after")).await {
        Ok(receipt) => receipt.await.map(drop),
        Err(error) => Err(error),
    };
    let calling = client.admin().list_streams().await.map(drop);
    for said in [reading, publishing.unwrap_err().to_string(), calling.unwrap_err().to_string()] {
        assert!(said.contains("the presented certificate is revoked"), "{said}");
    }
    // An open connection rechecks its certificate every second.
    assert!(begun.elapsed() < 2 * AT_ONCE, "{:?}", begun.elapsed());
}

#[tokio::test]
async fn a_client_that_runs_takes_up_another_ca() {
    let (folder, region) = (TempDir::new().unwrap(), FakeServer::start(72, 1));
    let (ca, next) = (Ca::new(&folder, "ca"), Ca::new(&folder, "next"));
    let front = Front::start(ca.server("127.0.0.1"), &region).await;
    let client = client(&[front.endpoint()]).with_tls(&TlsOptions::default().with_ca(&ca.file)).unwrap();
    client.admin().list_streams().await.unwrap();

    // This overwrites the old certificate files.
    next.server("127.0.0.1");
    assert!(front.tls.refresh().unwrap());
    std::fs::copy(&next.file, &ca.file).unwrap();
    // A consumer opens a new connection.
    let mut consumer = client.consumer("s", ConsumerOptions::default()).unwrap();
    assert!(matches!(consumer.next().await, Ok(Item::Mark(_))));
}

fn write(path: &Path, key: &ApiKey) {
    use std::io::Write as _;
    use std::os::unix::fs::OpenOptionsExt as _;
    let next = path.with_extension("next");
    let mut file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&next).unwrap();
    file.write_all(key.reveal().as_bytes()).unwrap();
    std::fs::rename(next, path).unwrap();
}

#[tokio::test]
async fn an_api_key_is_replaced_under_a_publisher_that_runs() {
    let (folder, mut region) = (TempDir::new().unwrap(), FakeServer::start(73, 1));
    let path = folder.path().join("key");
    let [old, new] = [1, 2].map(|id| ApiKey::new(meridian_access::KeyId(id), [7; 32]));
    let ask_for = |region: &FakeServer, key: &ApiKey| {
        region.control.lock().authorization = Some(format!("Bearer {}", key.reveal()));
    };
    write(&path, &old);
    ask_for(&region, &old);
    let client = client(&[region.endpoint()]).with_api_key_file(&path).unwrap();
    let publisher = client.publisher("s", PublisherOptions::default()).await.unwrap();
    publisher.send(Event::new("before")).await.unwrap().await.unwrap();

    write(&path, &new);
    ask_for(&region, &new);
    // The restart ends the RPC streams that were opened with the old key.
    region.restart();
    publisher.send(Event::new("after")).await.unwrap().await.unwrap();

    // If the key file has not changed, the rejection is final.
    ask_for(&region, &old);
    let refused = client.with_options(ClientOptions::default()).unwrap().admin().list_streams().await;
    assert!(matches!(refused, Err(SdkError::Refused(_))), "{refused:?}");
}
