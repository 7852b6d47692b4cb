//! Parses the sink configuration file. Errors never quote its values, because one may be a misplaced secret.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use http::Uri;
use meridian_rating::{Day, Meter, PricingUnit};
use meridian_tls::TlsFiles;
use meridian_types::{Timestamp, listed};
use toml::{Table, Value};

use crate::error::SinkError;
use crate::secret::SecretSource;

/// The contents of `sinks.toml`.
pub struct SinksFileConfig {
    pub(crate) state_path: PathBuf,
    pub(crate) sinks: Vec<SinkConfig>,
}

pub(crate) struct SinkConfig {
    pub name: String,
    pub kind: String,
    /// Records older than this time are skipped.
    pub export_since: Timestamp,
    pub meters: Vec<Meter>,
    /// Whether the configuration has no `meters` key.
    pub has_default_meters: bool,
    pub secret: Option<SecretSource>,
    pub tls: TlsFiles,
    pub destination: SinkDestination,
}

pub(crate) enum SinkDestination {
    Http(Uri, HttpSinkKind),
    Postgres(DatabaseConfig),
}

#[derive(Clone)]
pub(crate) enum HttpSinkKind {
    /// A webhook, with the number of CloudEvents sent per request.
    Webhook(usize),
    Stripe(BillingProviderMapping),
    Lago(BillingProviderMapping),
    OpenMeter(BillingProviderMapping),
}

/// Maps organisations and meters to their names in a billing service.
#[derive(Clone)]
pub(crate) struct BillingProviderMapping {
    /// The label that holds the customer id. If `None`, the organisation's name is used.
    pub customer_label: Option<String>,
    pub meter_prefix: String,
    /// The meters that are sent in a unit other than their base unit. Only used for Stripe.
    pub units: Vec<(Meter, PricingUnit)>,
}

#[derive(Clone)]
pub(crate) struct DatabaseConfig {
    pub host: String,
    pub port: u16,
    pub name: String,
    pub user: String,
    /// The PostgreSQL schema. Contains only lower-case letters, digits and `_`.
    pub schema: String,
    pub sslmode: SslMode,
}

/// The `sslmode` values, with the same meaning as in libpq.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SslMode {
    Disable,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

impl SinksFileConfig {
    /// Reads the configuration file at `path`. Relative paths in the file are resolved against the file's directory.
    ///
    /// # Errors
    /// Fails if the file cannot be read. An invalid setting gives [`SinkError::InvalidInput`], whose message names the sink
    /// and the key.
    pub fn read(path: &Path) -> Result<Self, SinkError> {
        let text =
            meridian_files::read_text_file(path).map_err(|error| SinkError::from_file_error(path, &error))?;
        Self::parse(&text, path)
            .map_err(|reason| SinkError::InvalidInput(format!("{}: {reason}", path.display())))
    }

    fn parse(text: &str, path: &Path) -> Result<Self, String> {
        let table: Table = text.parse().map_err(|error: toml::de::Error| {
            let byte_offset = error.span().map_or(0, |span| span.start);
            let line = text.bytes().take(byte_offset).filter(|byte| *byte == b'\n').count() + 1;
            format!("line {line}: {}", error.message())
        })?;
        let config_dir = path.parent().unwrap_or(Path::new(""));
        let mut reader = TomlTableReader { table, config_dir, known_keys: Vec::new() };
        let state_path = reader.take_path("state")?.unwrap_or_else(|| path.with_extension("state"));
        let sink_tables =
            reader.take_value("sink", "an array of tables, each starting with [[sink]]", |value| {
                value.as_array()?.iter().map(|sink| sink.as_table().cloned()).collect::<Option<Vec<_>>>()
            })?;
        reader.reject_unknown_keys()?;
        let (mut sinks, mut names) = (Vec::new(), BTreeSet::new());
        for (number, table) in (1..).zip(sink_tables.unwrap_or_default()) {
            let mut reader = TomlTableReader { table, config_dir, known_keys: Vec::new() };
            let name = reader.take_identifier("name", "-_").and_then(|name| require_value("name", name));
            let name = name.map_err(|reason| format!("sink {number}: {reason}"))?;
            if !names.insert(name.clone()) {
                return Err(format!("duplicate sink name {name}: each sink needs a unique name"));
            }
            sinks.push(SinkConfig::read(&name, reader).map_err(|reason| format!("sink {name}: {reason}"))?);
        }
        if sinks.is_empty() {
            return Err("no sinks are defined; start each sink with a [[sink]] line".to_owned());
        }
        Ok(Self { state_path, sinks })
    }
}

