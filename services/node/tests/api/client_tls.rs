//! Tests of TLS on the client listener: certificate identities, prompt disconnection of untrusted clients, and
//! connection renewal.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use hyper_util::rt::TokioIo;
use meridian_node::config::{ClientMode, NodeConfig, Span};
use meridian_sdk::{Client, ClientOptions, ConsumerOptions, Event, Item, PublisherOptions, TlsOptions};
use meridian_tls::{Authority, CertificateNames, ClientTls, Issued, Subject, TlsFiles, Validity, Whom};
use meridian_wire::v1::access_service_client::AccessServiceClient;
use meridian_wire::{Reason, v1};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use crate::access::*;
use crate::support::*;

const HOUR: Duration = Duration::from_secs(3600);

/// A listener's certificate files, and two CAs that sign client certificates.
struct Certificates {
    folder: TempDir,
    authority: Authority,
    other: Authority,
}

impl Certificates {
    fn new() -> Self {
        let made = Self {
            folder: tempfile::tempdir().unwrap(),
            authority: Authority::new("test", Validity::lasting(HOUR)).unwrap(),
            other: Authority::new("test", Validity::lasting(HOUR)).unwrap(),
        };
        let server = Subject::Server(vec!["127.0.0.1".into()]);
        made.authority
            .issue(&server, Validity::lasting(HOUR))
            .unwrap()
            .write(made.folder.path(), "server")
            .unwrap();
        made.trust(&[&made.authority, &made.other]);
        fs::write(made.file("clients.crl"), made.authority.revocation_list(None, &[]).unwrap()).unwrap();
        made
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Replaces the client CAs that the node trusts.
    fn trust(&self, authorities: &[&Authority]) {
        let all: String = authorities.iter().map(|one| one.issued().certificate).collect();
        fs::write(self.file("clients.ca"), all).unwrap();
    }

    fn revoke(&self, issued: &Issued) {
        let file = self.file("revoked.crt");
        fs::write(&file, &issued.certificate).unwrap();
        let list = self.authority.revocation_list(None, &[CertificateNames::of_file(&file).unwrap()]);
        fs::write(self.file("clients.crl"), list.unwrap()).unwrap();
    }

    /// Configures a node to require authentication and to accept both TLS and plaintext.
    fn set_up(&self, config: &mut NodeConfig) {
        config.auth.required = true;
        config.tls.client_cert = Some(self.file("server.crt"));
        config.tls.client_key = Some(self.file("server.key"));
        config.tls.client_ca = Some(self.file("clients.ca"));
        config.tls.client_crl = Some(self.file("clients.crl"));
        config.tls.client_mode = Some(ClientMode::Allow);
    }

    /// Client TLS settings, optionally with a client certificate.
    fn client(&self, own: Option<&Issued>) -> ClientTls {
        let name = uuid::Uuid::new_v4().to_string();
        let files = own.map_or_else(TlsFiles::default, |own| own.write(self.folder.path(), &name).unwrap());
        let ca = self.file("server.ca");
        fs::write(&ca, self.authority.issued().certificate).unwrap();
        ClientTls::read(TlsFiles { ca: Some(ca), ..files }).unwrap()
    }
}

/// A channel that resumes its TLS session on each new connection.
fn over(tls: &ClientTls, node: &TestNode) -> Channel {
    let (tls, address) = (tls.clone(), node.config.listen.client);
    let connector = tower::service_fn(move |_: http::Uri| {
        let tls = tls.clone();
        async move {
            let stream = TcpStream::connect(address).await?;
            let stream = tls.connect(stream, &Whom::Host(address.ip().to_string())).await;
            stream.map(TokioIo::new).map_err(std::io::Error::other)
        }
    });
    Endpoint::from_static("http://node").connect_with_connector_lazy(connector)
}

async fn who_am_i(channel: &Channel, key: Option<&str>) -> Result<v1::WhoAmIResponse, Status> {
    let message = v1::WhoAmIRequest {};
    let request = key.map_or_else(|| Request::new(message), |key| with_key(message, key));
    AccessServiceClient::new(channel.clone()).who_am_i(request).await.map(tonic::Response::into_inner)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_says_who_calls_unless_a_key_does() {
    let files = Certificates::new();
    let node = TestNode::start_with(|config| files.set_up(config)).await;
    let owner = owner(&node);
    let issue = |subject: Subject| files.authority.issue(&subject, Validity::lasting(HOUR)).unwrap();
    let billing = over(&files.client(Some(&issue(Subject::Service("billing".into())))), &node);

    let nobody = refusal(who_am_i(&billing, None).await.unwrap_err());
    assert_eq!(nobody.reason, Reason::Unauthenticated);
    assert!(nobody.message.contains("`meridian service-account create service:billing`"), "{nobody}");
    let key = service(&owner, "billing", &[("publisher", "default/orders")]).await;
    let who = who_am_i(&billing, None).await.unwrap();
    assert_eq!((who.principal.as_str(), who.api_key_id.as_str()), ("service:billing", ""));
    assert!(who.certificate_expires_at_ms > 0 && who.tenant == "default", "{who:?}");

    let ada = over(&files.client(Some(&issue(Subject::User("ada@example.com".into())))), &node);
    assert_eq!(who_am_i(&ada, None).await.unwrap().principal, "user:ada@example.com");
    let who = who_am_i(&ada, Some(&key)).await.unwrap();
    assert_eq!((who.principal.as_str(), who.certificate_expires_at_ms), ("service:billing", 0));
    let forged = refusal(who_am_i(&ada, Some("mk_x")).await.unwrap_err());
    assert_eq!(forged.reason, Reason::Unauthenticated, "who shows a key means it");

    let nameless = over(&files.client(None), &node);
    assert_eq!(refusal(who_am_i(&nameless, None).await.unwrap_err()).reason, Reason::Unauthenticated);
    assert_eq!(who_am_i(&nameless, Some(&key)).await.unwrap().principal, "service:billing");
    let name = meridian_tls::NodeName { cluster: node.config.cluster.uuid, node: node.config.node.id };
    let as_node = over(&files.client(Some(&issue(Subject::Node(name)))), &node);
    assert!(who_am_i(&as_node, Some(&key)).await.is_err(), "nodes are no clients");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_is_trusted_no_more_is_out_idle_or_busy_and_does_not_come_back() {
    let files = Certificates::new();
    let node = TestNode::start_with(|config| files.set_up(config)).await;
    let owner = owner(&node);
    for stream in ["idle", "busy"] {
        owner.create_stream(stream, one(1)).await.unwrap();
    }
    service(&owner, "reader", &[("consumer", "default/*")]).await;
    let writer = service(&owner, "writer", &[("publisher", "default/busy")]).await;
    let busy = tokio::spawn({
        let mut events = node.events();
        async move {
            loop {
                let request = with_key(publish_of("busy", vec![value_event("x")]), &writer);
                events.publish(request).await.unwrap();
            }
        }
    });
    let reader = Subject::Service("reader".into());
    for how in ["expired", "revoked", "of a CA that was removed"] {
        let (authority, lasting) = match how {
            "expired" => (&files.authority, Duration::from_secs(4)),
            "revoked" => (&files.authority, HOUR),
            _ => (&files.other, HOUR),
        };
        let own = authority.issue(&reader, Validity::lasting(lasting)).unwrap();
        let tls = files.client(Some(&own));
        let channel = over(&tls, &node);
        let (_idle, idle) = subscribe(&channel, "idle", None).await;
        let (_busy, reading) = subscribe(&channel, "busy", None).await;
        who_am_i(&over(&tls, &node), None).await.expect("the session resumes");

        let begun = match how {
            "expired" => {
                let names = CertificateNames::of_file(&write(&files, &own)).unwrap();
                tokio::time::sleep(names.not_after.duration_since(SystemTime::now()).unwrap()).await;
                Instant::now()
            }
            "revoked" => {
                files.revoke(&own);
                Instant::now()
            }
            _ => {
                files.trust(&[&files.authority]);
                Instant::now()
            }
        };
        let ended = async { tokio::join!(broken(idle), broken(reading)) };
        tokio::time::timeout(WITHIN, ended).await.expect("they end");
        assert!(begun.elapsed() < ENDS_WITHIN, "{how}: {:?}", begun.elapsed());
        for channel in [channel, over(&tls, &node)] {
            assert!(who_am_i(&channel, None).await.is_err(), "{how}");
        }
    }
    assert!(!busy.is_finished(), "others go on");
    busy.abort();
}

fn write(files: &Certificates, issued: &Issued) -> PathBuf {
    let file = files.file("looked-at.crt");
    fs::write(&file, &issued.certificate).unwrap();
    file
}

/// Waits until a response stream fails.
async fn broken<T>(mut answers: tonic::Streaming<T>) {
    while let Ok(answer) = answers.message().await {
        assert!(answer.is_some(), "it ended well");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_get_old_and_whoever_uses_them_goes_on() {
    let files = Certificates::new();
    let node = TestNode::start_with(|config| {
        files.set_up(config);
        config.tls.connection_age = Span::millis(1000);
    })
    .await;
    let owner = owner(&node);
    owner.create_stream("orders", one(1)).await.unwrap();
    let key = service(&owner, "billing", &[("developer", "default/*")]).await;
    let (_requests, answers) = subscribe(&over(&files.client(None), &node), "orders", Some(&key)).await;
    let ended = tokio::spawn(end(answers));

    let endpoint = format!("https://{}", node.config.listen.client);
    let client = Client::connect(vec![endpoint], ClientOptions::default()).unwrap();
    let client = client.with_tls(&TlsOptions::default().with_ca(files.file("server.ca"))).unwrap();
    let client = client.with_api_key(&key.parse().unwrap());
    let publisher = client.publisher("orders", PublisherOptions::default()).await.unwrap();
    let mut consumer = client.consumer("orders", ConsumerOptions::default()).unwrap();
    let (begun, mut count) = (Instant::now(), 0);
    while begun.elapsed() < Duration::from_secs(5) {
        publisher.send(Event::new(count.to_string())).await.unwrap().await.unwrap();
        count += 1;
        client.admin().get_stream("orders").await.unwrap();
        loop {
            if let Item::Event(event) = consumer.next().await.unwrap() {
                assert_eq!(event.offset.0 + 1, count);
                break;
            }
        }
    }
    assert_eq!(tokio::time::timeout(WITHIN, ended).await.unwrap().unwrap(), Reason::ConnectionAged);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operators_are_served_over_tls_whichever_http_they_speak() {
    let files = Certificates::new();
    let node = TestNode::start_with(|config| {
        config.tls.admin_cert = Some(files.file("server.crt"));
        config.tls.admin_key = Some(files.file("server.key"));
    })
    .await;
    let (tls, address) = (files.client(None), node.config.listen.admin);
    let _silent = TcpStream::connect(address).await.unwrap();
    let connect = async || {
        let stream = TcpStream::connect(address).await.unwrap();
        tls.connect(stream, &Whom::Host(address.ip().to_string())).await.unwrap()
    };
    let (status, metrics) = get(connect().await, "/metrics", None).await;
    assert!(status == 200 && metrics.contains("meridian_certificate_expires_seconds{listener=\"admin\""));
    // Prometheus uses HTTP/2.
    let (mut http, connection) = h2::client::handshake(connect().await).await.unwrap();
    tokio::spawn(connection);
    let request = http::Request::get("https://node/healthz").body(()).unwrap();
    assert_eq!(http.send_request(request, true).unwrap().0.await.unwrap().status(), 200);
    let (status, advice) = get(TcpStream::connect(address).await.unwrap(), "/healthz", None).await;
    assert!(status == 400 && advice.contains("https://"), "{status} {advice}");
}
