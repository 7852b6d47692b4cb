//! Verifies peer certificates against the trusted CAs, their revocation lists and the expected identity. The same check
//! is used for handshakes and for rechecking open connections.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::SystemTime;

use meridian_types::ClusterUuid;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, CipherSuite, DistinguishedName, Error, RootCertStore};

use crate::error::{Holder, TlsError};
use crate::files::{self, Contents, TlsFiles};
use crate::names::CertificateNames;
use crate::node_name::NodeName;

/// The crypto provider, passed explicitly so that rustls does not look for a process-wide default. AES-128 is
/// preferred: it is secure, and takes a quarter less time than AES-256.
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    use CipherSuite::{
        TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
        TLS13_AES_128_GCM_SHA256,
    };
    let mut provider = aws_lc_rs::default_provider();
    let is_quick = |suite: CipherSuite| {
        matches!(
            suite,
            TLS13_AES_128_GCM_SHA256
                | TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256
                | TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256
        )
    };
    // The sort is stable, so TLS 1.3 suites stay ahead of TLS 1.2.
    provider.cipher_suites.sort_by_key(|suite| !is_quick(suite.suite()));
    Arc::new(provider)
});

pub(crate) fn provider() -> Arc<CryptoProvider> {
    PROVIDER.clone()
}

/// The identity expected at the other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Expected {
    /// An application or user: anyone except a node.
    Client,
    /// Any node of the given cluster.
    NodeOf(ClusterUuid),
    /// A specific node.
    Node(NodeName),
    /// A server with the given host name.
    Host(ServerName<'static>),
}

impl Expected {
    fn holder(&self) -> Holder {
        match self {
            Self::Client | Self::NodeOf(_) => Holder::Caller,
            Self::Node(_) | Self::Host(_) => Holder::Server,
        }
    }
}

/// The trusted CAs and their revocation lists.
#[derive(Debug)]
pub(crate) struct Trust {
    /// Increases whenever the CAs or revocation lists change.
    pub generation: u64,
    roots: Arc<RootCertStore>,
    subjects: Vec<DistinguishedName>,
    /// Verifies a client's chain, including revocation.
    callers: Arc<dyn ClientCertVerifier>,
    /// Verifies the chain and host name of a server.
    hosts: Arc<WebPkiServerVerifier>,
    has_revocations: bool,
}

impl Trust {
    /// Reads the CAs and the revocation lists.
    pub fn read(files: &TlsFiles, contents: &Contents, generation: u64) -> Result<Self, TlsError> {
        let mut roots = RootCertStore::empty();
        match &files.ca {
            Some(file) => {
                for authority in files::certificates(file, &contents.ca)? {
                    roots.add(authority).map_err(|error| malformed(file, &error))?;
                }
            }
            None => {
                // System stores usually contain some certificates that cannot be parsed.
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            }
        }
        let revocations = match &files.crl {
            Some(file) => files::revocation_lists(file, &contents.crl)?,
            None => Vec::new(),
        };
        let roots = Arc::new(roots);
        let odd = |error: rustls::server::VerifierBuilderError| match (&files.crl, &files.ca) {
            (Some(file), _) | (None, Some(file)) => malformed(file, &error),
            (None, None) => TlsError::Other(
                "this system has no trusted CAs; install the `ca-certificates` package, or specify a CA \
                 certificate"
                    .to_owned(),
            ),
        };
        // During a CA rotation, one CA may have no revocation list yet. Treat it as having revoked nothing.
        let callers = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider())
            .with_crls(revocations.clone())
            .allow_unknown_revocation_status()
            .build()
            .map_err(odd)?;
        let hosts = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider())
            .with_crls(revocations.clone())
            .allow_unknown_revocation_status()
            .build()
            .map_err(odd)?;
        Ok(Self {
            generation,
            subjects: roots.subjects(),
            roots,
            callers,
            hosts,
            has_revocations: !revocations.is_empty(),
        })
    }

    /// Checks that peers which trust the same CAs would accept the node's certificate, as both client and server.
    pub fn check_own(&self, me: NodeName, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        let (own, between) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        let as_others = [Expected::NodeOf(me.cluster), Expected::Node(me)];
        as_others.iter().try_for_each(|expected| self.check(expected, own, between, UnixTime::now()))
    }

    /// Checks that a server's certificate is valid and signed by a trusted CA, ignoring its names.
    pub fn check_chain(
        &self,
        own: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let algorithms = provider().signature_verification_algorithms.all;
        let own = ParsedCertificate::try_from(own)?;
        rustls::client::verify_server_cert_signed_by_trust_anchor(&own, &self.roots, between, now, algorithms)
    }

    /// Checks that the presented chain is trusted and has the expected identity.
    fn check(
        &self,
        expected: &Expected,
        own: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        match expected {
            Expected::Client | Expected::NodeOf(_) => {
                self.callers.verify_client_cert(own, between, now)?;
            }
            Expected::Host(name) => {
                let verified = self.hosts.verify_server_cert(own, between, name, &[], now);
                verified.map_err(|error| port_for_nodes(own, name).unwrap_or(error))?;
            }
            Expected::Node(_) => {
                self.check_chain(own, between, now)?;
                if self.has_revocations {
                    // A node certificate is also valid for clients, and only the client verifier checks revocation
                    // without a host name.
                    self.callers.verify_client_cert(own, between, now)?;
                }
            }
        }
        check_names(expected, own).map_err(TlsError::into_tls)
    }
}

