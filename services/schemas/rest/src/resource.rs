//! Parses a request's path into the tenant, the context and the resource that it names.

use axum::http::Method;

use crate::error::{INVALID_VERSION_CODE, RestError, excerpt_for_error};

/// The version number that stands for the latest version in gRPC requests.
pub(crate) const LATEST_VERSION_SENTINEL: u32 = 0;

pub(crate) struct RequestTarget {
    pub scope: RequestScope,
    pub resource: Resource,
}

/// The optional path prefixes `/tenants/NAME` and `/contexts/NAME`.
#[derive(Default)]
pub(crate) struct RequestScope {
    /// Empty for the caller's home tenant.
    pub tenant: String,
    /// The context as a subject prefix: `:.staging:`, or empty for the default context. `None` if the path has no
    /// `/contexts/NAME` prefix.
    pub context: Option<String>,
}

/// The resource that a request's path names. Subjects include their context. For settings, an empty subject means the
/// tenant's settings.
pub(crate) enum Resource {
    Root,
    Associations,
    Contexts,
    SchemaTypes,
    Schemas,
    Schema(SchemaIdOrGuid, SchemaSubresource),
    Subjects,
    Subject(String),
    SubjectMetadata(String),
    Versions(String),
    Version(String, u32),
    VersionText(String, u32),
    ReferencedBy(String, u32),
    Compatibility(String, Option<u32>),
    Config(String),
    Mode(String),
}

/// A schema's id or GUID. The other field is zero or empty.
#[derive(Default)]
pub(crate) struct SchemaIdOrGuid {
    pub id: u32,
    pub guid: String,
}

#[derive(Clone, Copy)]
pub(crate) enum SchemaSubresource {
    Definition,
    Text,
    Subjects,
    Versions,
    Ids,
}

impl RequestScope {
    /// Adds the path's context to a subject that has none.
    pub fn add_context_to_subject(&self, subject: &str) -> String {
        match &self.context {
            Some(context) if !subject.starts_with(":.") && !subject.starts_with(":*:") => {
                format!("{context}{subject}")
            }
            _ => subject.to_owned(),
        }
    }
}

impl RequestTarget {
    pub fn parse(method: &Method, path: &str) -> Result<Self, RestError> {
        let not_found = || {
            let has_subject = ["/subjects/", "/config/", "/mode/"].iter().any(|part| path.contains(part));
            let hint = if has_subject { "; if a subject contains a slash, write it as %2F" } else { "" };
            RestError::new(404, format!("path {:?} not found{hint}", excerpt_for_error(path)))
        };
        // Split before decoding, so that a subject can contain a slash.
        let trimmed = path.trim_matches('/');
        let decoded: Option<Vec<String>> = trimmed.split_terminator('/').map(percent_decode).collect();
        let decoded = decoded.ok_or_else(|| {
            RestError::new(
                400,
                format!("invalid path {:?}: expected percent-encoded UTF-8", excerpt_for_error(path)),
            )
        })?;
        let segments: Vec<&str> = decoded.iter().map(String::as_str).collect();
        if segments.contains(&"") {
            return Err(not_found());
        }
        let (mut scope, mut segments) = (RequestScope::default(), segments.as_slice());
        if let ["tenants", tenant, rest @ ..] = segments {
            scope.tenant = (*tenant).to_owned();
            segments = rest;
        }
        if let ["contexts", context, rest @ ..] = segments
            && !rest.is_empty()
        {
            let name = context.trim_matches(':');
            let name = name.strip_prefix('.').unwrap_or(name);
            scope.context = Some(if name.is_empty() { String::new() } else { format!(":.{name}:") });
            segments = rest;
        }
        let resource = match segments {
            [] => Resource::Root,
            ["associations", ..] if method.is_safe() => Resource::Associations,
            ["associations", ..] => return Err(unsupported_feature_error("associations")),
            ["exporters", ..] => return Err(unsupported_feature_error("schema exporters")),
            ["dek-registry", ..] => {
                return Err(unsupported_feature_error("encryption keys (the DEK registry)"));
            }
            ["subjects", _, "versions", _, "tags"] => return Err(unsupported_feature_error("schema tags")),
            ["contexts"] => Resource::Contexts,
            ["schemas"] => Resource::Schemas,
            ["schemas", "types"] => Resource::SchemaTypes,
            ["schemas", kind, key, view @ ..] => {
                parse_schema_resource(kind, key, view).ok_or_else(not_found)?
            }
            ["subjects"] => Resource::Subjects,
            ["subjects", subject, rest @ ..] => {
                let subject = scope.add_context_to_subject(subject);
                match rest {
                    [] => Resource::Subject(subject),
                    ["metadata"] => Resource::SubjectMetadata(subject),
                    ["versions"] => Resource::Versions(subject),
                    ["versions", version] => Resource::Version(subject, parse_version(version)?),
                    ["versions", version, "schema"] => {
                        Resource::VersionText(subject, parse_version(version)?)
                    }
                    ["versions", version, "referencedby"] => {
                        Resource::ReferencedBy(subject, parse_version(version)?)
                    }
                    _ => return Err(not_found()),
                }
            }
            ["compatibility", "subjects", subject, "versions"] => {
                Resource::Compatibility(scope.add_context_to_subject(subject), None)
            }
            ["compatibility", "subjects", subject, "versions", version] => {
                Resource::Compatibility(scope.add_context_to_subject(subject), Some(parse_version(version)?))
            }
            ["config"] => Resource::Config(scope.add_context_to_subject("")),
            ["config", subject] => Resource::Config(scope.add_context_to_subject(subject)),
            ["mode"] => Resource::Mode(scope.add_context_to_subject("")),
            ["mode", subject] => Resource::Mode(scope.add_context_to_subject(subject)),
            _ => return Err(not_found()),
        };
        Ok(Self { scope, resource })
    }
}

