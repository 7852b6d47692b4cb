//! Tests which handshakes succeed, and the error that each side sees when one fails.

use super::*;

#[tokio::test(start_paused = true)]
async fn client_and_server_exchange_data() {
    let pki = Pki::new();
    let server = client_listener(pki.server());
    for identity in [host_identity("localhost"), host_identity("127.0.0.1")] {
        let (accepted, connected) = connect_pair(&server, &pki.client(), &identity).await;
        let (mut accepted, mut connected) = (accepted.unwrap(), connected.unwrap());
        assert!(accepted.is_encrypted() && accepted.certificate().is_none());
        assert!(connected.is_http2());
        assert_eq!(connected.certificate().unwrap().names().dns, ["localhost"]);
        ping_pong(&mut connected, &mut accepted).await.unwrap();
    }
    let billing = ClientTls::read(pki.issue("billing", &Subject::Service("billing".to_owned()))).unwrap();
    let (accepted, _connected) = connect_pair(&server, &billing, &host_identity("localhost")).await;
    let caller = accepted.unwrap().certificate().unwrap().names().principal();
    assert_eq!(caller.as_deref(), Some("service:billing"));
    let operators = ServerTls::read(Audience::Operators, pki.server(), false).unwrap();
    let (_accepted, connected) =
        connect_pair(&operators, &pki.client().for_http1(), &host_identity("localhost")).await;
    assert!(!connected.unwrap().is_http2());
}

#[tokio::test(start_paused = true)]
async fn rejects_wrong_host_and_untrusted_server() {
    let (pki, other_pki) = (Pki::new(), Pki::new());
    let server = client_listener(pki.server());
    let (server_error, client_error) =
        rejection_messages(&server, &pki.client(), &host_identity("eu.example.com")).await;
    assert_contains_all(
        &client_error,
        &["the server's certificate is for localhost, 127.0.0.1, not for eu.example.com"],
    );
    assert_contains_all(&server_error, &["the remote side refused", "issued for another host"]);
    let (server_error, client_error) =
        rejection_messages(&server, &other_pki.client(), &host_identity("localhost")).await;
    assert_contains_all(
        &client_error,
        &["the server's certificate is signed by an unknown CA, which is not among the CAs in", "ca.crt"],
    );
    assert_contains_all(&server_error, &["it does not trust the CA of the presented certificate"]);
}

#[tokio::test(start_paused = true)]
async fn client_on_peer_port_gets_clear_error() {
    let (pki, other_pki) = (Pki::new(), Pki::new());
    let peers = pki.node(2);
    let expected = ["this is the peer port of node 2 of cluster", "connect to its client listener"];
    // The wrong port is reported even if the CA is untrusted too.
    for client in [pki.client(), other_pki.client()] {
        let (_, client_error) = rejection_messages(&peers, &client, &host_identity("localhost")).await;
        assert_contains_all(&client_error, &expected);
    }
    let (client_io, server_io) = duplex(64 * 1024);
    let probed =
        tokio::join!(peers.accept(server_io, client_address()), crate::probe(client_io, "localhost")).1;
    assert_contains_all(&probed.err().unwrap().to_string(), &expected);
}

