//! Reads a store's credentials, as the cloud's usual environment variables, from a file or from the environment.

use std::collections::BTreeMap;
use std::path::Path;

use crate::config::{BucketConfig, BucketUrl, is_valid_endpoint, is_valid_store_name};

/// Non-empty variables by name. The values are secret.
pub(crate) type Variables = BTreeMap<String, String>;

pub(crate) const GOOGLE_KEY_VARIABLE: &str = "GOOGLE_SERVICE_ACCOUNT_KEY";

pub(crate) fn environment_variables() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
}

/// Reads the variables of the bucket's cloud. A credentials file replaces the environment, so that two identities are
/// never mixed.
pub(crate) fn read_variables(config: &BucketConfig) -> Result<Variables, String> {
    let name_prefix = match config.url {
        BucketUrl::S3 { .. } => "AWS_",
        BucketUrl::Gcs { .. } => "GOOGLE_",
        BucketUrl::Azure { .. } => "AZURE_",
        BucketUrl::Directory(_) => return Ok(Variables::new()),
    };
    let mut variables = match &config.credentials_file {
        Some(path) => {
            parse_variables(&read_file(path)?).map_err(|fault| format!("{}: {fault}", path.display()))?
        }
        None => environment_variables().collect(),
    };
    variables.retain(|name, value| name.starts_with(name_prefix) && !value.is_empty());
    if let Some(path) = variables.remove("GOOGLE_APPLICATION_CREDENTIALS") {
        variables.insert(GOOGLE_KEY_VARIABLE.into(), read_file(Path::new(&path))?);
    }
    if let Some((name, _)) = variables.iter().find(|(name, value)| !is_valid_value(name, value)) {
        return Err(format!("the value of {name} is malformed"));
    }
    Ok(variables)
}

fn read_file(path: &Path) -> Result<String, String> {
    meridian_files::read_text_file(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

/// `object_store` panics on values that do not fit into a header or a URL.
fn is_valid_value(name: &str, value: &str) -> bool {
    match name {
        GOOGLE_KEY_VARIABLE => true,
        "AWS_REGION" | "AWS_DEFAULT_REGION" => is_valid_store_name(value),
        _ if name.starts_with("AWS_ENDPOINT") => is_valid_endpoint(value),
        _ => !value.contains(char::is_control),
    }
}

/// Parses `NAME=value` lines, an AWS credentials file with one profile, or a Google service account's JSON key.
fn parse_variables(text: &str) -> Result<Variables, String> {
    if text.trim_start().starts_with('{') {
        return Ok([(GOOGLE_KEY_VARIABLE.to_owned(), text.to_owned())].into());
    }
    let mut variables = Variables::new();
    for (line, number) in text.lines().map(str::trim).zip(1_u64..) {
        if line.is_empty() || line.starts_with('#') || (line.starts_with('[') && variables.is_empty()) {
            continue;
        }
        let Some((name, value)) = line.trim_start_matches("export ").split_once('=') else {
            return Err(format!("line {number} is not NAME=value"));
        };
        variables.insert(name.trim().to_ascii_uppercase(), value.trim().trim_matches(['"', '\'']).to_owned());
    }
    Ok(variables)
}