/// Returns a specific error if the certificate is for a node rather than for `host`, which means that a client dialled
/// a peer listener.
pub(crate) fn port_for_nodes(own: &CertificateDer<'_>, host: &ServerName<'_>) -> Option<Error> {
    let found = CertificateNames::read(own).ok()?.node()?;
    let is_for_host = verify_server_name(&ParsedCertificate::try_from(own).ok()?, host).is_ok();
    (!is_for_host).then(|| TlsError::PortForNodes { found }.into_tls())
}

fn malformed(file: &Path, why: &dyn std::fmt::Display) -> TlsError {
    TlsError::Malformed { file: file.to_owned(), why: why.to_string() }
}

fn check_names(expected: &Expected, own: &CertificateDer<'_>) -> Result<(), TlsError> {
    if matches!(expected, Expected::Host(_)) {
        return Ok(());
    }
    let holder = expected.holder();
    let names = CertificateNames::read(own).map_err(TlsError::Other)?;
    match (expected, names.node()) {
        (Expected::Client, Some(found)) => Err(TlsError::NodeAsClient { found }),
        (Expected::Client, None) | (Expected::Host(_), _) => Ok(()),
        (_, None) => Err(TlsError::NotANode { holder, name: names.to_string() }),
        (Expected::NodeOf(cluster), Some(found)) if found.cluster != *cluster => {
            Err(TlsError::OtherCluster { holder, found, cluster: *cluster })
        }
        (Expected::Node(expected), Some(found)) if found != *expected => {
            Err(TlsError::WrongNode { expected: *expected, found })
        }
        (Expected::NodeOf(_) | Expected::Node(_), Some(_)) => Ok(()),
    }
}

/// Implements the signature methods of a verifier, which are the same for all verifiers.
macro_rules! checks_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signed: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = $crate::trust::provider().signature_verification_algorithms;
            rustls::crypto::verify_tls12_signature(message, certificate, signed, &algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signed: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = $crate::trust::provider().signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, certificate, signed, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            $crate::trust::provider().signature_verification_algorithms.supported_schemes()
        }
    };
}
pub(crate) use checks_signatures;

/// Adapts [`TrustStore`] to the verifier traits of rustls.
#[derive(Debug)]
pub(crate) struct Verifier {
    pub trust: Arc<Trust>,
    /// `None` to expect the host name of the handshake.
    pub expected: Option<Expected>,
}

impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        matches!(self.expected, Some(Expected::NodeOf(_)))
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.trust.subjects
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let expected = self.expected.as_ref().unwrap_or(&Expected::Client);
        self.trust.check(expected, own, between, now).map(|()| ClientCertVerified::assertion())
    }

    checks_signatures!();
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let host = || Expected::Host(host.to_owned());
        let expected = self.expected.clone().unwrap_or_else(host);
        self.trust.check(&expected, own, between, now).map(|()| ServerCertVerified::assertion())
    }

    checks_signatures!();
}

/// A peer's certificate chain that was verified in the handshake.
#[derive(Clone, Debug)]
pub struct PeerCertificate(Arc<Shown>);

#[derive(Debug)]
struct Shown {
    names: CertificateNames,
    chain: Vec<CertificateDer<'static>>,
    expected: Expected,
    /// The earliest expiry time in the chain.
    until: SystemTime,
    /// The generation of the [`TrustStore`] that last verified the chain.
    passed: AtomicU64,
}

impl PeerCertificate {
    /// Wraps a `chain` that `trust` has verified. `None` if the chain is empty or cannot be parsed.
    pub(crate) fn new(chain: &[CertificateDer<'_>], expected: Expected, trust: &Trust) -> Option<Self> {
        let all: Vec<CertificateNames> =
            chain.iter().map(|one| CertificateNames::read(one)).collect::<Result<_, _>>().ok()?;
        let until = all.iter().map(|names| names.not_after).min()?;
        Some(Self(Arc::new(Shown {
            names: all.into_iter().next()?,
            chain: chain.iter().map(|one| one.clone().into_owned()).collect(),
            expected,
            until,
            passed: AtomicU64::new(trust.generation),
        })))
    }

    /// Returns the names in the leaf certificate.
    pub fn names(&self) -> &CertificateNames {
        &self.0.names
    }

    pub(crate) fn holder(&self) -> Holder {
        self.0.expected.holder()
    }

    /// Checks that the chain is still valid. This is cheap unless a CA or revocation list has changed, or a certificate
    /// has expired.
    pub(crate) fn check(&self, trust: &Trust) -> Result<(), Error> {
        let shown = &*self.0;
        if shown.passed.load(Ordering::Relaxed) == trust.generation && SystemTime::now() < shown.until {
            return Ok(());
        }
        self.check_in_full(trust)
    }

    /// Verifies the chain again, ignoring the cached result.
    pub(crate) fn check_in_full(&self, trust: &Trust) -> Result<(), Error> {
        let shown = &*self.0;
        let (own, between) =
            shown.chain.split_first().ok_or(Error::InvalidCertificate(CertificateError::BadEncoding))?;
        trust.check(&shown.expected, own, between, UnixTime::now())?;
        shown.passed.store(trust.generation, Ordering::Relaxed);
        Ok(())
    }
}