#[tokio::test(start_paused = true)]
async fn rejects_expired_and_future_certificates() {
    let pki = Pki::new();
    let subject = Subject::Server(vec!["localhost".to_owned()]);
    let past = Validity { from: ago(3 * DAY), until: ago(DAY) };
    let future = Validity { from: from_now(DAY), until: from_now(2 * DAY) };
    let started = SystemTime::now();
    for (validity, expected) in [(past, "expired at "), (future, "is not valid before ")] {
        let server = client_listener(pki.issue_for("server", &subject, validity));
        let (server_error, client_error) =
            rejection_messages(&server, &pki.client(), &host_identity("localhost")).await;
        assert_contains_all(&client_error, &["the server's certificate ", expected, "clock"]);
        assert_reports_time(&client_error, started);
        assert_contains_all(&server_error, &["expired or not yet valid"]);
        // A client with an invalid certificate fails before the handshake.
        let client = ClientTls::read(pki.issue_for("client", &Subject::Service("b".to_owned()), validity));
        let (client_io, _server_io) = duplex(1024);
        let local_error =
            client.unwrap().connect(client_io, &host_identity("localhost")).await.err().unwrap().to_string();
        assert_contains_all(
            &local_error,
            &["the certificate in ", "client.crt", expected, " (the local clock reads "],
        );
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_authenticate_each_other() {
    let pki = Pki::new();
    let (one, two) = (pki.node(1), pki.node(2));
    let (accepted, connected) = connect_pair(&two, &one.dialer(), &ServerIdentity::Node(node(2))).await;
    let (mut accepted, mut connected) = (accepted.unwrap(), connected.unwrap());
    assert_eq!(accepted.certificate().unwrap().names().node(), Some(node(1)));
    ping_pong(&mut connected, &mut accepted).await.unwrap();

    let (_, client_error) = rejection_messages(&two, &one.dialer(), &ServerIdentity::Node(node(3))).await;
    assert_contains_all(
        &client_error,
        &["expected to reach node 3 of cluster", "but the certificate belongs to node 2 of cluster"],
    );
    let foreign_node = NodeName { cluster: ClusterUuid(Uuid::from_u128(6)), ..node(1) };
    let files = pki.issue("elsewhere", &Subject::Node(foreign_node));
    let foreign = ServerTls::read(Audience::Nodes(foreign_node), files, false).unwrap();
    let (server_error, client_error) =
        rejection_messages(&two, &foreign.dialer(), &ServerIdentity::Node(node(2))).await;
    assert_contains_all(
        &server_error,
        &["the client's certificate belongs to node 1 of cluster", "but this is cluster"],
    );
    assert_contains_all(&client_error, &["is not valid for this port"]);
}

#[tokio::test(start_paused = true)]
async fn node_and_client_certificates_are_not_interchangeable() {
    let pki = Pki::new();
    let (peers, server) = (pki.node(2), client_listener(pki.server()));
    let (server_error, client_error) =
        rejection_messages(&peers, &pki.client(), &ServerIdentity::Node(node(2))).await;
    assert_contains_all(
        &server_error,
        &["presented no certificate, but mutual TLS is required", "tls.peer_cert"],
    );
    assert_contains_all(&client_error, &["the remote side refused", "requires a client certificate"]);
    let service = ClientTls::read(pki.issue("billing", &Subject::Service("billing".to_owned()))).unwrap();
    let (server_error, client_error) =
        rejection_messages(&peers, &service, &ServerIdentity::Node(node(2))).await;
    assert_contains_all(
        &server_error,
        &["the client's certificate is for service:billing, but this listener accepts only nodes"],
    );
    assert_contains_all(&client_error, &["node certificates are for peer listeners"]);
    let as_client = ClientTls::read(pki.issue("node-1", &Subject::Node(node(1)))).unwrap();
    let (server_error, client_error) =
        rejection_messages(&server, &as_client, &host_identity("localhost")).await;
    assert_contains_all(
        &server_error,
        &["the client's certificate belongs to node 1", "valid only on the peer listener"],
    );
    assert_contains_all(&client_error, &["node certificates are for peer listeners"]);
    let other_pki = Pki::new();
    let untrusted_client = ClientTls::read(TlsFiles {
        ca: Some(pki.path("ca.crt")),
        ..other_pki.issue("s", &Subject::Service("billing".to_owned()))
    });
    let (server_error, _) =
        rejection_messages(&server, &untrusted_client.unwrap(), &host_identity("localhost")).await;
    assert_contains_all(
        &server_error,
        &["the client's certificate is signed by an unknown CA, which is not among the CAs in"],
    );
    let as_server = ClientTls::read(pki.server()).unwrap();
    let (server_error, _) = rejection_messages(&server, &as_server, &host_identity("localhost")).await;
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
    let (accepted, response) =
        tokio::join!(async { server.accept(server_io, client_address()).await.map(drop) }, response);
    (accepted, response)
}

#[tokio::test(start_paused = true)]
async fn plain_text_on_a_tls_port_is_answered_in_plain_text() {
    let server = client_listener(Pki::new().server());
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
    assert_eq!(server.status().refused, 3);
    let (silent_result, _) = plaintext_exchange(&server, b"").await;
    assert!(matches!(silent_result, Err(TlsError::HandshakeTimeout { .. })), "{silent_result:?}");
}

#[tokio::test(start_paused = true)]
async fn tls_on_plaintext_port_is_reported_at_both_ends() {
    let pki = Pki::new();
    let plain = ServerTls::disabled(Audience::Clients);
    let (server_error, client_error) =
        rejection_messages(&plain, &pki.client(), &host_identity("localhost")).await;
    assert_contains_all(&server_error, &["TLS on a plaintext port", "give this listener a certificate"]);
    assert_contains_all(&client_error, &["responded in plaintext, not TLS"]);
}

#[tokio::test(start_paused = true)]
async fn listener_accepts_tls_and_plaintext() {
    let pki = Pki::new();
    let both = ServerTls::read(Audience::Clients, pki.server(), true).unwrap();
    for server in [both.clone(), ServerTls::disabled(Audience::Clients)] {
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
    let (accepted, connected) = connect_pair(&both, &pki.client(), &host_identity("localhost")).await;
    assert!(accepted.unwrap().is_encrypted() && connected.unwrap().is_encrypted());
}

#[tokio::test(start_paused = true)]
async fn probe_accepts_any_ca() {
    let server = client_listener(Pki::new().server());
    let probe_host = async |host| {
        let (client_io, server_io) = duplex(64 * 1024);
        tokio::join!(server.accept(server_io, client_address()), crate::probe(client_io, host)).1
    };
    assert!(probe_host("localhost").await.is_ok());
    let other = probe_host("eu.example.com").await.err().unwrap().to_string();
    assert_contains_all(&other, &["is for localhost, 127.0.0.1, not for eu.example.com"]);
}

#[tokio::test(start_paused = true)]
async fn transfers_large_payload_intact() {
    let pki = Pki::new();
    let server = client_listener(pki.server());
    let (accepted, connected) = connect_pair(&server, &pki.client(), &host_identity("localhost")).await;
    let (mut accepted, mut connected) = (accepted.unwrap(), connected.unwrap());
    let sent: Vec<u8> = (0..3_000_000u32).map(|i| (i / 3 % 251) as u8).collect();
    let writing = async {
        connected.write_all(&sent).await.unwrap();
        connected.shutdown().await.unwrap();
    };
    let mut received = Vec::new();
    let (_, read) = tokio::join!(writing, accepted.read_to_end(&mut received));
    read.unwrap();
    assert!(received == sent);
}
