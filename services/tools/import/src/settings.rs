//! Reads Kafka connection settings from the same options and files that Kafka's own tools accept. Error messages never
//! include a password.

use std::fmt;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use meridian_tls::{ClientTls, TlsFiles};

use crate::ImportError;
use crate::properties::{self, Properties};

/// The port used if a broker address has none.
const DEFAULT_BROKER_PORT: u16 = 9092;

/// The settings for connecting to Kafka.
pub struct KafkaSettings {
    pub(crate) bootstrap_servers: Vec<BrokerAddress>,
    pub(crate) tls: Option<ClientTls>,
    pub(crate) credentials: Option<SaslCredentials>,
    pub(crate) client_id: String,
}

/// The host and port of a broker.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct BrokerAddress {
    pub host: String,
    pub port: u16,
}

/// A SASL mechanism, user name and password.
pub(crate) struct SaslCredentials {
    pub mechanism: SaslMechanism,
    pub user: String,
    pub password: String,
}

/// The supported SASL mechanisms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SaslMechanism {
    Plain,
    ScramSha256,
    ScramSha512,
}

impl SaslMechanism {
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::ScramSha256 => "SCRAM-SHA-256",
            Self::ScramSha512 => "SCRAM-SHA-512",
        }
    }
}

impl KafkaSettings {
    /// Reads `--bootstrap-server`, which overrides the file's `bootstrap.servers`, and `--command-config`. Accepts the
    /// keys of Kafka's Java client and of librdkafka, and ignores irrelevant ones.
    ///
    /// # Errors
    /// [`ImportError::InvalidInput`].
    pub fn read(servers: Option<&str>, file: Option<&Path>) -> Result<Self, ImportError> {
        let Some(file) = file else {
            return Self::parse_settings(servers, &Properties::new()).map_err(ImportError::InvalidInput);
        };
        Self::parse_settings(servers, &read_properties(file)?)
            .map_err(|reason| ImportError::InvalidInput(format!("{}: {reason}", file.display())))
    }

    fn parse_settings(bootstrap_servers: Option<&str>, properties: &Properties) -> Result<Self, String> {
        let bootstrap_servers = bootstrap_servers
            .or(first_non_empty_property(properties, &["bootstrap.servers", "metadata.broker.list"]));
        let bootstrap_servers =
            bootstrap_servers.unwrap_or_default().split(',').map(str::trim).filter(|item| !item.is_empty());
        let bootstrap_servers: Vec<BrokerAddress> =
            bootstrap_servers.map(BrokerAddress::parse).collect::<Result<_, _>>()?;
        if bootstrap_servers.is_empty() {
            return Err("no Kafka broker is specified: add --bootstrap-server HOST:PORT".to_owned());
        }
        let protocol = first_non_empty_property(properties, &["security.protocol"]).map(str::to_uppercase);
        let (uses_sasl, uses_tls) = match protocol.as_deref() {
            None if first_non_empty_property(properties, &["sasl.jaas.config", "sasl.password"])
                .is_some() =>
            {
                return Err(
                    "the configuration has a password but no security.protocol; set security.protocol to \
                     SASL_SSL or SASL_PLAINTEXT"
                        .to_owned(),
                );
            }
            None | Some("PLAINTEXT") => (false, false),
            Some("SSL") => (false, true),
            Some("SASL_PLAINTEXT") => (true, false),
            Some("SASL_SSL") => (true, true),
            Some(_) => {
                return Err("invalid security.protocol: expected PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL"
                    .to_owned());
            }
        };
        Ok(Self {
            bootstrap_servers,
            credentials: uses_sasl.then(|| read_credentials(properties)).transpose()?,
            tls: uses_tls.then(|| read_tls_settings(properties)).transpose()?,
            client_id: first_non_empty_property(properties, &["client.id"])
                .unwrap_or("meridian-import")
                .to_owned(),
        })
    }
}

