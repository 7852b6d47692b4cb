//! Tests which handshakes succeed, and the error that each side sees when one fails.

use super::*;

#[tokio::test(start_paused = true)]
async fn client_and_server_exchange_data() {
    let test_ca = TestCa::new();
    let server = client_listener_tls(test_ca.issue_server_files());
    for identity in [host_identity("localhost"), host_identity("127.0.0.1")] {
        let (server_side, client_side) = connect_pair(&server, &test_ca.anonymous_client(), &identity).await;
        let (mut server_side, mut client_side) = (server_side.unwrap(), client_side.unwrap());
        assert!(server_side.is_encrypted() && server_side.certificate().is_none());
        assert!(client_side.is_http2());
        assert_eq!(client_side.certificate().unwrap().info().dns_names, ["localhost"]);
        ping_pong(&mut client_side, &mut server_side).await.unwrap();
    }
    let billing_client =
        ClientTls::read(test_ca.issue("billing", &CertificateSubject::Service("billing".to_owned())))
            .unwrap();
    let (server_side, _connected) = connect_pair(&server, &billing_client, &host_identity("localhost")).await;
    let caller = server_side.unwrap().certificate().unwrap().info().principal();
    assert_eq!(caller.as_deref(), Some("service:billing"));
    let admin_listener =
        ServerTls::read(ListenerAudience::Operators, test_ca.issue_server_files(), false).unwrap();
    let (_accepted, client_side) =
        connect_pair(&admin_listener, &test_ca.anonymous_client().for_http1(), &host_identity("localhost"))
            .await;
    assert!(!client_side.unwrap().is_http2());
}

#[tokio::test(start_paused = true)]
async fn client_encrypts_large_frame_in_one_write() {
    let test_ca = TestCa::new();
    let server = client_listener_tls(test_ca.issue_server_files());
    let (server_side, client_side) =
        connect_pair(&server, &test_ca.anonymous_client(), &host_identity("localhost")).await;
    let (mut server_side, mut client_side) = (server_side.unwrap(), client_side.unwrap());
    let frame: Vec<u8> = (0..256 * 1024 + 9).map(|index| (index % 251) as u8).collect();
    assert_eq!(client_side.write(&frame).await.unwrap(), frame.len());
    let mut received = vec![0; frame.len()];
    tokio::try_join!(client_side.flush(), server_side.read_exact(&mut received)).unwrap();
    assert!(received == frame, "the server received different bytes");
}

#[tokio::test(start_paused = true)]
async fn rejects_wrong_host_and_untrusted_server() {
    let (test_ca, other_ca) = (TestCa::new(), TestCa::new());
    let server = client_listener_tls(test_ca.issue_server_files());
    let (server_error, client_error) =
        rejection_messages(&server, &test_ca.anonymous_client(), &host_identity("eu.example.com")).await;
    assert_contains_all(
        &client_error,
        &["the server's certificate is for localhost, 127.0.0.1, not for eu.example.com"],
    );
    assert_contains_all(&server_error, &["the remote side refused", "issued for another host"]);
    let (server_error, client_error) =
        rejection_messages(&server, &other_ca.anonymous_client(), &host_identity("localhost")).await;
    assert_contains_all(
        &client_error,
        &["the server's certificate is signed by an unknown CA (checked against the CAs in", "ca.crt"],
    );
    assert_contains_all(&server_error, &["it does not trust the CA of the presented certificate"]);
}

#[tokio::test(start_paused = true)]
async fn client_on_peer_port_gets_clear_error() {
    let (test_ca, other_ca) = (TestCa::new(), TestCa::new());
    let peer_listener = test_ca.node_listener(2);
    let expected_fragments = ["this is the peer port of node 2 of cluster", "connect to its client listener"];
    // The wrong port is reported even if the CA is untrusted too.
    for client in [test_ca.anonymous_client(), other_ca.anonymous_client()] {
        let (_, client_error) =
            rejection_messages(&peer_listener, &client, &host_identity("localhost")).await;
        assert_contains_all(&client_error, &expected_fragments);
    }
    let (client_io, server_io) = duplex(64 * 1024);
    let probe_result = tokio::join!(
        peer_listener.accept(server_io, client_address()),
        crate::probe_tls_handshake(client_io, "localhost")
    )
    .1;
    assert_contains_all(&probe_result.err().unwrap().to_string(), &expected_fragments);
}

