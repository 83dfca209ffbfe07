//! Creates the `object_store` client for a location. This sends no request.
//!
//! A location without credentials uses the identity of the process. It cannot name an endpoint then, because a caller could
//! otherwise direct the store's own tokens to any server.

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, RetryConfig};
use proto::backup::storage_backend::Backend;
use proto::backup::{AzureBlobStorage, Gcs, S3};
use tonic::transport::Uri;

use super::Location;
use super::parse::{invalid, is_plain_name};
use crate::{Error, Result};

/// One request carries a whole file.
const REQUEST_TIMEOUT: &str = "120s";
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);

/// Builds a client from the settings that are not empty. The builders have the same methods, but no common trait.
macro_rules! build {
    ($builder:ty, $has_credentials:expr, $endpoint:expr, $settings:expr) => {{
        check_endpoint($endpoint, $has_credentials)?;
        let mut builder = if $has_credentials {
            <$builder>::new()
        } else {
            <$builder>::from_env()
        };
        let allow_http = if $endpoint.starts_with("http://") { "true" } else { "" };
        let settings = $settings.map(|(key, value): (&str, &String)| (key, value.as_str()));
        for (key, value) in settings
            .into_iter()
            .chain([("allow_http", allow_http), ("timeout", REQUEST_TIMEOUT)])
        {
            if !value.is_empty() {
                builder = builder.with_config(key.parse().expect("the builder knows the key"), value);
            }
        }
        let retry = RetryConfig {
            retry_timeout: RETRY_TIMEOUT,
            ..RetryConfig::default()
        };
        Ok(Arc::new(
            builder
                .with_retry(retry)
                .build()
                .map_err(|error| invalid(error.to_string()))?,
        ))
    }};
}

impl Location {
    /// Returns the client, and the location's path in it.
    pub(crate) fn connect(&self) -> Result<(Arc<dyn ObjectStore>, Path)> {
        // The HTTP client uses the process's default TLS provider.
        let _already_installed = rustls::crypto::ring::default_provider().install_default();
        let store = match &self.0 {
            Backend::Local(_) => Ok(Arc::new(LocalFileSystem::new().with_fsync(true)) as _),
            Backend::S3(settings) => s3(settings),
            Backend::Gcs(settings) => gcs(settings),
            Backend::AzureBlobStorage(settings) => azure(settings),
        };
        let store = store.map_err(|error| match error {
            Error::Location(reason) => Error::Location(self.redact(reason)),
            other => other,
        })?;
        Ok((store, Path::parse(self.path()).map_err(|error| invalid(error.to_string()))?))
    }
}

fn s3(s3: &S3) -> Result<Arc<dyn ObjectStore>> {
    if !s3.role_arn.is_empty() {
        return Err(Error::Unsupported("the S3 parameter role-arn"));
    }
    check_names([&s3.bucket, &s3.region])?;
    // The client panics on a value that cannot be part of an HTTP header.
    if !s3
        .access_key
        .bytes()
        .chain(s3.session_token.bytes())
        .all(|byte| byte.is_ascii_graphic())
    {
        return Err(invalid(
            "the access key or session token contains whitespace or non-ASCII characters",
        ));
    }
    let settings = [
        ("bucket", &s3.bucket),
        ("endpoint", &s3.endpoint),
        ("region", &s3.region),
        ("access_key_id", &s3.access_key),
        ("secret_access_key", &s3.secret_access_key),
        ("session_token", &s3.session_token),
        ("server_side_encryption", &s3.sse),
        ("sse_kms_key_id", &s3.sse_kms_key_id),
    ];
    build!(AmazonS3Builder, !s3.access_key.is_empty(), &s3.endpoint, settings)
}

fn gcs(gcs: &Gcs) -> Result<Arc<dyn ObjectStore>> {
    check_names([&gcs.bucket])?;
    let settings = [
        ("bucket", &gcs.bucket),
        ("base_url", &gcs.endpoint),
        ("service_account_key", &gcs.credentials_blob),
    ];
    build!(
        GoogleCloudStorageBuilder,
        !gcs.credentials_blob.is_empty(),
        &gcs.endpoint,
        settings
    )
}

fn azure(azure: &AzureBlobStorage) -> Result<Arc<dyn ObjectStore>> {
    if !azure.encryption_scope.is_empty() || azure.encryption_key.is_some() {
        return Err(Error::Unsupported("an Azure encryption scope or key"));
    }
    check_names([&azure.bucket, &azure.account_name])?;
    let settings = [
        ("container_name", &azure.bucket),
        ("endpoint", &azure.endpoint),
        ("account_name", &azure.account_name),
        ("account_key", &azure.shared_key),
        ("sas_token", &azure.access_sig),
    ];
    let has_credentials = !azure.shared_key.is_empty() || !azure.access_sig.is_empty();
    build!(MicrosoftAzureBuilder, has_credentials, &azure.endpoint, settings)
}

fn check_names<const N: usize>(names: [&str; N]) -> Result<()> {
    match names.into_iter().all(is_plain_name) {
        true => Ok(()),
        false => Err(invalid(
            "bucket, region and account names may contain only letters, digits, `-`, `_` and `.`",
        )),
    }
}

fn check_endpoint(endpoint: &str, has_credentials: bool) -> Result<()> {
    if endpoint.is_empty() {
        return Ok(());
    }
    // The client parses it in both ways, and panics if either fails.
    let is_http = endpoint
        .parse::<Uri>()
        .is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
    if !is_http || url::Url::parse(endpoint).is_err() || endpoint.contains(['@', '?', '#']) {
        return Err(invalid("the endpoint must have the form http://HOST:PORT or https://HOST"));
    }
    has_credentials
        .then_some(())
        .ok_or_else(|| invalid("an endpoint requires explicit credentials"))
}