pub(crate) fn read_properties(file: &Path) -> Result<Properties, ImportError> {
    let bytes = std::fs::read(file).map_err(|error| {
        ImportError::InvalidInput(format!("{}: cannot read the file: {error}", file.display()))
    })?;
    // If the file is not valid Unicode, read it as Latin-1, as Java does.
    let text = meridian_files::decode_utf8_or_utf16(&bytes)
        .unwrap_or_else(|_| bytes.iter().copied().map(char::from).collect());
    Ok(properties::parse_properties(&text))
}

/// Returns the value of the first property in `keys` that is set and not empty.
pub(crate) fn first_non_empty_property<'a>(properties: &'a Properties, keys: &[&str]) -> Option<&'a str> {
    keys.iter().filter_map(|key| properties.get(*key)).map(String::as_str).find(|value| !value.is_empty())
}

fn read_credentials(properties: &Properties) -> Result<SaslCredentials, String> {
    let mechanism_name =
        first_non_empty_property(properties, &["sasl.mechanism", "sasl.mechanisms"]).unwrap_or_default();
    let supported_mechanisms = [SaslMechanism::Plain, SaslMechanism::ScramSha256, SaslMechanism::ScramSha512];
    let mechanism = supported_mechanisms
        .into_iter()
        .find(|item| item.name().eq_ignore_ascii_case(mechanism_name))
        .ok_or(
            "missing or unsupported SASL mechanism: set sasl.mechanism to PLAIN, SCRAM-SHA-256 or \
             SCRAM-SHA-512. If Kafka accepts none of these, copy the topics with MirrorMaker 2",
        )?;
    let jaas_options = properties::parse_jaas_options(
        first_non_empty_property(properties, &["sasl.jaas.config"]).unwrap_or_default(),
    );
    let get_sasl_option = |key: &str| {
        first_non_empty_property(&jaas_options, &[key])
            .or(first_non_empty_property(properties, &[&format!("sasl.{key}")]))
    };
    let (Some(user), Some(password)) = (get_sasl_option("username"), get_sasl_option("password")) else {
        return Err("the SASL username or password is missing: set username=\"…\" password=\"…\" in \
             sasl.jaas.config (end each continued line with \\), or set sasl.username and sasl.password"
            .to_owned());
    };
    Ok(SaslCredentials { mechanism, user: user.to_owned(), password: password.to_owned() })
}

pub(crate) fn read_tls_settings(properties: &Properties) -> Result<ClientTls, String> {
    for (inline_setting, file) in [
        ("ssl.truststore.certificates", "ssl.truststore.location"),
        ("ssl.ca.pem", "ssl.ca.location"),
        ("ssl.keystore.key", "ssl.keystore.location"),
        ("ssl.key.pem", "ssl.key.location"),
    ] {
        if first_non_empty_property(properties, &[inline_setting]).is_some() {
            return Err(format!(
                "{inline_setting} is not supported: save its value to a file, and set {file} to the file's path"
            ));
        }
    }
    let path_of = |keys: &[&str]| first_non_empty_property(properties, keys).map(PathBuf::from);
    let files = TlsFiles {
        ca: path_of(&["ssl.ca.location", "ssl.truststore.location"]),
        certificate: path_of(&["ssl.certificate.location", "ssl.keystore.location"]),
        key: path_of(&["ssl.key.location", "ssl.keystore.location"]),
        crl: path_of(&["ssl.crl.location"]),
        requires_crls: false,
    };
    if let Some(store) = files.ca.as_deref().filter(|file| is_java_keystore(file)) {
        return Err(format!(
            "{0} is not in PEM format. Run `keytool -list -rfc -keystore {0} > ca.pem`, and add \
             ssl.ca.location=ca.pem",
            store.display()
        ));
    }
    if let Some(store) = files.key.as_deref().filter(|file| is_java_keystore(file)) {
        return Err(format!(
            "{0} is not in PEM format. Run `keytool -importkeystore -srckeystore {0} -destkeystore \
             me.p12` and `openssl pkcs12 -in me.p12 -nodes -out me.pem`, and set \
             ssl.keystore.location=me.pem",
            store.display()
        ));
    }
    ClientTls::read(files).map_err(|error| error.to_string())
}

