//! Configures the client of an S3-compatible store from the `AWS_…` environment variables.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::path::Path;
use object_store::{ObjectStore as _, PutOptions, PutPayload, PutResult, RetryConfig};

use crate::credentials::environment_variables;
use crate::http::StoreHttpConnector;

/// The S3 settings: the non-empty `AWS_…` environment variables, by name.
pub struct S3Settings(BTreeMap<String, String>);

/// The supported sources of credentials, each given as the environment variables that it requires. If no source has all
/// its variables set, the S3 library would query the default instance metadata address.
const CREDENTIAL_SOURCES: [&[&str]; 5] = [
    &["AWS_ACCESS_KEY_ID"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
    &["AWS_METADATA_ENDPOINT"],
];

/// A client that adds a checksum to uploads, because a bucket with Object Lock requires one. It omits the checksum if
/// the store does not support it.
pub struct S3Client {
    /// The client without the default checksum.
    pub store: AmazonS3,
    checksum_store: AmazonS3,
    sends_checksums: AtomicBool,
}

impl S3Client {
    pub async fn put(
        &self,
        path: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> object_store::Result<PutResult> {
        if !self.sends_checksums.load(Ordering::Relaxed) {
            return self.store.put_opts(path, payload, options).await;
        }
        let rejection = match self.checksum_store.put_opts(path, payload.clone(), options.clone()).await {
            Err(error) if may_be_unsupported_checksum(&error) => error,
            result => return result,
        };
        match self.store.put_opts(path, payload, options).await {
            // The checksum was not the cause. Report the first error, because the second may only ask for a checksum.
            Err(error) if may_be_unsupported_checksum(&error) => Err(rejection),
            result => result.inspect(|_| self.sends_checksums.store(false, Ordering::Relaxed)),
        }
    }
}

/// Whether `error` has a status with which stores reject an unknown header. A checksum mismatch does not count, because
/// it means that the upload was corrupted. `object_store` exposes the status only in the message.
fn may_be_unsupported_checksum(error: &object_store::Error) -> bool {
    let message = error.to_string();
    ["400 Bad Request", "403 Forbidden", "501 Not Implemented"].iter().any(|status| message.contains(*status))
        && !["BadDigest", "ChecksumMismatch"].iter().any(|code| message.contains(*code))
}

impl S3Settings {
    pub fn from_env() -> Self {
        Self::new(environment_variables())
    }

    pub(crate) fn new(variables: impl Iterator<Item = (String, String)>) -> Self {
        Self(variables.filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty()).collect())
    }

    fn has_credentials(&self) -> bool {
        CREDENTIAL_SOURCES.iter().any(|names| names.iter().all(|name| self.0.contains_key(*name)))
    }

    /// Builds the client. It connects at its first request.
    pub fn client(&self, bucket: &str, timeout: Duration) -> Result<S3Client, String> {
        self.client_with_retries(
            bucket,
            timeout,
            RetryConfig { retry_timeout: timeout, ..RetryConfig::default() },
        )
    }

    pub(crate) fn client_with_retries(
        &self,
        bucket: &str,
        timeout: Duration,
        retry_config: RetryConfig,
    ) -> Result<S3Client, String> {
        if !self.has_credentials() {
            let credential_sources_text = CREDENTIAL_SOURCES.map(|names| names.join(" with ")).join(", ");
            return Err(format!(
                "no S3 credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or configure a \
                 role. Accepted environment variables: {credential_sources_text}"
            ));
        }
        let mut builder = AmazonS3Builder::new();
        // As in the AWS SDKs, `when_required` turns the default checksum off. So does an explicit algorithm.
        let checksum_mode = self.0.get("AWS_REQUEST_CHECKSUM_CALCULATION");
        let is_checksum_overridden = checksum_mode
            .is_some_and(|mode| mode.eq_ignore_ascii_case("when_required"))
            || self.0.contains_key("AWS_CHECKSUM_ALGORITHM");
        for (name, value) in &self.0 {
            if let Ok(key) = name.to_ascii_lowercase().parse() {
                builder = builder.with_config(key, value);
            }
        }
        let endpoint_env_vars = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
        let endpoint = endpoint_env_vars.into_iter().find_map(|name| self.0.get(name));
        let needs_tls = !endpoint.is_some_and(|url| url.starts_with("http://"));
        let connector =
            StoreHttpConnector::new(needs_tls, self.0.get("AWS_CA_BUNDLE").map(Into::into), timeout)?;
        let builder =
            builder.with_bucket_name(bucket).with_http_connector(connector).with_retry(retry_config);
        let store = builder.clone().build().map_err(|error| error.to_string())?;
        let builder =
            builder.with_credentials(store.credentials().clone()).with_checksum_algorithm(Checksum::SHA256);
        let checksum_store = builder.build().map_err(|error| error.to_string())?;
        Ok(S3Client { store, checksum_store, sends_checksums: AtomicBool::new(!is_checksum_overridden) })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::Receiver;

    use meridian_tls::{CertificateAuthority, ValidityPeriod};

    use super::*;
    use crate::mock_server::start_mock_server;

    const CREDENTIALS: &str =
        r#"{"AccessKeyId":"ROLE","SecretAccessKey":"s","Token":"t","Expiration":"2999-01-01T00:00:00Z"}"#;

    fn settings(variables: &[(&str, &str)]) -> S3Settings {
        S3Settings::new(variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())))
    }

    /// Starts a loopback mock of the store and both credential services. Returns its URL and the request heads in lower
    /// case.
    fn mock_server() -> (String, Receiver<String>) {
        start_mock_server(|request_head| {
            let path = request_head.split(' ').nth(1).unwrap_or_default();
            let has_checksum = request_head.contains("x-amz-checksum-sha256");
            let status = match (path, has_checksum) {
                ("/bucket/unsupported" | "/bucket/corrupted", true) | ("/bucket/denied", false) => {
                    "400 Bad Request"
                }
                ("/bucket/denied", true) => "403 Forbidden",
                _ => "200 OK",
            };
            let body = match path {
                "/bucket/corrupted" => "<Code>BadDigest</Code>",
                "/latest/api/token" => "session",
                "/latest/meta-data/iam/security-credentials/" => "role",
                "/latest/meta-data/iam/security-credentials/role" | "/pod" => CREDENTIALS,
                _ => "",
            };
            (status, body)
        })
    }

    /// Builds a client that ignores the process environment. Every address, including the credential fallback, points
    /// to the mock.
    fn client(mock_url: &str, extra_variables: &[(&str, &str)]) -> S3Client {
        let endpoint_variables = ["AWS_METADATA_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_STS"];
        let variables = [&endpoint_variables.map(|name| (name, mock_url))[..], extra_variables].concat();
        settings(&variables).client("bucket", Duration::from_secs(5)).unwrap()
    }

    async fn upload(client: &S3Client, name: &str) -> object_store::Result<PutResult> {
        client.put(&Path::from(name), PutPayload::from_static(b"abc"), PutOptions::default()).await
    }

    #[tokio::test]
    async fn roles_are_fetched_over_plain_http_for_a_store_behind_tls() {
        let (url, request_heads) = mock_server();
        let dir = tempfile::TempDir::new().unwrap();
        let (token, ca) = (dir.path().join("token"), dir.path().join("ca.crt"));
        std::fs::write(&token, "pod-token").unwrap();
        let authority =
            CertificateAuthority::new("test", ValidityPeriod::from_now_for(Duration::from_secs(3600)))
                .unwrap();
        std::fs::write(&ca, authority.certificate_and_key().certificate_pem).unwrap();
        let (tls_url, pod_url) = (url.replace("http:", "https:"), format!("{url}/pod"));
        let store_variables =
            [("AWS_ENDPOINT_URL", tls_url.as_str()), ("AWS_CA_BUNDLE", ca.to_str().unwrap())];
        let pod_env_vars = [
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", pod_url.as_str()),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token.to_str().unwrap()),
        ];
        for (role, header) in
            [(&[][..], "x-aws-ec2-metadata-token: session"), (&pod_env_vars[..], "authorization: pod-token")]
        {
            let client = client(&url, &[&store_variables[..], role].concat());
            assert_eq!(client.store.credentials().get_credential().await.unwrap().key_id, "ROLE");
            let last_request = request_heads.try_iter().last().unwrap();
            assert!(last_request.contains(header), "{last_request}");
        }
    }

    #[tokio::test]
    async fn uploads_carry_a_checksum_unless_it_is_turned_off() {
        let (url, request_heads) = mock_server();
        // SHA-256 of "abc".
        let checksum = "x-amz-checksum-sha256: ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0=".to_lowercase();
        for (mode, is_sent) in [("", true), ("when_required", false)] {
            let client = client(&url, &[("AWS_REQUEST_CHECKSUM_CALCULATION", mode)]);
            upload(&client, "a").await.unwrap();
            let upload_request = request_heads.try_iter().last().unwrap();
            assert!(
                upload_request.starts_with("put /bucket/a ") && upload_request.contains("credential=role/"),
                "{upload_request}"
            );
            assert_eq!(upload_request.contains(&checksum), is_sent, "{upload_request}");
        }
    }

    #[tokio::test]
    async fn checksums_are_omitted_only_if_the_store_does_not_support_them() {
        let (url, request_heads) = mock_server();
        let client = client(&url, &[]);
        let sent_checksums = || -> Vec<bool> {
            let uploads = request_heads.try_iter().filter(|head| head.starts_with("put /bucket/"));
            uploads.map(|head| head.contains("x-amz-checksum-sha256")).collect()
        };
        let error = upload(&client, "denied").await.unwrap_err();
        assert!(matches!(error, object_store::Error::PermissionDenied { .. }), "{error}");
        assert_eq!(sent_checksums(), [true, false]);
        upload(&client, "corrupted").await.unwrap_err();
        assert_eq!(sent_checksums(), [true]);
        upload(&client, "unsupported").await.unwrap();
        assert_eq!(sent_checksums(), [true, false]);
        upload(&client, "unsupported").await.unwrap();
        assert_eq!(sent_checksums(), [false]);
    }

    /// This test builds no client, so a failure cannot cause a network request.
    #[test]
    fn partial_iam_role_settings_do_not_count_as_credentials() {
        for name in ["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_REGION"] {
            assert!(!settings(&[(name, "x"), ("AWS_METADATA_ENDPOINT", "")]).has_credentials(), "{name}");
        }
        assert!(settings(&[("AWS_WEB_IDENTITY_TOKEN_FILE", "x"), ("AWS_ROLE_ARN", "x")]).has_credentials());
    }
}
