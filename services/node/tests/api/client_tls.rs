//! Tests of TLS on the client listener: certificate identities, prompt disconnection of untrusted clients, and
//! connection renewal.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use hyper_util::rt::TokioIo;
use meridian_node::config::{ClientMode, NodeConfig, Span};
use meridian_sdk::{Client, ClientOptions, ConsumerOptions, Event, Item, PublisherOptions, TlsOptions};
use meridian_tls::{
    Authority, CertificateNames, ClientTls, IssuedCertificate, ServerIdentity, Subject, TlsFiles, Validity,
};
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
    dir: TempDir,
    authority: Authority,
    other_authority: Authority,
}

impl Certificates {
    fn new() -> Self {
        let certificates = Self {
            dir: tempfile::tempdir().unwrap(),
            authority: Authority::new("test", Validity::lasting(HOUR)).unwrap(),
            other_authority: Authority::new("test", Validity::lasting(HOUR)).unwrap(),
        };
        let server = Subject::Server(vec!["127.0.0.1".into()]);
        certificates
            .authority
            .issue(&server, Validity::lasting(HOUR))
            .unwrap()
            .write(certificates.dir.path(), "server")
            .unwrap();
        certificates.trust(&[&certificates.authority, &certificates.other_authority]);
        fs::write(
            certificates.file("clients.crl"),
            certificates.authority.revocation_list(None, &[]).unwrap(),
        )
        .unwrap();
        certificates
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Replaces the client CAs that the node trusts.
    fn trust(&self, authorities: &[&Authority]) {
        let pem: String = authorities.iter().map(|authority| authority.issued().certificate).collect();
        fs::write(self.file("clients.ca"), pem).unwrap();
    }

    fn revoke(&self, issued: &IssuedCertificate) {
        let file = self.file("revoked.crt");
        fs::write(&file, &issued.certificate).unwrap();
        let list = self.authority.revocation_list(None, &[CertificateNames::from_file(&file).unwrap()]);
        fs::write(self.file("clients.crl"), list.unwrap()).unwrap();
    }

    /// Configures a node to require authentication and to accept both TLS and plaintext.
    fn configure(&self, config: &mut NodeConfig) {
        config.auth.required = true;
        config.tls.client_cert = Some(self.file("server.crt"));
        config.tls.client_key = Some(self.file("server.key"));
        config.tls.client_ca = Some(self.file("clients.ca"));
        config.tls.client_crl = Some(self.file("clients.crl"));
        config.tls.client_mode = Some(ClientMode::Allow);
    }

    /// Client TLS settings, optionally with a client certificate.
    fn client(&self, certificate: Option<&IssuedCertificate>) -> ClientTls {
        let name = uuid::Uuid::new_v4().to_string();
        let files = certificate
            .map_or_else(TlsFiles::default, |certificate| certificate.write(self.dir.path(), &name).unwrap());
        let ca = self.file("server.ca");
        fs::write(&ca, self.authority.issued().certificate).unwrap();
        ClientTls::read(TlsFiles { ca: Some(ca), ..files }).unwrap()
    }
}

/// A channel that resumes its TLS session on each new connection.
fn tls_channel(tls: &ClientTls, node: &TestNode) -> Channel {
    let (tls, address) = (tls.clone(), node.config.listen.client);
    let connector = tower::service_fn(move |_: http::Uri| {
        let tls = tls.clone();
        async move {
            let stream = TcpStream::connect(address).await?;
            let stream = tls.connect(stream, &ServerIdentity::Host(address.ip().to_string())).await;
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
async fn certificate_identifies_caller_unless_key_is_sent() {
    let files = Certificates::new();
    let node = TestNode::start_with(|config| files.configure(config)).await;
    let owner = owner_admin(&node);
    let issue = |subject: Subject| files.authority.issue(&subject, Validity::lasting(HOUR)).unwrap();
    let billing = tls_channel(&files.client(Some(&issue(Subject::Service("billing".into())))), &node);

    let error = api_error(who_am_i(&billing, None).await.unwrap_err());
    assert_eq!(error.reason, Reason::Unauthenticated);
    assert!(error.message.contains("`meridian service-account create service:billing`"), "{error}");
    let key = create_service(&owner, "billing", &[("publisher", "default/orders")]).await;
    let identity = who_am_i(&billing, None).await.unwrap();
    assert_eq!((identity.principal.as_str(), identity.api_key_id.as_str()), ("service:billing", ""));
    assert!(identity.certificate_expires_at_ms > 0 && identity.tenant == "default", "{identity:?}");

    let ada = tls_channel(&files.client(Some(&issue(Subject::User("ada@example.com".into())))), &node);
    assert_eq!(who_am_i(&ada, None).await.unwrap().principal, "user:ada@example.com");
    let identity = who_am_i(&ada, Some(&key)).await.unwrap();
    assert_eq!((identity.principal.as_str(), identity.certificate_expires_at_ms), ("service:billing", 0));
    let forged = api_error(who_am_i(&ada, Some("mk_x")).await.unwrap_err());
    assert_eq!(forged.reason, Reason::Unauthenticated, "who shows a key means it");

    let anonymous = tls_channel(&files.client(None), &node);
    assert_eq!(api_error(who_am_i(&anonymous, None).await.unwrap_err()).reason, Reason::Unauthenticated);
    assert_eq!(who_am_i(&anonymous, Some(&key)).await.unwrap().principal, "service:billing");
    let name = meridian_tls::NodeName { cluster: node.config.cluster.uuid, node: node.config.node.id };
    let as_node = tls_channel(&files.client(Some(&issue(Subject::Node(name)))), &node);
    assert!(who_am_i(&as_node, Some(&key)).await.is_err(), "nodes are no clients");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disconnects_and_rejects_untrusted_certificates() {
    let files = Certificates::new();
    let node = TestNode::start_with(|config| files.configure(config)).await;
    let owner = owner_admin(&node);
    for stream in ["idle", "busy"] {
        owner.create_stream(stream, with_partitions(1)).await.unwrap();
    }
    create_service(&owner, "reader", &[("consumer", "default/*")]).await;
    let writer = create_service(&owner, "writer", &[("publisher", "default/busy")]).await;
    let busy = tokio::spawn({
        let mut events = node.events();
        async move {
            loop {
                let request = with_key(publish_request("busy", vec![value_event("x")]), &writer);
                events.publish(request).await.unwrap();
            }
        }
    });
    let reader = Subject::Service("reader".into());
    for case in ["expired", "revoked", "of a CA that was removed"] {
        let (authority, lifetime) = match case {
            "expired" => (&files.authority, Duration::from_secs(4)),
            "revoked" => (&files.authority, HOUR),
            _ => (&files.other_authority, HOUR),
        };
        let certificate = authority.issue(&reader, Validity::lasting(lifetime)).unwrap();
        let tls = files.client(Some(&certificate));
        let channel = tls_channel(&tls, &node);
        let (_idle, idle) = subscribe(&channel, "idle", None).await;
        let (_busy, reading) = subscribe(&channel, "busy", None).await;
        who_am_i(&tls_channel(&tls, &node), None).await.expect("the session resumes");

        let start = match case {
            "expired" => {
                let names = CertificateNames::from_file(&write_certificate(&files, &certificate)).unwrap();
                tokio::time::sleep(names.not_after.duration_since(SystemTime::now()).unwrap()).await;
                Instant::now()
            }
            "revoked" => {
                files.revoke(&certificate);
                Instant::now()
            }
            _ => {
                files.trust(&[&files.authority]);
                Instant::now()
            }
        };
        let ended = async { tokio::join!(wait_for_error(idle), wait_for_error(reading)) };
        tokio::time::timeout(TEST_TIMEOUT, ended).await.expect("they end");
        assert!(start.elapsed() < REVOCATION_TIMEOUT, "{case}: {:?}", start.elapsed());
        for channel in [channel, tls_channel(&tls, &node)] {
            assert!(who_am_i(&channel, None).await.is_err(), "{case}");
        }
    }
    assert!(!busy.is_finished(), "other clients are unaffected");
    busy.abort();
}

fn write_certificate(files: &Certificates, issued: &IssuedCertificate) -> PathBuf {
    let file = files.file("looked-at.crt");
    fs::write(&file, &issued.certificate).unwrap();
    file
}

/// Waits until a response stream fails.
async fn wait_for_error<T>(mut responses: tonic::Streaming<T>) {
    while let Ok(response) = responses.message().await {
        assert!(response.is_some(), "it ended well");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_survive_connection_renewal() {
    let files = Certificates::new();
    let node = TestNode::start_with(|config| {
        files.configure(config);
        config.tls.connection_age = Span::millis(1000);
    })
    .await;
    let owner = owner_admin(&node);
    owner.create_stream("orders", with_partitions(1)).await.unwrap();
    let key = create_service(&owner, "billing", &[("developer", "default/*")]).await;
    let (_requests, responses) =
        subscribe(&tls_channel(&files.client(None), &node), "orders", Some(&key)).await;
    let ended = tokio::spawn(final_reason(responses));

    let endpoint = format!("https://{}", node.config.listen.client);
    let client = Client::connect(vec![endpoint], ClientOptions::default()).unwrap();
    let client = client.with_tls(&TlsOptions::default().with_ca(files.file("server.ca"))).unwrap();
    let client = client.with_api_key(&key.parse().unwrap());
    let publisher = client.publisher("orders", PublisherOptions::default()).await.unwrap();
    let mut consumer = client.consumer("orders", ConsumerOptions::default()).unwrap();
    let (start, mut count) = (Instant::now(), 0);
    while start.elapsed() < Duration::from_secs(5) {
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
    assert_eq!(tokio::time::timeout(TEST_TIMEOUT, ended).await.unwrap().unwrap(), Reason::ConnectionAged);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_listener_serves_http1_and_http2_over_tls() {
    let files = Certificates::new();
    let node = TestNode::start_with(|config| {
        config.tls.admin_cert = Some(files.file("server.crt"));
        config.tls.admin_key = Some(files.file("server.key"));
    })
    .await;
    let (tls, address) = (files.client(None), node.config.listen.admin);
    let _idle_connection = TcpStream::connect(address).await.unwrap();
    let connect = async || {
        let stream = TcpStream::connect(address).await.unwrap();
        tls.connect(stream, &ServerIdentity::Host(address.ip().to_string())).await.unwrap()
    };
    let (status, metrics) = http_get(connect().await, "/metrics", None).await;
    assert!(status == 200 && metrics.contains("meridian_certificate_expires_seconds{listener=\"admin\""));
    // Prometheus uses HTTP/2.
    let (mut http, connection) = h2::client::handshake(connect().await).await.unwrap();
    tokio::spawn(connection);
    let request = http::Request::get("https://node/healthz").body(()).unwrap();
    assert_eq!(http.send_request(request, true).unwrap().0.await.unwrap().status(), 200);
    let (status, advice) = http_get(TcpStream::connect(address).await.unwrap(), "/healthz", None).await;
    assert!(status == 400 && advice.contains("https://"), "{status} {advice}");
}
