//! The subset of WebDAV that sccache and Maven use. Every directory is reported to exist.

use ::http::{HeaderValue, Method, Response, StatusCode, header};

use super::{Call, Service, status, typed};
use crate::body::Body;
use crate::error::Error;
use crate::name::TargetKind;

impl Service {
    pub(super) async fn dav<B>(&self, call: &Call<'_, B>, method: &Method) -> Result<Response<Body>, Error> {
        call.caller.check_read()?;
        let path = call.request.uri().path();
        match (method.as_str(), &call.target.what) {
            ("PROPFIND", TargetKind::Folder) => Ok(propfind_response(path, None)),
            ("PROPFIND", TargetKind::Blob { key, content, .. }) => {
                match self.cache.renew(&[call.target.id(*key, *content)]).await?[..] {
                    [Some(len)] => Ok(propfind_response(path, Some(len))),
                    _ => Err(Error::NotFound),
                }
            }
            ("MKCOL", _) => {
                call.caller.check_write(&call.target.instance)?;
                Ok(status(StatusCode::CREATED))
            }
            ("OPTIONS", _) => {
                let mut response = status(StatusCode::OK);
                let fields = response.headers_mut();
                fields.insert("dav", HeaderValue::from_static("1"));
                let methods = "OPTIONS, GET, HEAD, PUT, DELETE, PROPFIND, MKCOL";
                fields.insert(header::ALLOW, HeaderValue::from_static(methods));
                Ok(response)
            }
            ("GET" | "HEAD", TargetKind::Folder) => Ok(status(StatusCode::OK)),
            // This includes the deletion of a directory. Names are hashed, so its files cannot be found.
            _ => Ok(status(StatusCode::METHOD_NOT_ALLOWED)),
        }
    }
}

/// Returns the PROPFIND response for a file of length `len`, or for a directory if `len` is `None`.
fn propfind_response(path: &str, len: Option<u64>) -> Response<Body> {
    let kind = match len {
        Some(len) => format!("<D:resourcetype/><D:getcontentlength>{len}</D:getcontentlength>"),
        None => "<D:resourcetype><D:collection/></D:resourcetype>".to_owned(),
    };
    let text = format!(
        "<?xml version=\"1.0\" encoding=\"utf-8\"?>\n<D:multistatus xmlns:D=\"DAV:\"><D:response><D:href>{}</D:href><D:propstat><D:prop>{kind}\
         <D:getlastmodified>Thu, 01 Jan 1970 00:00:00 GMT</D:getlastmodified></D:prop><D:status>HTTP/1.1 200 OK</D:status></D:propstat>\
         </D:response></D:multistatus>\n",
        escape(path)
    );
    typed(StatusCode::MULTI_STATUS, "application/xml; charset=utf-8", text)
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
