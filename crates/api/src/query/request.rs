//! Reads a query from the body of a `POST` or from the URL of a `GET`.

use axum::body::Body;
use axum::http::header::ORIGIN;
use axum::http::{Method, Request};

use super::service::{SqlError, SqlRequest};
use crate::http::body::read_body;
use crate::http::control::query_pairs;

/// Maximum size of a request body, in bytes.
const MAX_BODY_BYTES: usize = 256 << 10;

pub(super) async fn read_request(request: Request<Body>) -> Result<SqlRequest, SqlError> {
    if request.method() == Method::POST {
        let body = read_body(request.into_body(), MAX_BODY_BYTES).await.map_err(SqlError::invalid_request)?;
        return streamcast_proto::json::deserialize(&body).map_err(SqlError::invalid_request);
    }
    // Any web page could otherwise start queries with an image, which sends no `Origin`.
    let header = |name: &str| request.headers().get(name).and_then(|value| value.to_str().ok());
    if matches!(header("sec-fetch-site"), Some("cross-site" | "same-site"))
        && header("sec-fetch-dest") != Some("document")
        && !request.headers().contains_key(ORIGIN)
    {
        return Err(SqlError::invalid_request("a page of another origin must use CORS"));
    }
    from_url(request.uri().query().unwrap_or_default()).map_err(SqlError::invalid_request)
}

fn from_url(query: &str) -> Result<SqlRequest, String> {
    let mut request = SqlRequest::default();
    let mut sql = None;
    for (name, value) in query_pairs(query) {
        let is_repeated = match name.as_str() {
            "sql" => sql.replace(value).is_some(),
            "format" => request.format.replace(value).is_some(),
            "asOfTime" => request.as_of_time.replace(value).is_some(),
            "asOfOffset" => {
                request.as_of_offset.replace(value.parse().map_err(|_| "asOfOffset must be an integer")?).is_some()
            }
            "param" => {
                request.parameters.push(value.into());
                false
            }
            _ => return Err(format!("unknown parameter {name:.40?}; encode an & in the SQL as %26")),
        };
        if is_repeated {
            return Err(format!("{name} is given twice"));
        }
    }
    Ok(SqlRequest { sql: sql.ok_or("the parameter sql is missing")?, ..request })
}