#[tokio::test(start_paused = true)]
async fn rejects_expired_and_future_certificates() {
    let test_ca = TestCa::new();
    let subject = CertificateSubject::Server(vec!["localhost".to_owned()]);
    let expired_validity = ValidityPeriod { not_before: time_ago(3 * DAY), not_after: time_ago(DAY) };
    let future_validity =
        ValidityPeriod { not_before: time_from_now(DAY), not_after: time_from_now(2 * DAY) };
    let started_at = SystemTime::now();
    for (validity, expected_fragments) in
        [(expired_validity, "expired at "), (future_validity, "is not valid before ")]
    {
        let server = client_listener_tls(test_ca.issue_with_validity("server", &subject, validity));
        let (server_error, client_error) =
            rejection_messages(&server, &test_ca.anonymous_client(), &host_identity("localhost")).await;
        assert_contains_all(&client_error, &["the server's certificate ", expected_fragments, "clock"]);
        assert_reports_local_clock(&client_error, started_at);
        assert_contains_all(&server_error, &["expired or not yet valid"]);
        // A client with an invalid certificate fails before the handshake.
        let client = ClientTls::read(test_ca.issue_with_validity(
            "client",
            &CertificateSubject::Service("b".to_owned()),
            validity,
        ));
        let (client_io, _server_io) = duplex(1024);
        let local_error =
            client.unwrap().connect(client_io, &host_identity("localhost")).await.err().unwrap().to_string();
        assert_contains_all(
            &local_error,
            &["the certificate in ", "client.crt", expected_fragments, " (the local clock reads "],
        );
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_authenticate_each_other() {
    let test_ca = TestCa::new();
    let (node_1, node_2) = (test_ca.node_listener(1), test_ca.node_listener(2));
    let (server_side, client_side) =
        connect_pair(&node_2, &node_1.to_client_tls(), &ServerIdentity::Node(node_name(2))).await;
    let (mut server_side, mut client_side) = (server_side.unwrap(), client_side.unwrap());
    assert_eq!(server_side.certificate().unwrap().info().node(), Some(node_name(1)));
    ping_pong(&mut client_side, &mut server_side).await.unwrap();

    let (_, client_error) =
        rejection_messages(&node_2, &node_1.to_client_tls(), &ServerIdentity::Node(node_name(3))).await;
    assert_contains_all(
        &client_error,
        &["expected to reach node 3 of cluster", "but the certificate belongs to node 2 of cluster"],
    );
    let foreign_node = NodeName { cluster: ClusterUuid(Uuid::from_u128(6)), ..node_name(1) };
    let foreign_certificate_files = test_ca.issue("elsewhere", &CertificateSubject::Node(foreign_node));
    let foreign_listener =
        ServerTls::read(ListenerAudience::Nodes(foreign_node), foreign_certificate_files, false).unwrap();
    let (server_error, client_error) =
        rejection_messages(&node_2, &foreign_listener.to_client_tls(), &ServerIdentity::Node(node_name(2)))
            .await;
    assert_contains_all(
        &server_error,
        &["the client's certificate belongs to node 1 of cluster", "but this is cluster"],
    );
    assert_contains_all(&client_error, &["is not valid for this port"]);
}

#[tokio::test(start_paused = true)]
async fn node_and_client_certificates_are_not_interchangeable() {
    let test_ca = TestCa::new();
    let (peer_listener, server) =
        (test_ca.node_listener(2), client_listener_tls(test_ca.issue_server_files()));
    let (server_error, client_error) =
        rejection_messages(&peer_listener, &test_ca.anonymous_client(), &ServerIdentity::Node(node_name(2)))
            .await;
    assert_contains_all(
        &server_error,
        &["presented no certificate, but mutual TLS is required", "tls.peer_cert"],
    );
    assert_contains_all(&client_error, &["the remote side refused", "requires a client certificate"]);
    let service_client =
        ClientTls::read(test_ca.issue("billing", &CertificateSubject::Service("billing".to_owned())))
            .unwrap();
    let (server_error, client_error) =
        rejection_messages(&peer_listener, &service_client, &ServerIdentity::Node(node_name(2))).await;
    assert_contains_all(
        &server_error,
        &["the client's certificate is for service:billing, but this listener accepts only nodes"],
    );
    assert_contains_all(&client_error, &["node certificates are for peer listeners"]);
    let node_cert_client =
        ClientTls::read(test_ca.issue("node-1", &CertificateSubject::Node(node_name(1)))).unwrap();
    let (server_error, client_error) =
        rejection_messages(&server, &node_cert_client, &host_identity("localhost")).await;
    assert_contains_all(
        &server_error,
        &["the client's certificate belongs to node 1", "valid only on the peer listener"],
    );
    assert_contains_all(&client_error, &["node certificates are for peer listeners"]);
    let other_ca = TestCa::new();
    let untrusted_client = ClientTls::read(TlsFiles {
        ca: Some(test_ca.path("ca.crt")),
        ..other_ca.issue("s", &CertificateSubject::Service("billing".to_owned()))
    });
    let (server_error, _) =
        rejection_messages(&server, &untrusted_client.unwrap(), &host_identity("localhost")).await;
    assert_contains_all(
        &server_error,
        &["the client's certificate is signed by an unknown CA (checked against the CAs in"],
    );
    let server_cert_client = ClientTls::read(test_ca.issue_server_files()).unwrap();
    let (server_error, _) =
        rejection_messages(&server, &server_cert_client, &host_identity("localhost")).await;
    assert_contains_all(
        &server_error,
        &["the client's certificate has the wrong extended key usage", "clientAuth"],
    );
}

/// Sends `request` in plaintext, and returns the server's result and the bytes that it sent back.
async fn plaintext_exchange(server: &ServerTls, request: &[u8]) -> (Result<(), TlsError>, Vec<u8>) {
    let (mut client_io, server_io) = duplex(64 * 1024);
    client_io.write_all(request).await.unwrap();
    let response = async {
        let mut response = Vec::new();
        client_io.read_to_end(&mut response).await.unwrap();
        response
    };
    let (server_side, response) =
        tokio::join!(async { server.accept(server_io, client_address()).await.map(drop) }, response);
    (server_side, response)
}

#[tokio::test(start_paused = true)]
async fn plain_text_on_a_tls_port_is_answered_in_plain_text() {
    let server = client_listener_tls(TestCa::new().issue_server_files());
    let (error, response) = plaintext_exchange(&server, b"GET / HTTP/1.1\r\n\r\n").await;
    assert_eq!(error, Err(TlsError::PlainText));
    assert_contains_all(
        &String::from_utf8(response).unwrap(),
        &["HTTP/1.1 400 ", "plaintext on a TLS port; connect with TLS"],
    );
    let (_, response) = plaintext_exchange(&server, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
    assert_eq!(response[..9], [0, 0, 0, 4, 0, 0, 0, 0, 0], "SETTINGS");
    assert_eq!(response[12], 7, "GOAWAY");
    assert_contains_all(&String::from_utf8_lossy(&response), &["plaintext on a TLS port"]);
    let kafka_result = plaintext_exchange(&server, b"\0\0\0\x0a\0\x12\0\0").await;
    assert_eq!(kafka_result, (Err(TlsError::PlainText), Vec::new()));
    assert_eq!(server.status().rejected_connections, 3);
    let (silent_result, _) = plaintext_exchange(&server, b"").await;
    assert!(matches!(silent_result, Err(TlsError::HandshakeTimeout { .. })), "{silent_result:?}");
}

#[tokio::test(start_paused = true)]
async fn tls_on_plaintext_port_is_reported_at_both_ends() {
    let test_ca = TestCa::new();
    let plaintext_listener = ServerTls::disabled(ListenerAudience::Clients);
    let (server_error, client_error) =
        rejection_messages(&plaintext_listener, &test_ca.anonymous_client(), &host_identity("localhost"))
            .await;
    assert_contains_all(&server_error, &["TLS on a plaintext port", "give this listener a certificate"]);
    assert_contains_all(&client_error, &["responded in plaintext, not TLS"]);
}

#[tokio::test(start_paused = true)]
async fn listener_accepts_tls_and_plaintext() {
    let test_ca = TestCa::new();
    let dual_mode_listener =
        ServerTls::read(ListenerAudience::Clients, test_ca.issue_server_files(), true).unwrap();
    for server in [dual_mode_listener.clone(), ServerTls::disabled(ListenerAudience::Clients)] {
        let (client_io, server_io) = duplex(1024);
        let mut client_io = MaybeTlsStream::plain(client_io);
        client_io.write_all(b"PRI").await.unwrap();
        let mut server_io = server.accept(server_io, client_address()).await.unwrap();
        assert!(!server_io.is_encrypted());
        let mut request = [0; 3];
        server_io.read_exact(&mut request).await.unwrap();
        assert_eq!(&request, b"PRI", "nothing is lost of what was looked at");
        ping_pong(&mut client_io, &mut server_io).await.unwrap();
    }
    let (server_side, client_side) =
        connect_pair(&dual_mode_listener, &test_ca.anonymous_client(), &host_identity("localhost")).await;
    assert!(server_side.unwrap().is_encrypted() && client_side.unwrap().is_encrypted());
}

#[tokio::test(start_paused = true)]
async fn probe_accepts_any_ca() {
    let server = client_listener_tls(TestCa::new().issue_server_files());
    let probe_host = async |host| {
        let (client_io, server_io) = duplex(64 * 1024);
        tokio::join!(server.accept(server_io, client_address()), crate::probe_tls_handshake(client_io, host))
            .1
    };
    assert!(probe_host("localhost").await.is_ok());
    let wrong_host_error = probe_host("eu.example.com").await.err().unwrap().to_string();
    assert_contains_all(&wrong_host_error, &["is for localhost, 127.0.0.1, not for eu.example.com"]);
}

#[tokio::test(start_paused = true)]
async fn transfers_large_payload_intact() {
    let test_ca = TestCa::new();
    let server = client_listener_tls(test_ca.issue_server_files());
    let (server_side, client_side) =
        connect_pair(&server, &test_ca.anonymous_client(), &host_identity("localhost")).await;
    let (mut server_side, mut client_side) = (server_side.unwrap(), client_side.unwrap());
    let sent_bytes: Vec<u8> = (0..3_000_000u32).map(|i| (i / 3 % 251) as u8).collect();
    let write_future = async {
        client_side.write_all(&sent_bytes).await.unwrap();
        client_side.shutdown().await.unwrap();
    };
    let mut received_bytes = Vec::new();
    let (_, read) = tokio::join!(write_future, server_side.read_to_end(&mut received_bytes));
    read.unwrap();
    assert!(received_bytes == sent_bytes);
}
