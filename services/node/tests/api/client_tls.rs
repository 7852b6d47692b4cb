//! Tests of TLS on the client listener: certificate identities, prompt disconnection of untrusted clients, and
//! connection renewal.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use hyper_util::rt::TokioIo;
use meridian_node::config::{ClientTlsMode, ConfigDuration, NodeConfig};
use meridian_sdk::{Client, ClientOptions, ConsumerOptions, Event, Item, PublisherOptions, TlsOptions};
use meridian_tls::{
    CertificateAuthority, CertificateInfo, CertificateSubject, ClientTls, IssuedCertificate, ServerIdentity,
    TlsFiles, ValidityPeriod,
};
use meridian_wire::v1::access_service_client::AccessServiceClient;
use meridian_wire::{Reason, v1};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use crate::access::*;
use crate::extra_listeners::add_external_listener;
use crate::support::*;

const HOUR: Duration = Duration::from_secs(3600);

/// A listener's certificate files, and two CAs that sign client certificates.
struct TestCertificates {
    dir: TempDir,
    authority: CertificateAuthority,
    other_authority: CertificateAuthority,
}

impl TestCertificates {
    fn new() -> Self {
        let certificates = Self {
            dir: tempfile::tempdir().unwrap(),
            authority: CertificateAuthority::new("test", ValidityPeriod::from_now_for(HOUR)).unwrap(),
            other_authority: CertificateAuthority::new("test", ValidityPeriod::from_now_for(HOUR)).unwrap(),
        };
        let server = CertificateSubject::Server(vec!["127.0.0.1".into()]);
        certificates
            .authority
            .issue(&server, ValidityPeriod::from_now_for(HOUR))
            .unwrap()
            .write(certificates.dir.path(), "server")
            .unwrap();
        certificates.set_trusted_cas(&[&certificates.authority, &certificates.other_authority]);
        fs::write(
            certificates.file("clients.crl"),
            certificates.authority.sign_revocation_list(None, &[]).unwrap(),
        )
        .unwrap();
        certificates
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Replaces the client CAs that the node trusts.
    fn set_trusted_cas(&self, authorities: &[&CertificateAuthority]) {
        let pem: String =
            authorities.iter().map(|authority| authority.certificate_and_key().certificate_pem).collect();
        fs::write(self.file("clients.ca"), pem).unwrap();
    }

    fn revoke(&self, issued: &IssuedCertificate) {
        let file = self.file("revoked.crt");
        fs::write(&file, &issued.certificate_pem).unwrap();
        let crl = self.authority.sign_revocation_list(None, &[CertificateInfo::from_file(&file).unwrap()]);
        fs::write(self.file("clients.crl"), crl.unwrap()).unwrap();
    }

    /// Configures a node to require authentication and to accept both TLS and plaintext.
    fn configure(&self, config: &mut NodeConfig) {
        config.auth.required = true;
        config.tls.client_cert = Some(self.file("server.crt"));
        config.tls.client_key = Some(self.file("server.key"));
        config.tls.client_ca = Some(self.file("clients.ca"));
        config.tls.client_crl = Some(self.file("clients.crl"));
        config.tls.client_mode = Some(ClientTlsMode::Allow);
    }

    /// Client TLS settings, optionally with a client certificate.
    fn client_tls(&self, certificate: Option<&IssuedCertificate>) -> ClientTls {
        let name = uuid::Uuid::new_v4().to_string();
        let tls_files = certificate
            .map_or_else(TlsFiles::default, |certificate| certificate.write(self.dir.path(), &name).unwrap());
        let ca_path = self.file("server.ca");
        fs::write(&ca_path, self.authority.certificate_and_key().certificate_pem).unwrap();
        ClientTls::read(TlsFiles { ca: Some(ca_path), ..tls_files }).unwrap()
    }
}

/// A channel that resumes its TLS session on each new connection.
fn tls_channel(tls: &ClientTls, node: &TestNode) -> Channel {
    tls_channel_to(tls, node.config.listen.client)
}

fn tls_channel_to(tls: &ClientTls, address: std::net::SocketAddr) -> Channel {
    let tls = tls.clone();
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
    let request = key.map_or_else(|| Request::new(message), |key| with_api_key(message, key));
    AccessServiceClient::new(channel.clone()).who_am_i(request).await.map(tonic::Response::into_inner)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extra_listener_shares_certificate_and_authentication() {
    let certificates = TestCertificates::new();
    let node = TestNode::start_with(|config| {
        certificates.configure(config);
        add_external_listener(config);
    })
    .await;
    let channel = tls_channel_to(&certificates.client_tls(None), node.config.listen.extra[0].client.unwrap());
    assert_eq!(api_error(who_am_i(&channel, None).await.unwrap_err()).reason, Reason::Unauthenticated);
    who_am_i(&channel, Some(&read_owner_key(&node))).await.unwrap();
    // The certificate names only 127.0.0.1.
    assert_eq!(meridian_node::hosts_missing_from_certificate(&node.config), ["localhost"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_older_than_its_account_is_rejected_only_if_configured() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let certificates = TestCertificates::new();
    let subject = CertificateSubject::Service("billing".into());
    let current = ValidityPeriod::from_now_for(HOUR);
    let older = ValidityPeriod { not_before: SystemTime::now() - HOUR, ..current };
    for (setting, accepts_older) in [(None, true), (Some(true), false)] {
        let node = TestNode::start_with(|config| {
            certificates.configure(config);
            crate::schema_registry::add_registry_listener(config);
            config.auth.reject_older_certificates = setting;
        })
        .await;
        create_service_account(&owner_admin(&node), "billing", &[("consumer", "default/orders")]).await;
        for (validity, is_accepted) in [(current, true), (older, accepts_older)] {
            let certificate = certificates.authority.issue(&subject, validity).unwrap();
            let channel = tls_channel(&certificates.client_tls(Some(&certificate)), &node);
            match who_am_i(&channel, None).await.map_err(api_error) {
                Ok(_) => assert!(is_accepted, "{setting:?}"),
                Err(error) => assert!(!is_accepted && error.message.contains("is older than"), "{error}"),
            }

            // The schema registry logs in as the Kafka listener does.
            let tcp = TcpStream::connect(node.config.listen.schema_registry.unwrap()).await.unwrap();
            let tls = certificates.client_tls(Some(&certificate)).for_http1();
            let mut stream = tls.connect(tcp, &ServerIdentity::Host("127.0.0.1".to_owned())).await.unwrap();
            stream.write_all(b"GET /subjects HTTP/1.1\r\nhost: node\r\n\r\n").await.unwrap();
            stream.flush().await.unwrap();
            let mut status_line = [0; 12];
            stream.read_exact(&mut status_line).await.unwrap();
            assert_eq!(&status_line, if is_accepted { b"HTTP/1.1 200" } else { b"HTTP/1.1 401" });
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_identifies_caller_unless_key_is_sent() {
    let certificates = TestCertificates::new();
    let node = TestNode::start_with(|config| certificates.configure(config)).await;
    let owner = owner_admin(&node);
    let issue_certificate = |subject: CertificateSubject| {
        certificates.authority.issue(&subject, ValidityPeriod::from_now_for(HOUR)).unwrap()
    };
    let billing_channel = tls_channel(
        &certificates.client_tls(Some(&issue_certificate(CertificateSubject::Service("billing".into())))),
        &node,
    );

    let error = api_error(who_am_i(&billing_channel, None).await.unwrap_err());
    assert_eq!(error.reason, Reason::Unauthenticated);
    assert!(error.message.contains("`meridian service-account create service:billing`"), "{error}");
    let key = create_service_account(&owner, "billing", &[("publisher", "default/orders")]).await;
    let identity = who_am_i(&billing_channel, None).await.unwrap();
    assert_eq!((identity.principal.as_str(), identity.api_key_id.as_str()), ("service:billing", ""));
    assert!(identity.certificate_expires_at_ms > 0 && identity.tenant == "default", "{identity:?}");

    let user_channel = tls_channel(
        &certificates
            .client_tls(Some(&issue_certificate(CertificateSubject::User("ada@example.com".into())))),
        &node,
    );
    assert_eq!(who_am_i(&user_channel, None).await.unwrap().principal, "user:ada@example.com");
    let identity = who_am_i(&user_channel, Some(&key)).await.unwrap();
    assert_eq!((identity.principal.as_str(), identity.certificate_expires_at_ms), ("service:billing", 0));
    let forged_key_error = api_error(who_am_i(&user_channel, Some("mk_x")).await.unwrap_err());
    assert_eq!(forged_key_error.reason, Reason::Unauthenticated, "who shows a key means it");

    let anonymous_channel = tls_channel(&certificates.client_tls(None), &node);
    assert_eq!(
        api_error(who_am_i(&anonymous_channel, None).await.unwrap_err()).reason,
        Reason::Unauthenticated
    );
    assert_eq!(who_am_i(&anonymous_channel, Some(&key)).await.unwrap().principal, "service:billing");
    let name = meridian_tls::NodeName { cluster: node.config.cluster.uuid, node: node.config.node.id };
    let node_channel = tls_channel(
        &certificates.client_tls(Some(&issue_certificate(CertificateSubject::Node(name)))),
        &node,
    );
    assert!(who_am_i(&node_channel, Some(&key)).await.is_err(), "nodes are no clients");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disconnects_and_rejects_untrusted_certificates() {
    let certificates = TestCertificates::new();
    let node = TestNode::start_with(|config| certificates.configure(config)).await;
    let owner = owner_admin(&node);
    for stream in ["idle", "busy"] {
        owner.create_stream(stream, stream_settings(1)).await.unwrap();
    }
    create_service_account(&owner, "reader", &[("consumer", "default/*")]).await;
    let writer_key = create_service_account(&owner, "writer", &[("publisher", "default/busy")]).await;
    let publisher_task = tokio::spawn({
        let mut events = node.events();
        async move {
            loop {
                let request = with_api_key(publish_request("busy", vec![event_with_value("x")]), &writer_key);
                events.publish(request).await.unwrap();
            }
        }
    });
    let reader_subject = CertificateSubject::Service("reader".into());
    for case in ["expired", "revoked", "of a CA that was removed"] {
        let (authority, lifetime) = match case {
            "expired" => (&certificates.authority, Duration::from_secs(4)),
            "revoked" => (&certificates.authority, HOUR),
            _ => (&certificates.other_authority, HOUR),
        };
        let certificate = authority.issue(&reader_subject, ValidityPeriod::from_now_for(lifetime)).unwrap();
        let tls = certificates.client_tls(Some(&certificate));
        let channel = tls_channel(&tls, &node);
        let (_idle, idle_responses) = subscribe(&channel, "idle", None).await;
        let (_busy, busy_responses) = subscribe(&channel, "busy", None).await;
        who_am_i(&tls_channel(&tls, &node), None).await.expect("the session resumes");

        let distrusted_at = match case {
            "expired" => {
                let certificate_names =
                    CertificateInfo::from_file(&write_certificate(&certificates, &certificate)).unwrap();
                tokio::time::sleep(certificate_names.not_after.duration_since(SystemTime::now()).unwrap())
                    .await;
                Instant::now()
            }
            "revoked" => {
                certificates.revoke(&certificate);
                Instant::now()
            }
            _ => {
                certificates.set_trusted_cas(&[&certificates.authority]);
                Instant::now()
            }
        };
        let stream_end =
            async { tokio::join!(wait_for_error(idle_responses), wait_for_error(busy_responses)) };
        tokio::time::timeout(TEST_TIMEOUT, stream_end).await.expect("they end");
        assert!(distrusted_at.elapsed() < MAX_REVOCATION_DELAY, "{case}: {:?}", distrusted_at.elapsed());
        for channel in [channel, tls_channel(&tls, &node)] {
            assert!(who_am_i(&channel, None).await.is_err(), "{case}");
        }
    }
    assert!(!publisher_task.is_finished(), "other clients are unaffected");
    publisher_task.abort();
}

fn write_certificate(certificates: &TestCertificates, issued: &IssuedCertificate) -> PathBuf {
    let file = certificates.file("looked-at.crt");
    fs::write(&file, &issued.certificate_pem).unwrap();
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
    let certificates = TestCertificates::new();
    let node = TestNode::start_with(|config| {
        certificates.configure(config);
        config.tls.connection_age = ConfigDuration::from_millis(1000);
    })
    .await;
    let owner = owner_admin(&node);
    owner.create_stream("orders", stream_settings(1)).await.unwrap();
    let key = create_service_account(&owner, "billing", &[("developer", "default/*")]).await;
    let (_requests, responses) =
        subscribe(&tls_channel(&certificates.client_tls(None), &node), "orders", Some(&key)).await;
    let stream_end = tokio::spawn(final_error_reason(responses));

    let endpoint = format!("https://{}", node.config.listen.client);
    let client = Client::connect(vec![endpoint], ClientOptions::default()).unwrap();
    let client = client.with_tls(&TlsOptions::default().with_ca(certificates.file("server.ca"))).unwrap();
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
    assert_eq!(
        tokio::time::timeout(TEST_TIMEOUT, stream_end).await.unwrap().unwrap(),
        Reason::ConnectionAged
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_listener_serves_http1_and_http2_over_tls() {
    let certificates = TestCertificates::new();
    let node = TestNode::start_with(|config| {
        config.tls.admin_cert = Some(certificates.file("server.crt"));
        config.tls.admin_key = Some(certificates.file("server.key"));
    })
    .await;
    let (tls, address) = (certificates.client_tls(None), node.config.listen.admin);
    let _idle_connection = TcpStream::connect(address).await.unwrap();
    let connect_with_tls = async || {
        let stream = TcpStream::connect(address).await.unwrap();
        tls.connect(stream, &ServerIdentity::Host(address.ip().to_string())).await.unwrap()
    };
    let (status, metrics) = http_get(connect_with_tls().await, "/metrics", None).await;
    assert!(status == 200 && metrics.contains("meridian_certificate_expires_seconds{listener=\"admin\""));
    // Prometheus uses HTTP/2.
    let (mut http, connection) = h2::client::handshake(connect_with_tls().await).await.unwrap();
    tokio::spawn(connection);
    let request = http::Request::get("https://node/healthz").body(()).unwrap();
    assert_eq!(http.send_request(request, true).unwrap().0.await.unwrap().status(), 200);
    let (status, advice) = http_get(TcpStream::connect(address).await.unwrap(), "/healthz", None).await;
    assert!(status == 400 && advice.contains("https://"), "{status} {advice}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_identifies_caller_of_the_schema_registry() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let certificates = TestCertificates::new();
    let node = TestNode::start_with(|config| {
        certificates.configure(config);
        crate::schema_registry::add_registry_listener(config);
    })
    .await;
    create_service_account(&owner_admin(&node), "billing", &[("consumer", "default/orders")]).await;
    let subject = CertificateSubject::Service("billing".into());
    let certificate = certificates.authority.issue(&subject, ValidityPeriod::from_now_for(HOUR)).unwrap();
    for (certificate, expected) in [(Some(&certificate), b"HTTP/1.1 200"), (None, b"HTTP/1.1 401")] {
        let tcp = TcpStream::connect(node.config.listen.schema_registry.unwrap()).await.unwrap();
        let tls = certificates.client_tls(certificate).for_http1();
        let mut stream = tls.connect(tcp, &ServerIdentity::Host("127.0.0.1".to_owned())).await.unwrap();
        stream.write_all(b"GET /subjects HTTP/1.1\r\nhost: node\r\n\r\n").await.unwrap();
        stream.flush().await.unwrap();
        let mut status_line = [0; 12];
        stream.read_exact(&mut status_line).await.unwrap();
        assert_eq!(&status_line, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_identifies_http_publisher_unless_it_is_a_web_page() {
    use crate::http_publish::{EVENT, exchange, request};

    let certificates = TestCertificates::new();
    let node = TestNode::start_with(|config| certificates.configure(config)).await;
    owner_admin(&node).create_stream("orders", stream_settings(1)).await.unwrap();
    create_service_account(&owner_admin(&node), "billing", &[("publisher", "default/orders")]).await;
    let subject = CertificateSubject::Service("billing".into());
    let certificate = certificates.authority.issue(&subject, ValidityPeriod::from_now_for(HOUR)).unwrap();
    for (certificate, headers, expected) in [
        (Some(&certificate), "", 200),
        (None, "", 401),
        (Some(&certificate), "origin: https://other.example\r\n", 403),
    ] {
        let tcp = TcpStream::connect(node.config.listen.client).await.unwrap();
        let tls = certificates.client_tls(certificate).for_http1();
        let mut stream = tls.connect(tcp, &ServerIdentity::Host("127.0.0.1".to_owned())).await.unwrap();
        assert_eq!(exchange(&mut stream, &request("", headers, EVENT)).await.status, expected);
    }
}