impl Resource {
    /// The value of the `Allow` header.
    pub fn allowed_methods(&self) -> &'static str {
        match self {
            Self::Subject(_) => "POST, DELETE",
            Self::Versions(_) => "GET, POST",
            Self::Version(..) => "GET, DELETE",
            Self::Compatibility(..) => "POST",
            Self::Config(_) | Self::Mode(_) => "GET, PUT, DELETE",
            _ => "GET",
        }
    }

    /// The subject and the version in the path of a subject's resource.
    pub fn subject_and_version(&self) -> (Option<&str>, Option<u32>) {
        match self {
            Self::Subject(subject) | Self::SubjectMetadata(subject) | Self::Versions(subject) => {
                (Some(subject.as_str()), None)
            }
            Self::Version(subject, version)
            | Self::VersionText(subject, version)
            | Self::ReferencedBy(subject, version) => (Some(subject.as_str()), Some(*version)),
            Self::Compatibility(subject, version) => (Some(subject.as_str()), *version),
            _ => (None, None),
        }
    }
}

fn parse_schema_resource(kind: &str, key: &str, view: &[&str]) -> Option<Resource> {
    let key = match kind {
        "ids" => SchemaIdOrGuid { id: key.parse().ok()?, ..SchemaIdOrGuid::default() },
        "guids" => SchemaIdOrGuid { guid: key.to_owned(), ..SchemaIdOrGuid::default() },
        _ => return None,
    };
    let view = match view {
        [] => SchemaSubresource::Definition,
        ["schema"] => SchemaSubresource::Text,
        ["subjects"] => SchemaSubresource::Subjects,
        ["versions"] => SchemaSubresource::Versions,
        ["ids"] if kind == "guids" => SchemaSubresource::Ids,
        _ => return None,
    };
    Some(Resource::Schema(key, view))
}

fn parse_version(text: &str) -> Result<u32, RestError> {
    match text.parse::<i32>() {
        Ok(version @ 1..) => Ok(version.unsigned_abs()),
        Ok(-1) => Ok(LATEST_VERSION_SENTINEL),
        Err(_) if text.eq_ignore_ascii_case("latest") => Ok(LATEST_VERSION_SENTINEL),
        _ => Err(RestError::new(
            INVALID_VERSION_CODE,
            format!(
                "The specified version '{}' is not a valid version id. Allowed values are between [1, 2^31-1] and \
                 the string \"latest\"",
                excerpt_for_error(text)
            ),
        )),
    }
}

fn unsupported_feature_error(feature: &str) -> RestError {
    RestError::new(501, format!("{feature} are not supported by this registry"))
}

fn percent_decode(segment: &str) -> Option<String> {
    let (mut bytes, mut decoded) = (segment.bytes(), Vec::with_capacity(segment.len()));
    while let Some(byte) = bytes.next() {
        let mut digit = || char::from(bytes.next()?).to_digit(16);
        decoded.push(if byte == b'%' { u8::try_from(digit()? * 16 + digit()?).ok()? } else { byte });
    }
    String::from_utf8(decoded).ok()
}
