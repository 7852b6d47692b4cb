//! Tests how the client validates and discovers endpoints.

use super::*;

#[test]
fn validates_endpoints_before_dialling() {
    let try_connect =
        |text: &str| Client::connect(vec![text.to_owned()], ClientOptions::default()).map(|_| ());
    assert_eq!(try_connect("http://127.0.0.1:7401"), Ok(()));
    assert_eq!(try_connect("localhost:7401"), Ok(()));
    assert_eq!(try_connect("localhost:7401, http://localhost:7402"), Ok(()));
    assert_eq!(try_connect("https://localhost:7401"), Ok(()));
    for invalid_endpoint in
        ["", "localhost", "http://localhost", "https://localhost", "ftp://a:1", "http://a b:1", "a:1,"]
    {
        assert!(
            matches!(try_connect(invalid_endpoint), Err(SdkError::Endpoint { .. })),
            "{invalid_endpoint:?}"
        );
    }
    assert!(matches!(
        Client::connect(vec![], ClientOptions::default()).map(|_| ()),
        Err(SdkError::NoEndpoints)
    ));
}

#[test]
fn detects_api_key_sent_in_plaintext_to_remote_host() {
    let key = ApiKey::new(meridian_access::KeyId(1), [1; 32]);
    let find_insecure_endpoint = |endpoints: &str| {
        let client = Client::connect(vec![endpoints.to_owned()], ClientOptions::default()).unwrap();
        assert_eq!(client.shows_key_in_plain_to(), None, "no key, no harm");
        client.with_api_key(&key).shows_key_in_plain_to()
    };
    for safe_endpoints in ["http://127.0.0.1:1,http://[::1]:1,localhost:1", "https://a.example:1"] {
        assert_eq!(find_insecure_endpoint(safe_endpoints), None, "{safe_endpoints}");
    }
    assert_eq!(find_insecure_endpoint("https://a:1,b:2").as_deref(), Some("http://b:2"));
}

#[test]
fn discovered_addresses_use_scheme_of_seeds() {
    let dialled_uris = |seed: &str| {
        let client = Client::connect(vec![seed.to_owned()], ClientOptions::default()).unwrap();
        let wire_node = |id: u32, endpoint: &str| v1::Node {
            id,
            region: "us".into(),
            endpoint: endpoint.into(),
            ..v1::Node::default()
        };
        let nodes = vec![wire_node(1, "http://a:1"), wire_node(2, "http://b:1"), wire_node(3, "https://c:1")];
        let topology = v1::GetTopologyResponse { node: 1, region: "us".into(), nodes, ..Default::default() };
        let mut state = client.inner.state.lock();
        state.apply_topology(NodeIndex(0), topology, None, client.options());
        state.connections.iter().map(|connection| connection.endpoint.uri().to_string()).collect::<Vec<_>>()
    };
    assert_eq!(dialled_uris("https://a:1"), ["https://a:1/", "https://b:1/", "https://c:1/"]);
    assert_eq!(dialled_uris("a:1"), ["http://a:1/", "http://b:1/", "http://c:1/"]);
}
