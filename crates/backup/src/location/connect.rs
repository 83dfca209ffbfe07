//! Creates the `object_store` client for a location. This sends no request.
//!
//! A location without credentials uses the identity of the process. It cannot name an endpoint then, because a caller could
//! otherwise direct the store's own tokens to any server.
//!
//! Every field of a backend is either used or rejected.

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredentialProvider, Checksum};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{BackoffConfig, ObjectStore, RetryConfig};
use proto::backup::storage_backend::Backend;
use proto::backup::{AzureBlobStorage, Gcs, S3};
use tonic::transport::Uri;

use super::Location;
use super::acl::Acl;
use super::http::Connector;
use super::parse::{invalid, is_plain_name};
use super::role::AssumedRole;
use crate::{Error, Result};

/// A request is repeated for this long while it fails with a transient error.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// More than fit into [`RETRY_TIMEOUT`].
const RETRIES_MAX: usize = 10_000;
pub(super) const DEFAULT_REGION: &str = "us-east-1";

/// Configures a builder with the settings that are not empty. The builders have the same methods, but no common trait.
macro_rules! builder {
    ($builder:ty, $connector:expr, $has_credentials:expr, $endpoint:expr, $settings:expr) => {{
        check_endpoint($endpoint, $has_credentials)?;
        let mut builder = if $has_credentials {
            <$builder>::new()
        } else {
            <$builder>::from_env()
        };
        let allow_http = if $endpoint.starts_with("http://") { "true" } else { "" };
        let settings = $settings.map(|(key, value): (&str, &String)| (key, value.as_str()));
        for (key, value) in settings.into_iter().chain([("allow_http", allow_http)]) {
            if !value.is_empty() {
                builder = builder.with_config(key.parse().expect("the builder knows the key"), value);
            }
        }
        let retry = RetryConfig {
            retry_timeout: RETRY_TIMEOUT,
            max_retries: RETRIES_MAX,
            backoff: BackoffConfig {
                max_backoff: BACKOFF_MAX,
                ..BackoffConfig::default()
            },
        };
        builder.with_retry(retry).with_http_connector($connector.clone())
    }};
}

/// Some services that are otherwise compatible with S3 have no request that deletes many objects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Deletes {
    InBulk,
    Singly,
}

impl Location {
    /// Returns a client for the whole bucket or file system. A simulator provides one for all locations.
    pub(super) fn connect(&self, deletes: Deletes) -> Result<Arc<dyn ObjectStore>> {
        if let Some(bucket) = base::runtime::simulated() {
            return Ok(bucket);
        }
        tls::install_provider();
        let connector = Connector(self.2.clone());
        let store = match &self.0 {
            Backend::Local(_) => Ok(Arc::new(LocalFileSystem::new()) as _),
            Backend::S3(settings) => s3(settings, connector, deletes),
            Backend::Gcs(settings) => gcs(settings, connector),
            Backend::AzureBlobStorage(settings) => azure(settings, &connector),
        };
        store.map_err(|error| match error {
            Error::Location(reason) => Error::Location(self.redact(reason)),
            other => other,
        })
    }

    /// The location's path in its client.
    pub(crate) fn prefix(&self) -> Result<Path> {
        Path::parse(self.path()).map_err(|error| invalid(error.to_string()))
    }
}

fn s3(s3: &S3, connector: Connector, deletes: Deletes) -> Result<Arc<dyn ObjectStore>> {
    check_s3(s3)?;
    let virtual_endpoint = virtual_hosted_endpoint(s3);
    let endpoint = virtual_endpoint.as_ref().unwrap_or(&s3.endpoint);
    let settings = [
        ("bucket", &s3.bucket),
        ("endpoint", endpoint),
        ("region", &s3.region),
        ("access_key_id", &s3.access_key),
        ("secret_access_key", &s3.secret_access_key),
        ("session_token", &s3.session_token),
        ("server_side_encryption", &s3.sse),
        ("sse_kms_key_id", &s3.sse_kms_key_id),
    ];
    let builder = builder!(AmazonS3Builder, connector, !s3.access_key.is_empty(), endpoint, settings);
    check_s3_environment(s3, &builder)?;
    // A bucket with Object Lock rejects an upload without a checksum. Signing computes this one anyway, so every upload has it,
    // whatever `object_lock_enabled` is.
    let mut builder = builder.with_checksum_algorithm(Checksum::SHA256);
    if deletes == Deletes::Singly {
        builder = builder.with_disable_bulk_delete(true);
    }
    // An endpoint from the environment does not name the bucket.
    let has_other_endpoint = [AmazonS3ConfigKey::Endpoint, AmazonS3ConfigKey::S3Endpoint]
        .iter()
        .any(|key| builder.get_config_value(key).is_some_and(|value| value != *endpoint));
    if virtual_endpoint.is_some() && !has_other_endpoint {
        builder = builder.with_virtual_hosted_style_request(true);
    }
    let client = builder.clone().build().map_err(|error| invalid(error.to_string()))?;
    if s3.role_arn.is_empty() && s3.acl.is_empty() {
        return Ok(Arc::new(client));
    }
    let mut credentials: AwsCredentialProvider = client.credentials().clone();
    if !s3.role_arn.is_empty() {
        credentials = Arc::new(AssumedRole::new(s3, credentials)?);
    }
    if !s3.acl.is_empty() {
        let region = builder.get_config_value(&AmazonS3ConfigKey::Region);
        let region = region.unwrap_or_else(|| DEFAULT_REGION.to_owned());
        builder = builder.with_http_connector(Acl::for_s3(connector, &s3.acl, credentials.clone(), region)?);
    }
    shared(builder.with_credentials(credentials).build())
}

