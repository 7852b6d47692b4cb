//! Loads the TLS configuration of a node's three listeners and of its outbound peer connections from the files in
//! `[tls]`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use meridian_tls::{CertificateInfo, ClientTls, ListenerAudience, NodeName, ServerTls, TlsError, TlsFiles};
use meridian_transport::metrics::{CertificateLabel, ListenerLabel, Metrics, SettableCounter as _};
use meridian_types::ClusterUuid;
use meridian_wire::v1;

use crate::config::{ClientTlsMode, NodeConfig, PeerTlsMode};

/// The TLS state of the node's listeners. Clones share it.
#[derive(Clone)]
pub(crate) struct NodeTls {
    pub client_listener_tls: ServerTls,
    pub peer_listener_tls: ServerTls,
    pub admin_listener_tls: ServerTls,
    outbound_tls: Option<PeerTls>,
}

/// TLS settings for outbound connections to other nodes.
#[derive(Clone)]
pub(crate) struct PeerTls {
    pub tls: ClientTls,
    /// The cluster that every peer's certificate must name.
    pub cluster: ClusterUuid,
    /// Maximum age of a connection.
    pub max_connection_age: Duration,
}

/// A listener's name, the kind of peer that it accepts, and its TLS files.
type ListenerTlsFiles = (&'static str, ListenerAudience, TlsFiles);

fn listener_tls_files(config: &NodeConfig) -> [ListenerTlsFiles; 3] {
    let tls = &config.tls;
    let resolve_tls_files = |paths: [&Option<PathBuf>; 4]| {
        let [certificate, key, ca, crl] =
            paths.map(|path| path.as_ref().map(|path| config.resolve_path(path)));
        TlsFiles { certificate, key, ca, crl, requires_crls: tls.require_crls }
    };
    let local_node = NodeName { cluster: config.cluster.uuid, node: config.node.id };
    [
        (
            "client",
            ListenerAudience::Clients,
            resolve_tls_files([&tls.client_cert, &tls.client_key, &tls.client_ca, &tls.client_crl]),
        ),
        (
            "peer",
            ListenerAudience::Nodes(local_node),
            resolve_tls_files([&tls.peer_cert, &tls.peer_key, &tls.peer_ca, &tls.peer_crl]),
        ),
        (
            "admin",
            ListenerAudience::Operators,
            resolve_tls_files([&tls.admin_cert, &tls.admin_key, &None, &None]),
        ),
    ]
}

/// Checks the configured certificates and keys. Returns each listener whose files the node or its peers would reject.
pub fn check_certificates(config: &NodeConfig) -> Vec<(&'static str, TlsError)> {
    let tls_listeners =
        listener_tls_files(config).into_iter().filter(|(_, _, files)| files.certificate.is_some());
    tls_listeners
        .filter_map(|(listener, audience, files)| {
            Some((listener, ServerTls::check_files(audience, files).err()?))
        })
        .collect()
}

/// Returns the hosts that the extra listeners advertise and that the client certificate does not name. Returns none if
/// there is no readable certificate.
pub fn hosts_missing_from_certificate(config: &NodeConfig) -> Vec<String> {
    let file = config.tls.client_cert.as_ref().map(|file| config.resolve_path(file));
    let Some(names) = file.and_then(|file| CertificateInfo::from_file(&file).ok()) else {
        return Vec::new();
    };
    let is_named = |host: &str| match host.parse::<IpAddr>() {
        Ok(ip) => names.ips.contains(&ip),
        Err(_) => {
            let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
            let mut patterns = [Some(host), wildcard.as_deref()].into_iter().flatten();
            patterns.any(|pattern| names.dns_names.iter().any(|name| name.eq_ignore_ascii_case(pattern)))
        }
    };
    let hosts = config.listen.extra.iter().flat_map(|extra| extra.advertised_hosts());
    hosts.filter(|host| !is_named(host)).collect()
}

impl NodeTls {
    /// Loads the certificates. A listener without one uses plaintext.
    ///
    /// # Errors
    /// The listener's name and the error, if a file is missing, readable by other users, invalid, or issued to another
    /// node.
    pub fn read(config: &NodeConfig) -> Result<Self, (&'static str, TlsError)> {
        let tls = &config.tls;
        let load_listener_tls = |(listener, audience, files): ListenerTlsFiles, allows_plaintext| match files
            .certificate
        {
            Some(_) => ServerTls::read(audience, files, allows_plaintext).map_err(|error| (listener, error)),
            None => Ok(ServerTls::disabled(audience)),
        };
        let [client, peer_files, admin] = listener_tls_files(config);
        let peer_tls =
            load_listener_tls(peer_files, tls.effective_peer_mode() != Some(PeerTlsMode::Require))?;
        let dials_tls = matches!(tls.effective_peer_mode(), Some(PeerTlsMode::Prefer | PeerTlsMode::Require));
        Ok(Self {
            client_listener_tls: load_listener_tls(
                client,
                tls.effective_client_mode() == Some(ClientTlsMode::Allow),
            )?,
            admin_listener_tls: load_listener_tls(admin, false)?,
            outbound_tls: dials_tls.then(|| PeerTls {
                tls: peer_tls.to_client_tls(),
                cluster: config.cluster.uuid,
                max_connection_age: tls.connection_age.into(),
            }),
            peer_listener_tls: peer_tls,
        })
    }

    /// TLS settings for dialling peers, or `None` for plaintext.
    pub fn outbound_tls(&self) -> Option<PeerTls> {
        self.outbound_tls.clone()
    }

    fn tls_by_listener(&self) -> [(&'static str, &ServerTls); 3] {
        [
            ("client", &self.client_listener_tls),
            ("peer", &self.peer_listener_tls),
            ("admin", &self.admin_listener_tls),
        ]
    }

    /// Reloads files when they change, and warns about certificates that expire soon. Never returns.
    pub async fn run_reload_loop(self) {
        tokio::join!(
            self.client_listener_tls.run_reload_loop(),
            self.peer_listener_tls.run_reload_loop(),
            self.admin_listener_tls.run_reload_loop()
        );
    }

    /// The expiry of each listener's own certificate, and of its longest-lived CA.
    pub fn certificate_expiries(&self) -> Vec<v1::CertificateEnd> {
        let mut certificates = Vec::new();
        for (listener, tls) in self.tls_by_listener().into_iter().filter(|(_, tls)| tls.is_enabled()) {
            let status = tls.status();
            for (is_ca, expires, rejection) in [
                (false, status.certificate_expires_at, tls.peer_rejection_reason()),
                (true, status.ca_expires_at, None),
            ] {
                certificates.extend(expires.map(|expires| {
                    v1::CertificateEnd {
                        listener: listener.to_owned(),
                        is_ca,
                        expires_at_ms: expires
                            .duration_since(UNIX_EPOCH)
                            .map_or(0, |since_epoch| since_epoch.as_millis() as u64),
                        refusal: rejection.unwrap_or_default(),
                    }
                }));
            }
        }
        certificates
    }

    /// Updates the certificate and handshake metrics.
    pub fn collect_metrics(&self, metrics: &Metrics) {
        let seconds_until = |expiry_time: SystemTime| match expiry_time.duration_since(SystemTime::now()) {
            Ok(remaining) => i64::try_from(remaining.as_secs()).unwrap_or(i64::MAX),
            Err(past) => -i64::try_from(past.duration().as_secs()).unwrap_or(i64::MAX),
        };
        for (listener, tls) in self.tls_by_listener().into_iter().filter(|(_, tls)| tls.is_enabled()) {
            let status = tls.status();
            for (certificate, expires) in
                [("own", status.certificate_expires_at), ("ca", status.ca_expires_at)]
            {
                if let Some(expires) = expires {
                    let label = CertificateLabel { listener, certificate };
                    metrics.certificate_expires_seconds.get_or_create(&label).set(seconds_until(expires));
                }
            }
            let label = ListenerLabel { listener };
            let cas_without_crl = i64::try_from(status.cas_without_crl).unwrap_or(i64::MAX);
            metrics.tls_cas_without_crl.get_or_create(&label).set(cas_without_crl);
            for (counter, legacy_gauge, count) in [
                (&metrics.tls_reloads, &metrics.certificate_reloads, status.successful_reloads),
                (&metrics.tls_failed_reloads, &metrics.certificate_failed_reloads, status.failed_reloads),
                (&metrics.tls_handshakes, &metrics.handshakes, status.accepted_connections),
                (&metrics.tls_refused_handshakes, &metrics.refused_handshakes, status.rejected_connections),
            ] {
                counter.get_or_create(&label).set(count);
                legacy_gauge.get_or_create(&label).set(i64::try_from(count).unwrap_or(i64::MAX));
            }
        }
    }
}
