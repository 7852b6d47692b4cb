//! Parses the sink configuration file. Errors never quote its values, because one may be a misplaced secret.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use http::Uri;
use meridian_rating::{Day, Meter, Unit};
use meridian_tls::TlsFiles;
use meridian_types::{Timestamp, listed};
use toml::{Table, Value};

use crate::error::SinkError;
use crate::secret::SecretAt;

/// The contents of `sinks.toml`.
pub struct Config {
    pub(crate) state: PathBuf,
    pub(crate) sinks: Vec<Sink>,
}

pub(crate) struct Sink {
    pub name: String,
    pub kind: String,
    /// Records older than this time are skipped.
    pub since: Timestamp,
    pub meters: Vec<Meter>,
    pub secret: Option<SecretAt>,
    pub tls: TlsFiles,
    pub to: To,
}

pub(crate) enum To {
    Http(Uri, Shape),
    Postgres(Database),
}

#[derive(Clone)]
pub(crate) enum Shape {
    /// A webhook, with the number of events per request.
    Webhook(usize),
    Stripe(Mapping),
    Lago(Mapping),
    OpenMeter(Mapping),
}

/// Maps organisations and meters to their names in a billing service.
#[derive(Clone)]
pub(crate) struct Mapping {
    /// The label that holds the customer id. If `None`, the organisation's name is used.
    pub label: Option<String>,
    pub prefix: String,
    /// The meters that are sent in a unit other than their base unit. Only used for Stripe.
    pub units: Vec<(Meter, Unit)>,
}

#[derive(Clone)]
pub(crate) struct Database {
    pub host: String,
    pub port: u16,
    pub name: String,
    pub user: String,
    /// Contains only lower-case letters, digits and `_`.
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

impl Config {
    /// Reads the file. Relative paths in it are resolved against its directory.
    ///
    /// # Errors
    /// [`SinkError::Input`], naming the sink and the key.
    pub fn read(path: &Path) -> Result<Self, SinkError> {
        let text = meridian_files::read_text(path).map_err(|error| SinkError::file(path, &error))?;
        Self::parse(&text, path).map_err(|why| SinkError::Input(format!("{}: {why}", path.display())))
    }

    fn parse(text: &str, path: &Path) -> Result<Self, String> {
        let table: Table = text.parse().map_err(|error: toml::de::Error| {
            let before = error.span().map_or(0, |span| span.start);
            let line = text.bytes().take(before).filter(|byte| *byte == b'\n').count() + 1;
            format!("line {line}: {}", error.message())
        })?;
        let folder = path.parent().unwrap_or(Path::new(""));
        let mut keys = Keys { table, folder, known: Vec::new() };
        let state = keys.path("state")?.unwrap_or_else(|| path.with_extension("state"));
        let tables = keys.take("sink", "an array of tables, each starting with [[sink]]", |value| {
            value.as_array()?.iter().map(|sink| sink.as_table().cloned()).collect::<Option<Vec<_>>>()
        })?;
        keys.end()?;
        let (mut sinks, mut names) = (Vec::new(), BTreeSet::new());
        for (number, table) in (1..).zip(tables.unwrap_or_default()) {
            let mut keys = Keys { table, folder, known: Vec::new() };
            let name = keys.word("name", "-_").and_then(|name| needed("name", name));
            let name = name.map_err(|why| format!("sink {number}: {why}"))?;
            if !names.insert(name.clone()) {
                return Err(format!("duplicate sink name {name}: each sink needs a unique name"));
            }
            sinks.push(Sink::read(&name, keys).map_err(|why| format!("sink {name}: {why}"))?);
        }
        if sinks.is_empty() {
            return Err("no sinks are defined; start each sink with a [[sink]] line".to_owned());
        }
        Ok(Self { state, sinks })
    }
}

impl Sink {
    fn read(name: &str, mut keys: Keys<'_>) -> Result<Self, String> {
        let kind = needed("kind", keys.text("kind")?)?;
        let to = match kind.as_str() {
            "webhook" => {
                To::Http(keys.url()?, Shape::Webhook(keys.number("batch", 1000)?.map_or(1, usize::from)))
            }
            "stripe" => {
                let (url, mapping) = (keys.url()?, keys.mapping(Some("stripe-customer"))?);
                To::Http(url, Shape::Stripe(Mapping { units: keys.units()?, ..mapping }))
            }
            "lago" => To::Http(keys.url()?, Shape::Lago(keys.mapping(Some("lago-subscription"))?)),
            "openmeter" => To::Http(keys.url()?, Shape::OpenMeter(keys.mapping(None)?)),
            "postgres" => To::Postgres(keys.database()?),
            _ => return Err("kind must be webhook, stripe, lago, openmeter or postgres".to_owned()),
        };
        let secret = match (keys.path("secret_file")?, keys.text("secret_variable")?) {
            (Some(_), Some(_)) => {
                return Err("cannot use both secret_file and secret_variable; remove one".to_owned());
            }
            (file, variable) => file.map(SecretAt::File).or(variable.map(SecretAt::Variable)),
        };
        let since = keys.take("since", "a date, such as 2026-03-01", |value| {
            let day = value.as_datetime().map(ToString::to_string).or(value.as_str().map(str::to_owned));
            day?.parse().ok().map(Day::start)
        })?;
        let meters =
            keys.take("meters", &format!("a list of meters from {}", listed(Meter::ALL)), |value| {
                value.as_array()?.iter().map(|meter| meter.as_str()?.parse().ok()).collect()
            })?;
        let tls = TlsFiles {
            ca: keys.path("tls_ca")?,
            certificate: keys.path("tls_cert")?,
            key: keys.path("tls_key")?,
            crl: None,
        };
        keys.end()?;
        if secret.is_none() && !matches!(to, To::Postgres(_) | To::Http(_, Shape::OpenMeter(_))) {
            return Err("a secret is required: set secret_file or secret_variable".to_owned());
        }
        let (since, meters) = (since.unwrap_or_default(), meters.unwrap_or(Meter::ALL.into()));
        Ok(Self { name: name.to_owned(), kind, since, meters, secret, tls, to })
    }
}

fn needed<T>(key: &str, value: Option<T>) -> Result<T, String> {
    value.ok_or_else(|| format!("{key} is missing"))
}

/// Consumes the keys of a TOML table one by one, so that unknown keys can be reported.
struct Keys<'a> {
    table: Table,
    folder: &'a Path,
    known: Vec<&'static str>,
}

