//! Tests which handshakes succeed, and the error that each side sees when one fails.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_client_and_a_server_talk() {
    let pki = Pki::new();
    let server = clients(pki.server());
    for whom in [of_host("localhost"), of_host("127.0.0.1")] {
        let (accepted, connected) = meet(&server, &pki.client(), &whom).await;
        let (mut accepted, mut connected) = (accepted.unwrap(), connected.unwrap());
        assert!(accepted.is_encrypted() && accepted.certificate().is_none());
        assert!(connected.is_http2());
        assert_eq!(connected.certificate().unwrap().names().dns, ["localhost"]);
        talk(&mut connected, &mut accepted).await.unwrap();
    }
    let billing = ClientTls::read(pki.issue("billing", &Subject::Service("billing".to_owned()))).unwrap();
    let (accepted, _connected) = meet(&server, &billing, &of_host("localhost")).await;
    let caller = accepted.unwrap().certificate().unwrap().names().caller();
    assert_eq!(caller.as_deref(), Some("service:billing"));
    let operators = ServerTls::read(Audience::Operators, pki.server(), false).unwrap();
    let (_accepted, connected) = meet(&operators, &pki.client().for_http1(), &of_host("localhost")).await;
    assert!(!connected.unwrap().is_http2());
}

#[tokio::test(start_paused = true)]
async fn a_server_that_is_not_the_right_one_is_refused() {
    let (pki, stranger) = (Pki::new(), Pki::new());
    let server = clients(pki.server());
    let (there, here) = refused(&server, &pki.client(), &of_host("eu.example.com")).await;
    assert_says(&here, &["the server's certificate is for localhost, 127.0.0.1, not for eu.example.com"]);
    assert_says(&there, &["the remote side refused", "issued for another host"]);
    let (there, here) = refused(&server, &stranger.client(), &of_host("localhost")).await;
    assert_says(
        &here,
        &["the server's certificate is signed by an unknown CA, which is not among the CAs in", "ca.crt"],
    );
    assert_says(&there, &["it does not trust the CA of the presented certificate"]);
}

#[tokio::test(start_paused = true)]
async fn who_takes_the_port_for_nodes_for_that_of_clients_is_told_so() {
    let (pki, stranger) = (Pki::new(), Pki::new());
    let peers = pki.node(2);
    let says = ["this is the peer port of node 2 of cluster", "connect to its client listener"];
    // The wrong port is reported even if the CA is untrusted too.
    for client in [pki.client(), stranger.client()] {
        let (_, here) = refused(&peers, &client, &of_host("localhost")).await;
        assert_says(&here, &says);
    }
    let (near, far) = duplex(64 * 1024);
    let reached = tokio::join!(peers.accept(far, from()), crate::reach(near, "localhost")).1;
    assert_says(&reached.err().unwrap().to_string(), &says);
}