impl SinkConfig {
    fn read(name: &str, mut reader: TomlTableReader<'_>) -> Result<Self, String> {
        let kind = require_value("kind", reader.take_text("kind")?)?;
        let destination = match kind.as_str() {
            "webhook" => SinkDestination::Http(
                reader.take_url()?,
                HttpSinkKind::Webhook(reader.take_number("batch", 1000)?.map_or(1, usize::from)),
            ),
            "stripe" => {
                let (url, mapping) =
                    (reader.take_url()?, reader.take_billing_provider_mapping(Some("stripe-customer"))?);
                SinkDestination::Http(
                    url,
                    HttpSinkKind::Stripe(BillingProviderMapping { units: reader.take_units()?, ..mapping }),
                )
            }
            "lago" => SinkDestination::Http(
                reader.take_url()?,
                HttpSinkKind::Lago(reader.take_billing_provider_mapping(Some("lago-subscription"))?),
            ),
            "openmeter" => SinkDestination::Http(
                reader.take_url()?,
                HttpSinkKind::OpenMeter(reader.take_billing_provider_mapping(None)?),
            ),
            "postgres" => SinkDestination::Postgres(reader.take_database()?),
            _ => return Err("kind must be webhook, stripe, lago, openmeter or postgres".to_owned()),
        };
        let secret = match (reader.take_path("secret_file")?, reader.take_text("secret_variable")?) {
            (Some(_), Some(_)) => {
                return Err("cannot use both secret_file and secret_variable; remove one".to_owned());
            }
            (file, variable) => file.map(SecretSource::File).or(variable.map(SecretSource::EnvVar)),
        };
        let export_since = reader.take_value("since", "a date, such as 2026-03-01", |value| {
            let day_text = value.as_datetime().map(ToString::to_string).or(value.as_str().map(str::to_owned));
            day_text?.parse().ok().map(Day::start)
        })?;
        let meters: Option<Vec<Meter>> = reader.take_value(
            "meters",
            &format!("a list of meters from {}", listed(Meter::ALL)),
            |value| value.as_array()?.iter().map(|meter| meter.as_str()?.parse().ok()).collect(),
        )?;
        let tls = TlsFiles {
            ca: reader.take_path("tls_ca")?,
            certificate: reader.take_path("tls_cert")?,
            key: reader.take_path("tls_key")?,
            ..TlsFiles::default()
        };
        reader.reject_unknown_keys()?;
        if secret.is_none()
            && !matches!(
                destination,
                SinkDestination::Postgres(_) | SinkDestination::Http(_, HttpSinkKind::OpenMeter(_))
            )
        {
            return Err("a secret is required: set secret_file or secret_variable".to_owned());
        }
        let has_default_meters = meters.is_none();
        let (export_since, meters) = (export_since.unwrap_or_default(), meters.unwrap_or(Meter::ALL.into()));
        Ok(Self {
            name: name.to_owned(),
            kind,
            export_since,
            meters,
            has_default_meters,
            secret,
            tls,
            destination,
        })
    }
}

fn require_value<T>(key: &str, value: Option<T>) -> Result<T, String> {
    value.ok_or_else(|| format!("{key} is missing"))
}

/// Consumes the keys of a TOML table one by one, so that unknown keys can be reported.
struct TomlTableReader<'a> {
    table: Table,
    config_dir: &'a Path,
    known_keys: Vec<&'static str>,
}