/// Returns whether a file starts like a JKS or PKCS #12 store.
fn is_java_keystore(file: &Path) -> bool {
    let mut magic = [0; 2];
    let read_result = std::fs::File::open(file).and_then(|mut file| file.read_exact(&mut magic));
    read_result.is_ok() && matches!(magic, [0xfe, 0xed] | [0x30, 0x80..=0xff])
}

impl BrokerAddress {
    /// Parses `HOST:PORT`, with an optional listener prefix as in Kafka.
    fn parse(text: &str) -> Result<Self, String> {
        if text.contains('@') {
            return Err(
                "a broker address must not contain a username or password: put them in the --command-config file".to_owned()
            );
        }
        let host_port = text.split_once("://").map_or(text, |(_, host_port)| host_port).trim_end_matches('/');
        let (host, port) = match host_port.rsplit_once(':').filter(|_| !host_port.ends_with(']')) {
            Some((host, port)) => (host, port.parse().ok()),
            None => (host_port, Some(DEFAULT_BROKER_PORT)),
        };
        match (host.trim_matches(['[', ']']), port) {
            (host, Some(port)) if !host.is_empty() => Ok(Self { host: host.to_owned(), port }),
            _ => Err(format!("invalid broker address {text:?}: expected HOST:PORT")),
        }
    }
}

impl fmt::Display for BrokerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_settings(text: &str) -> Result<KafkaSettings, String> {
        KafkaSettings::parse_settings(
            None,
            &properties::parse_properties(&format!("bootstrap.servers=k:1\n{text}")),
        )
    }

    #[test]
    fn parses_broker_addresses_like_kafka() {
        let server_list = Some("a, SASL_SSL://b:9093,[::1]:7,[::2],");
        let settings = KafkaSettings::parse_settings(
            server_list,
            &properties::parse_properties("bootstrap.servers=c:1"),
        )
        .unwrap();
        let servers: Vec<String> = settings.bootstrap_servers.iter().map(BrokerAddress::to_string).collect();
        assert_eq!(servers, ["a:9092", "b:9093", "[::1]:7", "[::2]:9092"]);
        for invalid_address in ["", "a:b", ":1", "a:70000", "ada:secret@a:1"] {
            let reason =
                KafkaSettings::parse_settings(Some(invalid_address), &Properties::new()).err().unwrap();
            assert!(!reason.contains("secret"), "{reason}");
        }
    }

    #[test]
    fn accepts_java_and_librdkafka_keys() {
        for text in [
            "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-512\nsasl.jaas.config=M required username=\"u\" password=\"p\";",
            "security.protocol=sasl_plaintext\nsasl.mechanisms=scram-sha-512\nsasl.username=u\nsasl.password=p",
        ] {
            let SaslCredentials { mechanism, user, password } =
                parse_settings(text).unwrap().credentials.unwrap();
            assert_eq!((mechanism, &*user, &*password), (SaslMechanism::ScramSha512, "u", "p"));
        }
    }

    #[test]
    fn errors_name_missing_setting_without_leaking_password() {
        for (text, expected) in [
            ("sasl.password=secret", "security.protocol"),
            ("security.protocol=SASL sasl.password=secret", "SASL_SSL"),
            ("security.protocol=SASL_SSL\nsasl.mechanism=GSSAPI", "MirrorMaker"),
            (
                "security.protocol=SASL_SSL\nsasl.mechanism=PLAIN\nsasl.jaas.config=M required\npassword=\"secret\";",
                "\\",
            ),
            ("security.protocol=SSL\nssl.keystore.key=secret", "ssl.keystore.location"),
        ] {
            let reason = parse_settings(text).err().unwrap();
            assert!(reason.contains(expected) && !reason.to_lowercase().contains("secret"), "{reason}");
        }
    }
}
