//! Parses a backup URL. Its parameters have BR's names. Errors never quote the query, which may contain credentials.

use std::collections::BTreeMap;
use std::path::Path;

use percent_encoding::percent_decode_str;
use proto::backup::storage_backend::Backend;
use proto::backup::{AzureBlobStorage, Gcs, Local, S3};

use super::{Location, MASK};
use crate::{Error, Result};

type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

struct Parameters<'a> {
    given: BTreeMap<String, String>,
    known: Vec<&'static str>,
    environment: Environment<'a>,
}

impl Location {
    /// Parses a path or a URL. Settings that the URL omits come from the cloud's usual environment variables.
    pub fn parse(text: &str) -> Result<Location> {
        Location::parse_with(text, &|name| std::env::var(name).ok())
    }

    pub(super) fn parse_with(text: &str, environment: Environment) -> Result<Location> {
        let (address, query) = text.split_once('?').unwrap_or((text, ""));
        let (scheme, rest) = match address.split_once("://") {
            Some(parts) => parts,
            None if address.contains(":/") || query.contains('=') => return Err(invalid("expected `://` after the scheme")),
            None => return local(text),
        };
        let pairs = query
            .split_terminator('&')
            .map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let mut parameters = Parameters {
            given: pairs.map(|(name, value)| (name.replace('_', "-"), decode(value))).collect(),
            known: Vec::new(),
            environment,
        };
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let backend = match scheme.to_ascii_lowercase().as_str() {
            "file" | "local" if query.is_empty() => return local(&decode(rest)),
            "s3" => s3(bucket_name(bucket)?, &mut parameters)?,
            "gs" | "gcs" => gcs(bucket_name(bucket)?, &mut parameters)?,
            "azure" | "azblob" | "az" => azure(bucket_name(bucket)?, &mut parameters),
            _ => return Err(invalid("expected a path, or a URL that starts with s3://, gs:// or azure://")),
        };
        if !parameters.given.is_empty() {
            return Err(invalid(format!(
                "unknown URL parameter; expected {}",
                parameters.known.join(", ")
            )));
        }
        Ok(Location(backend, None, Default::default()).join(&decode(prefix)))
    }
}

impl Parameters<'_> {
    fn take(&mut self, name: &'static str, variables: &[&str]) -> String {
        self.known.push(name);
        let from_environment = || variables.iter().find_map(|variable| (self.environment)(variable));
        self.given.remove(name).or_else(from_environment).unwrap_or_default()
    }

    /// Without credentials, each process takes the endpoint from its own environment when it connects.
    fn take_endpoint(&mut self, has_credentials: bool, variables: &[&str]) -> String {
        self.take("endpoint", if has_credentials { variables } else { &[] })
    }
}

fn local(path: &str) -> Result<Location> {
    let absolute = std::path::absolute(path).map_err(|error| invalid(error.to_string()))?;
    // Symbolic links are resolved, so that an increment keeps its base when a link such as `latest` changes.
    let resolve = |existing: &Path| Some(existing.canonicalize().ok()?.join(absolute.strip_prefix(existing).ok()?));
    let resolved = absolute.ancestors().find_map(resolve);
    let path = resolved
        .as_deref()
        .and_then(Path::to_str)
        .ok_or_else(|| invalid("the path is not UTF-8"))?;
    Ok(Location(Backend::Local(Local::default()), None, Default::default()).join(path))
}