impl Keys<'_> {
    fn take<T>(
        &mut self,
        key: &'static str,
        form: &str,
        read: impl FnOnce(&Value) -> Option<T>,
    ) -> Result<Option<T>, String> {
        self.known.push(key);
        self.table
            .remove(key)
            .map(|value| read(&value).ok_or_else(|| format!("{key} must be {form}")))
            .transpose()
    }

    fn text(&mut self, key: &'static str) -> Result<Option<String>, String> {
        self.take(key, "a non-empty quoted string", |value| {
            value.as_str().filter(|text| !text.is_empty()).map(str::to_owned)
        })
    }

    /// Takes a value that is safe to use unescaped in a file name, a URL or SQL.
    fn word(&mut self, key: &'static str, signs: &str) -> Result<Option<String>, String> {
        let fits = |sign: char| sign.is_ascii_lowercase() || sign.is_ascii_digit() || signs.contains(sign);
        self.take(
            key,
            &format!("1 to 63 characters: lowercase letters, digits or any of \"{signs}\""),
            |value| {
                value
                    .as_str()
                    .filter(|word| (1..64).contains(&word.len()) && word.chars().all(fits))
                    .map(str::to_owned)
            },
        )
    }

    fn number(&mut self, key: &'static str, most: u16) -> Result<Option<u16>, String> {
        self.take(key, &format!("a number from 1 to {most}"), |value| {
            u16::try_from(value.as_integer()?).ok().filter(|number| (1..=most).contains(number))
        })
    }

    fn path(&mut self, key: &'static str) -> Result<Option<PathBuf>, String> {
        Ok(self.text(key)?.map(|path| self.folder.join(path)))
    }

    fn url(&mut self) -> Result<Uri, String> {
        let url = self.take("url", "a URL that starts with https://", |value| {
            let url: Uri = value.as_str()?.parse().ok()?;
            (matches!(url.scheme_str()?, "http" | "https") && !url.host()?.is_empty()).then_some(url)
        })?;
        let url = needed("url", url)?;
        if url.authority().is_some_and(|authority| authority.as_str().contains('@')) {
            return Err(
                "url must not contain a username or password; use secret_file or secret_variable".to_owned()
            );
        }
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_here =
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        let may_be_plain = self.take("allow_plain", "true or false", Value::as_bool)?.unwrap_or(is_here);
        if url.scheme_str() == Some("http") && !may_be_plain {
            return Err(
                "url is not encrypted; use https://, or set allow_plain = true if the network is trusted"
                    .to_owned(),
            );
        }
        Ok(url)
    }

    fn mapping(&mut self, label: Option<&str>) -> Result<Mapping, String> {
        Ok(Mapping {
            label: self.text("customer_label")?.or(label.map(str::to_owned)),
            prefix: self.word("prefix", "-_")?.unwrap_or_else(|| "meridian_".to_owned()),
            units: Vec::new(),
        })
    }

    fn units(&mut self) -> Result<Vec<(Meter, Unit)>, String> {
        let form =
            r#"a table of meters and rate card units, such as { storage = "GiB-hour", egress = "GB" }"#;
        let read = |(meter, unit): (&String, &Value)| {
            let meter: Meter = meter.parse().ok()?;
            Some((meter, Unit::parse(meter, unit.as_str()?)?))
        };
        let units =
            self.take("units", form, |value| value.as_table()?.iter().map(read).collect::<Option<Vec<_>>>())?;
        Ok(units.unwrap_or_default())
    }

    fn database(&mut self) -> Result<Database, String> {
        let sslmode =
            self.take("sslmode", "disable, prefer, require, verify-ca or verify-full", |value| {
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
                "sslmode verify-ca requires tls_ca, because anyone can get a certificate from a public CA"
                    .to_owned(),
            );
        }
        let host = self.take("host", "a hostname or an IP address, not a URL", |value| {
            value
                .as_str()
                .filter(|host| !host.is_empty() && !host.contains(['/', '@', '=', ' ']))
                .map(str::to_owned)
        })?;
        Ok(Database {
            host: needed("host", host)?,
            port: self.number("port", u16::MAX)?.unwrap_or(5432),
            name: needed("database", self.text("database")?)?,
            user: needed("user", self.text("user")?)?,
            schema: self.word("schema", "_")?.unwrap_or_else(|| "meridian".to_owned()),
            sslmode: sslmode.unwrap_or(SslMode::VerifyFull),
        })
    }

    fn end(self) -> Result<(), String> {
        match self.table.keys().next().map(String::as_str) {
            None => Ok(()),
            Some(key @ ("secret" | "password" | "key" | "api_key" | "token")) => Err(format!(
                "{key}: secrets are not allowed in this file; use secret_file or secret_variable"
            )),
            Some(key) => Err(format!("unknown key {key}; valid keys are {}", listed(self.known))),
        }
    }
}
