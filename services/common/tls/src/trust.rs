//! Who is believed: the CAs, their revocation lists, and who is expected at the other end. One check serves the handshake and every
//! later look at an open connection.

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

/// The one provider of cryptography, named wherever one is needed: rustls would look for a process-wide one otherwise.
/// AES with 128 bits comes first: nobody breaks either, and it takes a quarter less of the time than 256 do.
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
    // TLS 1.3 stays before 1.2: the order among equals does not change.
    provider.cipher_suites.sort_by_key(|suite| !is_quick(suite.suite()));
    Arc::new(provider)
});

pub(crate) fn provider() -> Arc<CryptoProvider> {
    PROVIDER.clone()
}

/// Who is to be at the other end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Expected {
    /// A program or a person: anybody but a node.
    Client,
    /// A node of this cluster.
    NodeOf(ClusterUuid),
    /// This node.
    Node(NodeName),
    /// This host.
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

/// Certificates of CAs, and what these have revoked.
#[derive(Debug)]
pub(crate) struct Trust {
    /// Another one whenever a CA or a revocation list is another.
    pub generation: u64,
    roots: Arc<RootCertStore>,
    subjects: Vec<DistinguishedName>,
    /// Checks the chain of who calls, and revocation.
    callers: Arc<dyn ClientCertVerifier>,
    /// Checks the chain and the name of who is called by a host's name.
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
                // Some of a system's certificates are too odd to be read, as a rule.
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
        // While one CA replaces another, one of them may have no list yet: it has revoked nothing.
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

    /// Whether a node's own certificate passes with those that trust the same, as a caller's and as a server's.
    pub fn check_own(&self, me: NodeName, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        let (own, between) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        let as_others = [Expected::NodeOf(me.cluster), Expected::Node(me)];
        as_others.iter().try_for_each(|expected| self.check(expected, own, between, UnixTime::now()))
    }

    /// Whether a server's certificate is valid and of one of the CAs, whomever it names.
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

    /// Whether who showed `own` and `between` is who is expected.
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
                    // A node's certificate serves both sides, and only this check knows of revocation without a host's name.
                    self.callers.verify_client_cert(own, between, now)?;
                }
            }
        }
        check_names(expected, own).map_err(TlsError::into_tls)
    }
}

/// Where a certificate is not for the host that was dialled, but for a node: why a peer listener refuses whoever takes it for another.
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

/// The rest of a verifier: a handshake's signatures are checked alike, whoever is believed.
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

/// The check as rustls asks for it in a handshake.
#[derive(Debug)]
pub(crate) struct Verifier {
    pub trust: Arc<Trust>,
    /// None: the host that the handshake is for.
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

/// The certificate at the other end of a connection, as it passed the handshake.
#[derive(Clone, Debug)]
pub struct PeerCertificate(Arc<Shown>);

#[derive(Debug)]
struct Shown {
    names: CertificateNames,
    chain: Vec<CertificateDer<'static>>,
    expected: Expected,
    /// The first of the chain to expire.
    until: SystemTime,
    /// The [`Trust`] that it last passed.
    passed: AtomicU64,
}

impl PeerCertificate {
    /// What `chain` says, which has passed the `trust`. None where the chain is empty.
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

    /// What it says of its holder.
    pub fn names(&self) -> &CertificateNames {
        &self.0.names
    }

    pub(crate) fn holder(&self) -> Holder {
        self.0.expected.holder()
    }

    /// Whether it passes now. That costs nothing while no CA and no revocation list has changed and nothing has expired.
    pub(crate) fn check(&self, trust: &Trust) -> Result<(), Error> {
        let shown = &*self.0;
        if shown.passed.load(Ordering::Relaxed) == trust.generation && SystemTime::now() < shown.until {
            return Ok(());
        }
        self.check_in_full(trust)
    }

    /// The same, whatever was found before.
    pub(crate) fn check_in_full(&self, trust: &Trust) -> Result<(), Error> {
        let shown = &*self.0;
        let (own, between) =
            shown.chain.split_first().ok_or(Error::InvalidCertificate(CertificateError::BadEncoding))?;
        trust.check(&shown.expected, own, between, UnixTime::now())?;
        shown.passed.store(trust.generation, Ordering::Relaxed);
        Ok(())
    }
}