fn s3(bucket: String, parameters: &mut Parameters) -> Result<Backend> {
    let has_key_in_url = parameters.given.contains_key("access-key");
    let access_key = parameters.take("access-key", &["AWS_ACCESS_KEY_ID"]);
    // A session token belongs to the key that it was issued with.
    let token_variables: &[&str] = if has_key_in_url || access_key.is_empty() {
        &[]
    } else {
        &["AWS_SESSION_TOKEN"]
    };
    // These providers reject path-style requests.
    let needs_virtual_host = matches!(parameters.take("provider", &[]).as_str(), "alibaba" | "netease" | "tencent");
    let force_path_style = match parameters.take("force-path-style", &[]).to_ascii_lowercase().as_str() {
        "" => !needs_virtual_host,
        "true" | "1" => true,
        "false" | "0" => false,
        _ => return Err(invalid("force-path-style must be true or false")),
    };
    Ok(Backend::S3(S3 {
        bucket,
        secret_access_key: parameters.take("secret-access-key", &["AWS_SECRET_ACCESS_KEY"]),
        session_token: parameters.take("session-token", token_variables),
        endpoint: parameters.take_endpoint(
            !access_key.is_empty(),
            &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"],
        ),
        region: parameters.take("region", &["AWS_REGION", "AWS_DEFAULT_REGION"]),
        sse: parameters.take("sse", &[]),
        sse_kms_key_id: parameters.take("sse-kms-key-id", &[]),
        storage_class: parameters.take("storage-class", &[]),
        role_arn: parameters.take("role-arn", &[]),
        external_id: parameters.take("external-id", &[]),
        force_path_style: Some(force_path_style),
        access_key,
        ..S3::default()
    }))
}

fn gcs(bucket: String, parameters: &mut Parameters) -> Result<Backend> {
    let credentials_blob = match parameters
        .take("credentials-file", &["GOOGLE_APPLICATION_CREDENTIALS"])
        .as_str()
    {
        "" => String::new(),
        file => std::fs::read_to_string(file).map_err(|error| invalid(format!("cannot read the credentials file: {error}")))?,
    };
    Ok(Backend::Gcs(Gcs {
        bucket,
        endpoint: parameters.take("endpoint", &[]),
        storage_class: parameters.take("storage-class", &[]),
        credentials_blob,
        ..Gcs::default()
    }))
}

fn azure(bucket: String, parameters: &mut Parameters) -> Backend {
    let shared_key = parameters.take("account-key", &["AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY"]);
    let access_sig = parameters.take("sas-token", &["AZURE_STORAGE_SAS_TOKEN"]);
    Backend::AzureBlobStorage(AzureBlobStorage {
        bucket,
        account_name: parameters.take("account-name", &["AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_ACCOUNT_NAME"]),
        endpoint: parameters.take_endpoint(!shared_key.is_empty() || !access_sig.is_empty(), &["AZURE_STORAGE_ENDPOINT"]),
        storage_class: parameters.take("access-tier", &[]),
        shared_key,
        access_sig,
        ..AzureBlobStorage::default()
    })
}

fn bucket_name(name: &str) -> Result<String> {
    if name.is_empty() || !is_plain_name(name) {
        return Err(invalid(
            "expected a bucket name after the scheme; credentials go in the environment or in parameters",
        ));
    }
    Ok(name.to_owned())
}

/// Returns true if `name` cannot change the structure of a URL that contains it.
pub(super) fn is_plain_name(name: &str) -> bool {
    name.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Masks the credentials of all URLs in `text`, which may be any message that quotes a command line.
pub fn redact_urls(text: &str) -> String {
    let redact_word = |word: &str| {
        let Some((scheme, rest)) = word.split_once(":/") else {
            return word.to_owned();
        };
        // A secret key may contain a slash, so the user information is taken to end at the last `@`.
        let (address, query) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
        let address = match address.rsplit_once('@') {
            Some((user, host)) if user.contains(':') => format!("/{MASK}@{host}"),
            _ => address.to_owned(),
        };
        let closing = &query[query
            .trim_end_matches(|c: char| c.is_whitespace() || "'\"`:,)".contains(c))
            .len()..];
        let query = if query.contains('=') {
            format!("?{MASK}{closing}")
        } else {
            query.to_owned()
        };
        format!("{scheme}:/{address}{query}")
    };
    text.split_inclusive(char::is_whitespace).map(redact_word).collect()
}

/// A plus sign stays, because secret keys contain it.
fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

pub(super) fn invalid(reason: impl Into<String>) -> Error {
    Error::Location(reason.into())
}
