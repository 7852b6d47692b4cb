//! Recognises the client libraries whose behaviour the listener relies on or works around.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ClientLibrary {
    Java,
    /// Includes the bindings for other languages.
    Librdkafka,
    #[default]
    Other,
}

impl ClientLibrary {
    /// `name` is from the client's ApiVersions request.
    pub fn from_software_name(name: &str) -> Self {
        if name == "apache-kafka-java" {
            Self::Java
        } else if name.contains("rdkafka") || name.starts_with("confluent-kafka-") {
            Self::Librdkafka
        } else {
            Self::Other
        }
    }

    /// Whether the library fetches and looks up offsets on one connection.
    pub fn uses_one_connection(self) -> bool {
        self != Self::Other
    }
}