fn check_s3(s3: &S3) -> Result<()> {
    check_names([&s3.bucket, &s3.region, &s3.storage_class, &s3.provider])?;
    // The client panics on a value that cannot be part of an HTTP header.
    let mut header_bytes = s3.access_key.bytes().chain(s3.session_token.bytes());
    if !header_bytes.all(|byte| byte.is_ascii_graphic()) {
        return Err(invalid(
            "the access key or session token contains whitespace or non-ASCII characters",
        ));
    }
    if s3.access_key.is_empty() && (!s3.secret_access_key.is_empty() || !s3.session_token.is_empty()) {
        return Err(invalid("secret-access-key and session-token require access-key"));
    }
    // BR sends the credentials of the profile. Reading a store's own profiles would let a caller choose any of its identities.
    if s3.access_key.is_empty() && !s3.profile.is_empty() {
        return Err(invalid(
            "a store does not read AWS profiles; remove `profile`, or set SEND_CREDENTIALS_TO_TIKV = TRUE",
        ));
    }
    if s3.role_arn.is_empty() && !s3.external_id.is_empty() {
        return Err(invalid("external-id requires role-arn"));
    }
    Ok(())
}

/// Checks the fields that depend on a setting which the environment may have supplied.
fn check_s3_environment(s3: &S3, builder: &AmazonS3Builder) -> Result<()> {
    let has = |key: &str| {
        let key: AmazonS3ConfigKey = key.parse().expect("the builder knows the key");
        builder.get_config_value(&key).is_some()
    };
    if !s3.sse_kms_key_id.is_empty() && !has("server_side_encryption") {
        return Err(invalid("sse-kms-key-id requires sse=aws:kms"));
    }
    // The requests would go to AWS.
    let is_aws = s3.provider.is_empty() || s3.provider.eq_ignore_ascii_case("aws");
    if !is_aws && !has("endpoint") && !has("aws_endpoint_url_s3") {
        return Err(invalid(format!("provider {} requires an endpoint", s3.provider)));
    }
    Ok(())
}

/// The endpoint with the bucket in its host name, which is empty for AWS itself. Returns `None` for path-style requests.
pub(super) fn virtual_hosted_endpoint(s3: &S3) -> Option<String> {
    // A wildcard certificate does not cover a bucket name with dots.
    if s3.force_path_style() || s3.bucket.contains('.') {
        return None;
    }
    if s3.endpoint.is_empty() {
        return Some(String::new());
    }
    // An IP address has no subdomains.
    let mut url = url::Url::parse(&s3.endpoint).ok()?;
    let host = format!("{}.{}", s3.bucket, url.domain()?);
    url.set_host(Some(&host)).ok()?;
    Some(url.as_str().trim_end_matches('/').to_owned())
}

fn shared(built: object_store::Result<impl ObjectStore>) -> Result<Arc<dyn ObjectStore>> {
    Ok(Arc::new(built.map_err(|error| invalid(error.to_string()))?))
}

fn gcs(gcs: &Gcs, connector: Connector) -> Result<Arc<dyn ObjectStore>> {
    check_names([&gcs.bucket, &gcs.storage_class])?;
    check_gcs_credentials(&gcs.credentials_blob)?;
    let settings = [
        ("bucket", &gcs.bucket),
        ("base_url", &gcs.endpoint),
        ("service_account_key", &gcs.credentials_blob),
    ];
    let has_credentials = !gcs.credentials_blob.is_empty();
    let mut builder = builder!(GoogleCloudStorageBuilder, connector, has_credentials, &gcs.endpoint, settings);
    if !gcs.predefined_acl.is_empty() {
        builder = builder.with_http_connector(Acl::for_gcs(connector, &gcs.predefined_acl)?);
    }
    // A batch belongs to the JSON API, which an endpoint of the XML API need not have.
    shared(builder.with_disable_bulk_delete(true).build())
}

/// The client reads only the key of a service account, and would report a missing field for any other type.
fn check_gcs_credentials(json: &str) -> Result<()> {
    let credentials: serde_json::Value = serde_json::from_str(json).unwrap_or_default();
    match credentials["type"].as_str() {
        None | Some("service_account") => Ok(()),
        Some(kind) => Err(invalid(format!(
            "GCS credentials of type `{kind:.64}` are not supported; use a key of type `service_account`, or omit the file to \
             use the identity of each machine"
        ))),
    }
}

fn azure(azure: &AzureBlobStorage, connector: &Connector) -> Result<Arc<dyn ObjectStore>> {
    if !azure.encryption_scope.is_empty() || azure.encryption_key.is_some() {
        return Err(Error::Unsupported("an Azure encryption scope or key"));
    }
    check_names([&azure.bucket, &azure.account_name, &azure.storage_class])?;
    let settings = [
        ("container_name", &azure.bucket),
        ("endpoint", &azure.endpoint),
        ("account_name", &azure.account_name),
        ("account_key", &azure.shared_key),
        ("sas_token", &azure.access_sig),
    ];
    let has_credentials = !azure.shared_key.is_empty() || !azure.access_sig.is_empty();
    shared(builder!(MicrosoftAzureBuilder, connector, has_credentials, &azure.endpoint, settings).build())
}

fn check_names<const N: usize>(names: [&str; N]) -> Result<()> {
    if names.into_iter().all(is_plain_name) {
        Ok(())
    } else {
        Err(invalid(
            "bucket, region, provider, account and storage class names may contain only letters, digits, `-`, `_` and `.`",
        ))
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
