//! [`AssumedRole`]: the temporary credentials for the S3 parameter `role-arn`, from the STS action `AssumeRole`.

use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use object_store::aws::{AwsAuthorizer, AwsCredential, AwsCredentialProvider};
use object_store::client::{HttpClient, HttpConnector, HttpErrorKind, HttpRequest};
use object_store::{ClientOptions, CredentialProvider};
use parking_lot::Mutex;
use proto::backup::S3;
use reqwest::header::{CONTENT_TYPE, HeaderValue};
use reqwest::{Method, StatusCode};
use tonic::transport::Uri;

use super::connect::{BACKOFF_MAX, DEFAULT_REGION, RETRY_TIMEOUT};
use super::http::Connector;
use super::parse::invalid;
use super::response::element;
use crate::Result;

/// STS issues credentials for an hour. They must outlast the retries of a request that was signed just before their renewal.
const RENEW_AFTER: Duration = Duration::from_secs(45 * 60);
const BACKOFF_MIN: Duration = Duration::from_millis(100);

type Cause = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug)]
pub struct AssumedRole {
    /// The identity that assumes the role.
    caller: AwsCredentialProvider,
    client: HttpClient,
    endpoint: Uri,
    region: String,
    form: String,
    current: Mutex<Option<(Arc<AwsCredential>, MonoTime)>>,
}

impl AssumedRole {
    pub fn new(s3: &S3, caller: AwsCredentialProvider) -> Result<AssumedRole> {
        let region = if s3.region.is_empty() { DEFAULT_REGION } else { &s3.region };
        // Services such as MinIO and Ceph serve STS at their S3 endpoint.
        let is_aws = s3.endpoint.is_empty() || s3.endpoint.contains(".amazonaws.com");
        let endpoint = match std::env::var("AWS_ENDPOINT_URL_STS") {
            _ if !is_aws => s3.endpoint.clone(),
            Ok(endpoint) => endpoint,
            Err(_) if region.starts_with("cn-") => format!("https://sts.{region}.amazonaws.com.cn"),
            Err(_) => format!("https://sts.{region}.amazonaws.com"),
        };
        let options = ClientOptions::new().with_allow_http(endpoint.starts_with("http://"));
        let endpoint = url::Url::parse(&endpoint).ok().and_then(|url| url.as_str().parse().ok());
        let mut form = url::form_urlencoded::Serializer::new(String::new());
        form.extend_pairs([
            ("Action", "AssumeRole"),
            ("Version", "2011-06-15"),
            ("RoleSessionName", "ferrite-backup"),
            ("RoleArn", &s3.role_arn),
        ]);
        form.extend_pairs((!s3.external_id.is_empty()).then_some(("ExternalId", &s3.external_id)));
        Ok(AssumedRole {
            caller,
            client: Connector::default()
                .connect(&options)
                .map_err(|error| invalid(error.to_string()))?,
            endpoint: endpoint.ok_or_else(|| invalid("the STS endpoint is not a URL"))?,
            region: region.to_owned(),
            form: form.finish(),
            current: Mutex::default(),
        })
    }

    async fn assume(&self) -> Result<AwsCredential, Cause> {
        let (deadline, mut backoff) = (MonoTime::now() + RETRY_TIMEOUT, BACKOFF_MIN);
        loop {
            let mut request = HttpRequest::new(self.form.clone().into());
            (*request.method_mut(), *request.uri_mut()) = (Method::POST, self.endpoint.clone());
            let form_type = HeaderValue::from_static("application/x-www-form-urlencoded");
            request.headers_mut().insert(CONTENT_TYPE, form_type);
            let caller = self.caller.get_credential().await?;
            AwsAuthorizer::new(&caller, "sts", &self.region).try_authorize(&mut request, None)?;
            let exchange = async {
                let response = self.client.execute(request).await?;
                let status = response.status();
                response.into_body().bytes().await.map(|body| (status, body))
            };
            let (is_transient, cause): (bool, Cause) = match exchange.await {
                Ok((status, body)) if status.is_success() => {
                    return parse_credentials(&String::from_utf8_lossy(&body)).ok_or("the response has no credentials".into());
                }
                Ok((status, body)) => {
                    let body = String::from_utf8_lossy(&body);
                    let [code, message] = ["Code", "Message"].map(|name| element(&body, name).unwrap_or_default());
                    let is_busy = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
                    // The code keeps its tags, by which `Rejection::of` finds it.
                    let reason = format!("cannot assume the role: {status}: <Code>{code}</Code> {message}");
                    (is_busy, reason.into())
                }
                Err(error) => (error.kind() != HttpErrorKind::Unknown, error.into()),
            };
            if !is_transient || MonoTime::now() > deadline {
                return Err(cause);
            }
            tokio::time::sleep(backoff).await;
            backoff = BACKOFF_MAX.min(2 * backoff);
        }
    }
}

#[tonic::async_trait]
impl CredentialProvider for AssumedRole {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let (now, current) = (MonoTime::now(), self.current.lock().clone());
        if let Some((credential, _)) = current.filter(|(_, renew_at)| now < *renew_at) {
            return Ok(credential);
        }
        let assumed = self.assume().await;
        let credential = Arc::new(assumed.map_err(|source| object_store::Error::Generic { store: "STS", source })?);
        *self.current.lock() = Some((credential.clone(), now + RENEW_AFTER));
        Ok(credential)
    }
}

/// The values are base64 or similar, so XML needs no escapes for them. The S3 client panics on one that is not valid in a header.
fn parse_credentials(xml: &str) -> Option<AwsCredential> {
    let text = |name| element(xml, name).filter(|text| text.bytes().all(|byte| byte.is_ascii_graphic()));
    Some(AwsCredential {
        key_id: text("AccessKeyId")?.to_owned(),
        secret_key: text("SecretAccessKey")?.to_owned(),
        token: Some(text("SessionToken")?.to_owned()),
    })
}
