//! Reads the region of an EC2 instance from its metadata service.

use std::error::Error;

use object_store::client::{HttpClient, HttpRequest, HttpRequestBody, HttpResponse};

const TOKEN_HEADER: &str = "x-aws-ec2-metadata-token";
const TOKEN_LIFETIME_HEADER: &str = "x-aws-ec2-metadata-token-ttl-seconds";

type MetadataError = Box<dyn Error + Send + Sync>;

/// Returns the instance's region; `None` if the service has none, like some that only imitate its credentials.
pub(super) async fn read(client: &HttpClient, endpoint: &str) -> Result<Option<String>, MetadataError> {
    let mut request = new_request("PUT", &format!("{endpoint}/latest/api/token"))?;
    request.headers_mut().insert(TOKEN_LIFETIME_HEADER, 60.into());
    let token = client.execute(request).await?;

    let mut request = new_request("GET", &format!("{endpoint}/latest/meta-data/placement/region"))?;
    // A service that issues no tokens may answer without one.
    if token.status().is_success() {
        request.headers_mut().insert(TOKEN_HEADER, text_of(token).await?.parse()?);
    }
    let response = client.execute(request).await?;
    match response.status().as_u16() {
        200 => {
            let region = text_of(response).await?;
            if region.is_empty() || !region.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
                return Err("the instance's region is malformed".into());
            }
            Ok(Some(region))
        }
        404 => Ok(None),
        status => Err(format!("status {status} for the instance's region").into()),
    }
}

fn new_request(method: &str, url: &str) -> Result<HttpRequest, MetadataError> {
    let mut request = HttpRequest::new(HttpRequestBody::empty());
    *request.method_mut() = method.parse()?;
    *request.uri_mut() = url.parse()?;
    Ok(request)
}

async fn text_of(response: HttpResponse) -> Result<String, MetadataError> {
    Ok(String::from_utf8_lossy(&response.into_body().bytes().await?).trim().to_owned())
}
