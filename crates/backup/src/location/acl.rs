//! [`Acl`]: gives every uploaded object a predefined access control list. `object_store` has no setting for that.

use object_store::ClientOptions;
use object_store::aws::{AwsAuthorizer, AwsCredentialProvider};
use object_store::client::{HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService};
use reqwest::Method;
use reqwest::header::HeaderValue;

use super::http::Connector;
use super::parse::{invalid, is_plain_name};
use crate::Result;

/// Like [`Connector`], but adds a header to each upload.
#[derive(Clone, Debug)]
pub struct Acl {
    connector: Connector,
    header: &'static str,
    value: HeaderValue,
    /// S3 rejects a header that the signature does not cover, so the request is signed again.
    signer: Option<Signer>,
}

#[derive(Clone, Debug)]
struct Signer {
    credentials: AwsCredentialProvider,
    region: String,
}

#[derive(Debug)]
struct Service {
    client: HttpClient,
    acl: Acl,
}

impl Acl {
    pub fn for_s3(connector: Connector, name: &str, credentials: AwsCredentialProvider, region: String) -> Result<Acl> {
        Ok(Acl {
            connector,
            header: "x-amz-acl",
            value: header_value(name)?,
            signer: Some(Signer { credentials, region }),
        })
    }

    /// BR uses the names of the JSON API, such as `projectPrivate`. Uploads use the XML API, which calls that `project-private`.
    pub fn for_gcs(connector: Connector, name: &str) -> Result<Acl> {
        let mut dashed = String::new();
        for letter in name.chars() {
            dashed.extend(letter.is_ascii_uppercase().then_some('-'));
            dashed.push(letter.to_ascii_lowercase());
        }
        Ok(Acl {
            connector,
            header: "x-goog-acl",
            value: header_value(&dashed)?,
            signer: None,
        })
    }

    async fn apply(&self, request: &mut HttpRequest) -> object_store::Result<()> {
        if request.method() != Method::PUT {
            return Ok(());
        }
        request.headers_mut().insert(self.header, self.value.clone());
        match &self.signer {
            Some(signer) => signer.sign_again(request).await,
            None => Ok(()),
        }
    }
}

impl Signer {
    async fn sign_again(&self, request: &mut HttpRequest) -> object_store::Result<()> {
        // The environment can turn off the signature, or exclude the payload from it.
        let digest = match request.headers().get("x-amz-content-sha256") {
            Some(digest) => hex::decode(digest.as_bytes()).ok(),
            None => return Ok(()),
        };
        let credential = self.credentials.get_credential().await?;
        AwsAuthorizer::new(&credential, "s3", &self.region)
            .with_sign_payload(digest.is_some())
            .try_authorize(request, digest.as_deref())
    }
}

impl HttpConnector for Acl {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Service {
            client: self.connector.connect(options)?,
            acl: self.clone(),
        }))
    }
}

#[tonic::async_trait]
impl HttpService for Service {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let applied = self.acl.apply(&mut request).await;
        applied.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        self.client.execute(request).await
    }
}

fn header_value(name: &str) -> Result<HeaderValue> {
    let value = HeaderValue::from_str(name).ok().filter(|_| is_plain_name(name));
    value.ok_or_else(|| invalid("acl must be the name of a predefined ACL, such as bucket-owner-full-control"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use object_store::StaticCredentialProvider;
    use object_store::aws::AwsCredential;
    use object_store::client::HttpRequestBody;

    use super::*;

    fn credential() -> AwsCredential {
        AwsCredential {
            key_id: "id".into(),
            secret_key: "secret".into(),
            token: None,
        }
    }

    /// Builds a request, without sending it.
    async fn request_with(acl: &Acl, method: Method) -> HttpRequest {
        let (mut request, credential) = (HttpRequest::new(HttpRequestBody::empty()), credential());
        (*request.method_mut(), *request.uri_mut()) = (method, "http://127.0.0.1:1/bucket/file".parse().unwrap());
        let authorizer = AwsAuthorizer::new(&credential, "s3", "region");
        authorizer.try_authorize(&mut request, Some(&[0xab; 32][..])).unwrap();
        acl.apply(&mut request).await.unwrap();
        request
    }

    #[tokio::test]
    async fn only_uploads_get_the_acl_and_their_signature_covers_it() {
        let credentials = Arc::new(StaticCredentialProvider::new(credential()));
        let acl = Acl::for_s3(Connector::default(), "private", credentials, "region".into()).unwrap();
        let upload = request_with(&acl, Method::PUT).await;
        assert_eq!(upload.headers()["x-amz-acl"], "private");
        assert_eq!(upload.headers()["x-amz-content-sha256"], "ab".repeat(32));
        assert!(upload.headers()["authorization"].to_str().unwrap().contains(";x-amz-acl;"));
        assert!(!request_with(&acl, Method::GET).await.headers().contains_key("x-amz-acl"));

        let upload = request_with(&Acl::for_gcs(Connector::default(), "bucketOwnerRead").unwrap(), Method::PUT).await;
        assert_eq!(upload.headers()["x-goog-acl"], "bucket-owner-read");
        assert!(Acl::for_gcs(Connector::default(), "two words").is_err());
    }
}