impl TomlTableReader<'_> {
    fn take_value<T>(
        &mut self,
        key: &'static str,
        expected: &str,
        read: impl FnOnce(&Value) -> Option<T>,
    ) -> Result<Option<T>, String> {
        self.known_keys.push(key);
        self.table
            .remove(key)
            .map(|value| read(&value).ok_or_else(|| format!("{key} must be {expected}")))
            .transpose()
    }

    fn take_text(&mut self, key: &'static str) -> Result<Option<String>, String> {
        self.take_value(key, "a non-empty quoted string", |value| {
            value.as_str().filter(|text| !text.is_empty()).map(str::to_owned)
        })
    }

    /// Takes a value that is safe to use unescaped in a file name, a URL or SQL.
    fn take_identifier(
        &mut self,
        key: &'static str,
        allowed_symbols: &str,
    ) -> Result<Option<String>, String> {
        let is_allowed = |character: char| {
            character.is_ascii_lowercase()
                || character.is_ascii_digit()
                || allowed_symbols.contains(character)
        };
        self.take_value(
            key,
            &format!("1 to 63 characters: lowercase letters, digits or any of \"{allowed_symbols}\""),
            |value| {
                value
                    .as_str()
                    .filter(|word| (1..64).contains(&word.len()) && word.chars().all(is_allowed))
                    .map(str::to_owned)
            },
        )
    }

    fn take_number(&mut self, key: &'static str, max: u16) -> Result<Option<u16>, String> {
        self.take_value(key, &format!("a number from 1 to {max}"), |value| {
            u16::try_from(value.as_integer()?).ok().filter(|number| (1..=max).contains(number))
        })
    }

    fn take_path(&mut self, key: &'static str) -> Result<Option<PathBuf>, String> {
        Ok(self.take_text(key)?.map(|path| self.config_dir.join(path)))
    }

    fn take_url(&mut self) -> Result<Uri, String> {
        let url = self.take_value("url", "a URL that starts with https://", |value| {
            let url: Uri = value.as_str()?.parse().ok()?;
            (matches!(url.scheme_str()?, "http" | "https") && !url.host()?.is_empty()).then_some(url)
        })?;
        let url = require_value("url", url)?;
        if url.authority().is_some_and(|authority| authority.as_str().contains('@')) {
            return Err(
                "url must not contain a username or password; use secret_file or secret_variable".to_owned()
            );
        }
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_loopback =
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        let allow_plain =
            self.take_value("allow_plain", "true or false", Value::as_bool)?.unwrap_or(is_loopback);
        if url.scheme_str() == Some("http") && !allow_plain {
            return Err(
                "url is not encrypted; use https://, or set allow_plain = true if the network is trusted"
                    .to_owned(),
            );
        }
        Ok(url)
    }

    fn take_billing_provider_mapping(
        &mut self,
        label: Option<&str>,
    ) -> Result<BillingProviderMapping, String> {
        Ok(BillingProviderMapping {
            customer_label: self.take_text("customer_label")?.or(label.map(str::to_owned)),
            meter_prefix: self.take_identifier("prefix", "-_")?.unwrap_or_else(|| "meridian_".to_owned()),
            units: Vec::new(),
        })
    }

    fn take_units(&mut self) -> Result<Vec<(Meter, PricingUnit)>, String> {
        let expected_format =
            r#"a table of meters and rate card units, such as { storage = "GiB-hour", egress = "GB" }"#;
        let parse_meter_unit = |(meter, unit): (&String, &Value)| {
            let meter: Meter = meter.parse().ok()?;
            Some((meter, PricingUnit::parse(meter, unit.as_str()?)?))
        };
        let units = self.take_value("units", expected_format, |value| {
            value.as_table()?.iter().map(parse_meter_unit).collect::<Option<Vec<_>>>()
        })?;
        Ok(units.unwrap_or_default())
    }

    fn take_database(&mut self) -> Result<DatabaseConfig, String> {
        let sslmode =
            self.take_value("sslmode", "disable, prefer, require, verify-ca or verify-full", |value| {
                Some(match value.as_str()? {
                    "disable" => SslMode::Disable,
                    "prefer" => SslMode::Prefer,
                    "require" => SslMode::Require,
                    "verify-ca" => SslMode::VerifyCa,
                    "verify-full" => SslMode::VerifyFull,
                    _ => return None,
                })
            })?;
        if sslmode == Some(SslMode::VerifyCa) && !self.table.contains_key("tls_ca") {
            return Err(
                "sslmode verify-ca requires tls_ca: this mode does not check the hostname, so it would \
                 accept any certificate from a public CA"
                    .to_owned(),
            );
        }
        let host = self.take_value("host", "a hostname or an IP address, not a URL", |value| {
            value
                .as_str()
                .filter(|host| !host.is_empty() && !host.contains(['/', '@', '=', ' ']))
                .map(str::to_owned)
        })?;
        Ok(DatabaseConfig {
            host: require_value("host", host)?,
            port: self.take_number("port", u16::MAX)?.unwrap_or(5432),
            name: require_value("database", self.take_text("database")?)?,
            user: require_value("user", self.take_text("user")?)?,
            schema: self.take_identifier("schema", "_")?.unwrap_or_else(|| "meridian".to_owned()),
            sslmode: sslmode.unwrap_or(SslMode::VerifyFull),
        })
    }

    fn reject_unknown_keys(self) -> Result<(), String> {
        match self.table.keys().next().map(String::as_str) {
            None => Ok(()),
            Some(key @ ("secret" | "password" | "key" | "api_key" | "token")) => Err(format!(
                "{key}: secrets are not allowed in this file; use secret_file or secret_variable"
            )),
            Some(key) => Err(format!("unknown key {key}; valid keys are {}", listed(self.known_keys))),
        }
    }
}