#[tokio::test(start_paused = true)]
async fn certificates_out_of_their_time_are_refused_with_both_clocks() {
    let pki = Pki::new();
    let subject = Subject::Server(vec!["localhost".to_owned()]);
    let past = Validity { from: ago(3 * DAY), until: ago(DAY) };
    let future = Validity { from: ahead(DAY), until: ahead(2 * DAY) };
    let started = SystemTime::now();
    for (validity, says) in [(past, "expired at "), (future, "is not valid before ")] {
        let server = clients(pki.issue_for("server", &subject, validity));
        let (there, here) = refused(&server, &pki.client(), &of_host("localhost")).await;
        assert_says(&here, &["the server's certificate ", says, "clock"]);
        assert_reports_time(&here, started);
        assert_says(&there, &["expired or not yet valid"]);
        // A client with an invalid certificate fails before the handshake.
        let client = ClientTls::read(pki.issue_for("client", &Subject::Service("b".to_owned()), validity));
        let (near, _far) = duplex(1024);
        let own = client.unwrap().connect(near, &of_host("localhost")).await.err().unwrap().to_string();
        assert_says(&own, &["the certificate in ", "client.crt", says, " (the local clock reads "]);
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_know_each_other() {
    let pki = Pki::new();
    let (one, two) = (pki.node(1), pki.node(2));
    let (accepted, connected) = meet(&two, &one.dialer(), &Whom::Node(node(2))).await;
    let (mut accepted, mut connected) = (accepted.unwrap(), connected.unwrap());
    assert_eq!(accepted.certificate().unwrap().names().node(), Some(node(1)));
    talk(&mut connected, &mut accepted).await.unwrap();

    let (_, here) = refused(&two, &one.dialer(), &Whom::Node(node(3))).await;
    assert_says(
        &here,
        &["expected to reach node 3 of cluster", "but the certificate belongs to node 2 of cluster"],
    );
    let elsewhere = NodeName { cluster: ClusterUuid(Uuid::from_u128(6)), ..node(1) };
    let files = pki.issue("elsewhere", &Subject::Node(elsewhere));
    let foreign = ServerTls::read(Audience::Nodes(elsewhere), files, false).unwrap();
    let (there, here) = refused(&two, &foreign.dialer(), &Whom::Node(node(2))).await;
    assert_says(&there, &["the client's certificate belongs to node 1 of cluster", "but this is cluster"]);
    assert_says(&here, &["is not valid for this port"]);
}

#[tokio::test(start_paused = true)]
async fn only_nodes_speak_to_nodes_and_nodes_only_to_nodes() {
    let pki = Pki::new();
    let (peers, server) = (pki.node(2), clients(pki.server()));
    let (there, here) = refused(&peers, &pki.client(), &Whom::Node(node(2))).await;
    assert_says(&there, &["presented no certificate, but mutual TLS is required", "tls.peer_cert"]);
    assert_says(&here, &["the remote side refused", "requires a client certificate"]);
    let service = ClientTls::read(pki.issue("billing", &Subject::Service("billing".to_owned()))).unwrap();
    let (there, here) = refused(&peers, &service, &Whom::Node(node(2))).await;
    assert_says(
        &there,
        &["the client's certificate is for service:billing, but this listener accepts only nodes"],
    );
    assert_says(&here, &["node certificates are for peer listeners"]);
    let as_client = ClientTls::read(pki.issue("node-1", &Subject::Node(node(1)))).unwrap();
    let (there, here) = refused(&server, &as_client, &of_host("localhost")).await;
    assert_says(&there, &["the client's certificate belongs to node 1", "valid only on the peer listener"]);
    assert_says(&here, &["node certificates are for peer listeners"]);
    let stranger = Pki::new();
    let theirs = ClientTls::read(TlsFiles {
        ca: Some(pki.path("ca.crt")),
        ..stranger.issue("s", &Subject::Service("billing".to_owned()))
    });
    let (there, _) = refused(&server, &theirs.unwrap(), &of_host("localhost")).await;
    assert_says(
        &there,
        &["the client's certificate is signed by an unknown CA, which is not among the CAs in"],
    );
    let as_server = ClientTls::read(pki.server()).unwrap();
    let (there, _) = refused(&server, &as_server, &of_host("localhost")).await;
    assert_says(&there, &["the client's certificate has the wrong extended key usage", "clientAuth"]);
}

/// Sends `request` in plaintext, and returns the server's result and the bytes that it sent back.
async fn answer(server: &ServerTls, said: &[u8]) -> (Result<(), TlsError>, Vec<u8>) {
    let (mut near, far) = duplex(64 * 1024);
    near.write_all(said).await.unwrap();
    let heard = async {
        let mut heard = Vec::new();
        near.read_to_end(&mut heard).await.unwrap();
        heard
    };
    let (accepted, heard) = tokio::join!(async { server.accept(far, from()).await.map(drop) }, heard);
    (accepted, heard)
}

#[tokio::test(start_paused = true)]
async fn plain_text_on_a_tls_port_is_answered_in_plain_text() {
    let server = clients(Pki::new().server());
    let (error, heard) = answer(&server, b"GET / HTTP/1.1\r\n\r\n").await;
    assert_eq!(error, Err(TlsError::PlainText));
    assert_says(
        &String::from_utf8(heard).unwrap(),
        &["HTTP/1.1 400 ", "plaintext on a TLS port; connect with TLS"],
    );
    let (_, heard) = answer(&server, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
    assert_eq!(heard[..9], [0, 0, 0, 4, 0, 0, 0, 0, 0], "SETTINGS");
    assert_eq!(heard[12], 7, "GOAWAY");
    assert_says(&String::from_utf8_lossy(&heard), &["plaintext on a TLS port"]);
    let of_kafka = answer(&server, b"\0\0\0\x0a\0\x12\0\0").await;
    assert_eq!(of_kafka, (Err(TlsError::PlainText), Vec::new()));
    assert_eq!(server.status().refused, 3);
    let (gone, _) = answer(&server, b"").await;
    assert!(matches!(gone, Err(TlsError::TooSlow { .. })), "{gone:?}");
}

#[tokio::test(start_paused = true)]
async fn tls_on_a_plain_port_is_found_out_at_both_ends() {
    let pki = Pki::new();
    let plain = ServerTls::off(Audience::Clients);
    let (there, here) = refused(&plain, &pki.client(), &of_host("localhost")).await;
    assert_says(&there, &["TLS on a plaintext port", "give this listener a certificate"]);
    assert_says(&here, &["responded in plaintext, not TLS"]);
}

#[tokio::test(start_paused = true)]
async fn a_listener_can_take_both() {
    let pki = Pki::new();
    let both = ServerTls::read(Audience::Clients, pki.server(), true).unwrap();
    for server in [both.clone(), ServerTls::off(Audience::Clients)] {
        let (near, far) = duplex(1024);
        let mut near = MaybeTlsStream::plain(near);
        near.write_all(b"PRI").await.unwrap();
        let mut far = server.accept(far, from()).await.unwrap();
        assert!(!far.is_encrypted());
        let mut said = [0; 3];
        far.read_exact(&mut said).await.unwrap();
        assert_eq!(&said, b"PRI", "nothing is lost of what was looked at");
        talk(&mut near, &mut far).await.unwrap();
    }
    let (accepted, connected) = meet(&both, &pki.client(), &of_host("localhost")).await;
    assert!(accepted.unwrap().is_encrypted() && connected.unwrap().is_encrypted());
}

#[tokio::test(start_paused = true)]
async fn an_address_is_reached_whatever_ca_it_has() {
    let server = clients(Pki::new().server());
    let reach = async |host| {
        let (near, far) = duplex(64 * 1024);
        tokio::join!(server.accept(far, from()), crate::reach(near, host)).1
    };
    assert!(reach("localhost").await.is_ok());
    let other = reach("eu.example.com").await.err().unwrap().to_string();
    assert_says(&other, &["is for localhost, 127.0.0.1, not for eu.example.com"]);
}

#[tokio::test(start_paused = true)]
async fn much_goes_through_whole() {
    let pki = Pki::new();
    let server = clients(pki.server());
    let (accepted, connected) = meet(&server, &pki.client(), &of_host("localhost")).await;
    let (mut accepted, mut connected) = (accepted.unwrap(), connected.unwrap());
    let sent: Vec<u8> = (0..3_000_000u32).map(|i| (i / 3 % 251) as u8).collect();
    let writing = async {
        connected.write_all(&sent).await.unwrap();
        connected.shutdown().await.unwrap();
    };
    let mut got = Vec::new();
    let (_, read) = tokio::join!(writing, accepted.read_to_end(&mut got));
    read.unwrap();
    assert!(got == sent);
}
