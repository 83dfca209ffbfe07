//! Sources in object stores: `s3://BUCKET/KEY`, `gs://BUCKET/KEY` and Azure's `abs://CONTAINER/KEY`. Only configured buckets are
//! read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::Context as _;
use futures::StreamExt as _;
use object_store::path::Path;
use object_store::{Attribute, ClientOptions, GetOptions, GetRange, GetResult, ObjectStore, RetryConfig};

use super::budget::{DownloadBuffer, MemoryBudget};
use super::encoding::{self, Encoding};
use super::{FetchOptions, Fetched, SourceError, Validators};
use crate::config::ObjectsConfig;

/// How many times the store's client retries a transient failure.
const RETRIES: usize = 1;

/// The URL scheme and option prefix of each kind of store.
const KINDS: [(&str, &str); 3] = [("s3", "aws_"), ("gs", "google_"), ("abs", "azure_")];

/// The bucket name that allows all buckets of a store.
const ANY_BUCKET: &str = "*";
/// The number of clients that are kept for such buckets.
const ON_DEMAND_MAX: usize = 64;

/// The clients of the allowed buckets.
pub struct Objects {
    /// The configured buckets, by scheme and name.
    buckets: BTreeMap<(&'static str, String), Bucket>,
    on_demand: quick_cache::sync::Cache<(&'static str, String), Bucket>,
    denied: Vec<(&'static str, String)>,
    config: ObjectsConfig,
}

#[derive(Clone)]
struct Bucket {
    store: Arc<dyn ObjectStore>,
    /// The allowed key prefixes.
    prefixes: Vec<Path>,
}

impl Objects {
    /// Creates the clients without connecting. Returns `None` if no buckets are configured.
    pub fn new(config: &ObjectsConfig) -> anyhow::Result<Option<Objects>> {
        if let Some(name) = config.options.keys().find(|name| kind_of_option(name).is_none()) {
            anyhow::bail!("objects.options has {name:?}: expected names that start with aws_, google_ or azure_");
        }
        let mut buckets: BTreeMap<(&'static str, String), Bucket> = BTreeMap::new();
        for address in &config.buckets {
            let expected = || format!("objects.buckets has {address:?}: expected s3://BUCKET, gs://BUCKET or abs://CONTAINER");
            let (scheme, rest) = address.split_once("://").with_context(expected)?;
            let scheme = scheme_of(scheme).with_context(expected)?;
            let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
            anyhow::ensure!(!name.is_empty(), expected());
            let prefix = Path::parse(prefix).with_context(expected)?;
            match buckets.get_mut(&(scheme, name.to_owned())) {
                Some(bucket) => bucket.prefixes.push(prefix),
                None => {
                    let bucket = Bucket {
                        store: open(scheme, name, config).with_context(|| format!("open {address}"))?,
                        prefixes: vec![prefix],
                    };
                    buckets.insert((scheme, name.to_owned()), bucket);
                }
            }
        }
        let denied = config.denied_buckets.iter().map(|address| {
            let parts = address.split_once("://").filter(|(_, name)| !name.contains('/'));
            let bucket = parts.and_then(|(scheme, name)| Some((scheme_of(scheme)?, name.to_ascii_lowercase())));
            bucket.with_context(|| format!("objects.denied-buckets has {address:?}: expected SCHEME://BUCKET"))
        });
        let objects = Objects {
            buckets,
            on_demand: quick_cache::sync::Cache::new(ON_DEMAND_MAX),
            denied: denied.collect::<anyhow::Result<_>>()?,
            config: config.clone(),
        };
        Ok(Some(objects).filter(|objects| !objects.buckets.is_empty()))
    }

    /// Returns true if `scheme` refers to an object store.
    pub fn has_scheme(scheme: &str) -> bool {
        scheme_of(scheme).is_some()
    }

    /// The client for a bucket, if the configuration allows it.
    async fn bucket(&self, scheme: &'static str, name: &str) -> Result<Bucket, SourceError> {
        let id = (scheme, name.to_owned());
        if self.denied.contains(&(scheme, name.to_ascii_lowercase())) {
            return Err(SourceError::Forbidden(format!(
                "the bucket {name} is in objects.denied-buckets"
            )));
        }
        if let Some(bucket) = self.buckets.get(&id).cloned().or_else(|| self.on_demand.get(&id)) {
            return Ok(bucket);
        }
        // The name becomes part of a URL.
        let is_valid = name.starts_with(char::is_alphanumeric)
            && name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
        let wildcard = self.buckets.get(&(scheme, ANY_BUCKET.to_owned())).filter(|_| is_valid);
        let wildcard = wildcard.ok_or_else(|| SourceError::Forbidden(format!("the bucket {name} is not in objects.buckets")))?;
        let (name, config) = (name.to_owned(), self.config.clone());
        let opened = tokio::task::spawn_blocking(move || open(scheme, &name, &config)).await;
        let store = opened
            .map_err(anyhow::Error::from)
            .flatten()
            .map_err(|error| SourceError::Down(error.to_string()))?;
        let bucket = Bucket {
            store,
            prefixes: wildcard.prefixes.clone(),
        };
        self.on_demand.insert(id, bucket.clone());
        Ok(bucket)
    }

    /// Downloads `rest`, which starts with the bucket's name. As in imgproxy, a `query` without `=` selects a version.
    pub async fn fetch(
        &self,
        scheme: &str,
        rest: &str,
        query: Option<&str>,
        fetch_options: &FetchOptions<'_>,
        budget: &MemoryBudget,
    ) -> Result<Fetched, SourceError> {
        let (name, key) = rest.split_once('/').unwrap_or((rest, ""));
        let scheme = scheme_of(scheme).ok_or_else(|| SourceError::Scheme(scheme.to_owned()))?;
        let bucket = self.bucket(scheme, name).await?;
        let path = Path::parse(key).map_err(|error| SourceError::Address(error.to_string()))?;
        if path.as_ref().is_empty() {
            return Err(SourceError::Address("the object key is missing".into()));
        }
        if !bucket.prefixes.iter().any(|prefix| path.prefix_matches(prefix)) {
            return Err(SourceError::Forbidden(format!(
                "{key} is outside the prefixes in objects.buckets"
            )));
        }
        let mut options = GetOptions {
            version: query
                .filter(|query| !query.is_empty() && !query.contains('='))
                .map(str::to_owned),
            if_none_match: fetch_options.known.and_then(|known| known.etag.clone()),
            range: fetch_options.start.map(|len| GetRange::Bounded(0..len)),
            ..GetOptions::default()
        };
        let encoding_of = |found: &GetResult| Encoding::parse(found.attributes.get(&Attribute::ContentEncoding)?);
        let mut found = bucket.store.get_opts(&path, options.clone()).await;
        // A compressed object is needed in full.
        if found.as_ref().is_ok_and(|found| encoding_of(found).is_some()) && options.range.take().is_some() {
            found = bucket.store.get_opts(&path, options).await;
        }
        match found {
            Ok(found) => {
                encoding::decode(
                    encoding_of(&found),
                    read(found, fetch_options, budget).await?,
                    fetch_options.bytes_max,
                    budget,
                )
                .await
            }
            Err(object_store::Error::NotModified { .. }) => Ok(Fetched::Unchanged(Validators::default())),
            Err(error) => Err(failure(&error)),
        }
    }
}

pub(super) fn scheme_of(scheme: &str) -> Option<&'static str> {
    // Both schemes are commonly used for Azure.
    let scheme = if scheme == "az" { "abs" } else { scheme };
    KINDS.iter().map(|(known, _)| *known).find(|known| *known == scheme)
}

fn kind_of_option(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_lowercase();
    KINDS
        .iter()
        .find(|(_, start)| name.starts_with(start))
        .map(|(scheme, _)| *scheme)
}

async fn read(found: GetResult, fetch_options: &FetchOptions<'_>, budget: &MemoryBudget) -> Result<Fetched, SourceError> {
    let total = found.meta.size;
    if total > fetch_options.bytes_max {
        return Err(SourceError::TooLarge {
            max: fetch_options.bytes_max,
        });
    }
    let control = found.attributes.get(&Attribute::CacheControl);
    let validators = Validators {
        etag: found.meta.e_tag.clone(),
        last_modified: Some(httpdate::fmt_http_date(SystemTime::from(found.meta.last_modified))),
        content_type: found
            .attributes
            .get(&Attribute::ContentType)
            .map(|kind| kind.as_ref().to_owned()),
        cache_control: control.map(|control| control.as_ref().to_owned()),
        ..Validators::default()
    };
    let expected = found.range.end - found.range.start;
    let mut source = DownloadBuffer::new(budget, expected, fetch_options.bytes_max)?;
    let mut body = found.into_stream();
    while let Some(part) = body.next().await {
        source.push(&part.map_err(|error| failure(&error))?)?;
    }
    source.check_end(Some(expected))?;
    Ok(Fetched::Found {
        bytes: source.finish(),
        validators,
        total: Some(total),
    })
}

fn failure(error: &object_store::Error) -> SourceError {
    match error {
        object_store::Error::NotFound { .. } => SourceError::NotFound,
        object_store::Error::PermissionDenied { .. } => SourceError::Status(403),
        object_store::Error::Unauthenticated { .. } => SourceError::Status(401),
        object_store::Error::InvalidPath { source } => SourceError::Address(source.to_string()),
        error => SourceError::Down(base::log::chain(error).to_string()),
    }
}

fn open(scheme: &str, name: &str, config: &ObjectsConfig) -> anyhow::Result<Arc<dyn ObjectStore>> {
    use object_store::{aws, azure, gcp};
    tls::install_provider();
    let retry = RetryConfig {
        max_retries: RETRIES,
        ..RetryConfig::default()
    };
    // The caller applies the common download timeout.
    let client = ClientOptions::new()
        .with_timeout_disabled()
        .with_connect_timeout(config.connect_timeout.0);
    // Each store has its own builder type with the same methods.
    macro_rules! cloud {
        ($builder:expr, $prefix:expr) => {{
            let mut builder = $builder.with_retry(retry).with_client_options(client);
            // That has replaced the client's options from the environment, such as `AWS_ALLOW_HTTP`.
            for (name, value) in chassis::config::variables($prefix) {
                if let Ok(key) = name.parse() {
                    builder = builder.with_config(key, value);
                }
            }
            for (name, value) in config.options.iter().filter(|(name, _)| kind_of_option(name) == Some(scheme)) {
                let key = name.to_ascii_lowercase().parse();
                let key = key.map_err(|_| anyhow::anyhow!("objects.options has {name:?}: unknown option"))?;
                builder = builder.with_config(key, value);
            }
            Arc::new(builder.build()?) as Arc<dyn ObjectStore>
        }};
    }
    Ok(match scheme {
        "s3" => cloud!(aws::AmazonS3Builder::from_env().with_bucket_name(name), "AWS_"),
        "gs" => cloud!(gcp::GoogleCloudStorageBuilder::from_env().with_bucket_name(name), "GOOGLE_"),
        _ => cloud!(azure::MicrosoftAzureBuilder::from_env().with_container_name(name), "AZURE_"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(buckets: &[&str], options: &[(&str, &str)]) -> ObjectsConfig {
        ObjectsConfig {
            buckets: buckets.iter().map(|bucket| (*bucket).to_owned()).collect(),
            options: options
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
            ..ObjectsConfig::default()
        }
    }

    #[test]
    fn configuration_errors_are_reported() {
        let azure = [("azure_storage_account_name", "me")];
        let all = config(&["s3://a", "s3://a/b", "gs://c", "abs://d/e"], &azure);
        assert_eq!(Objects::new(&all).expect("valid").expect("is enabled").buckets.len(), 3);
        assert!(Objects::new(&config(&[], &[])).expect("valid").is_none());
        for (buckets, options, expected) in [
            (&["photos"][..], &[][..], "s3://BUCKET"),
            (&["ftp://photos"], &[], "s3://BUCKET"),
            (&["s3://"], &[], "s3://BUCKET"),
            (&["s3://a/../b"], &[], "s3://BUCKET"),
            (&["s3://a"], &[("region", "x")], "aws_"),
            (&["s3://a"], &[("aws_nonsense", "x")], "unknown option"),
        ] {
            let error = Objects::new(&config(buckets, options)).err().expect("an error");
            assert!(format!("{error:#}").contains(expected), "{error:#}");
        }
    }

    #[tokio::test]
    async fn other_buckets_and_prefixes_are_rejected_without_connecting() {
        let objects = Objects::new(&config(
            &["s3://a/public", "s3://all"],
            &[("aws_endpoint", "http://127.0.0.1:1")],
        ));
        let objects = objects.expect("valid").expect("is enabled");
        let budget = MemoryBudget::new(100);
        for (scheme, rest) in [
            ("s3", "b/x.jpg"),
            ("s3", "a/private/x.jpg"),
            ("s3", "a/publicity/x.jpg"),
            ("gs", "a/public/x.jpg"),
            ("s3", "A/public/x.jpg"),
        ] {
            let rejected = objects.fetch(scheme, rest, None, &FetchOptions::whole(100), &budget).await;
            assert!(matches!(rejected, Err(SourceError::Forbidden(_))), "{rest}: {rejected:?}");
        }
        for rest in ["a", "a/", "all/", "a/public/../private/x", "all/a//b"] {
            let rejected = objects.fetch("s3", rest, None, &FetchOptions::whole(100), &budget).await;
            assert!(
                rejected.as_ref().is_err_and(|error| error.status().is_client_error()),
                "{rest}: {rejected:?}"
            );
        }
    }
}
