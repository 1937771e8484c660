//! The console page and the JavaScript client that it imports, both embedded in the binary.

pub(crate) mod sample_schema;

use axum::body::Body;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_ORIGIN, CACHE_CONTROL, CONTENT_SECURITY_POLICY, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
    X_FRAME_OPTIONS,
};
use axum::http::{HeaderValue, Response, StatusCode};

use super::response::{json, with_content_type};

/// Path of the JavaScript client.
pub(crate) const CLIENT_MODULE_PATH: &str = "/streamcast.js";
const CLIENT_MODULE: &str = include_str!("../../../../clients/js/dist/streamcast.js");

/// HTML template with `{{name}}` placeholders for the stylesheet, the script and their CSP nonce.
const TEMPLATE: &str = include_str!("page/console.html");
const STYLE: &str = concat!(include_str!("page/vendor/uplot/uPlot.min.css"), include_str!("page/console.css"));
/// All JavaScript sources, concatenated in dependency order.
const SCRIPT: &str = concat!(
    include_str!("page/vendor/uplot/uPlot.iife.min.js"),
    include_str!("page/format.js"),
    include_str!("page/session.js"),
    include_str!("page/socket.js"),
    include_str!("page/ui.js"),
    include_str!("page/api.js"),
    include_str!("page/chart.js"),
    include_str!("page/tables.js"),
    include_str!("page/samples.js"),
    include_str!("page/tail.js"),
    include_str!("page/example_row.js"),
    include_str!("page/connect.js"),
    include_str!("page/rows.js"),
    include_str!("page/publish.js"),
    include_str!("page/browse.js"),
    include_str!("page/connections.js"),
    include_str!("page/views.js"),
    include_str!("page/settings.js"),
    include_str!("page/stream.js"),
    include_str!("page/streams.js"),
    include_str!("page/column_editor.js"),
    include_str!("page/create.js"),
    include_str!("page/overview.js"),
    include_str!("page/access.js"),
    include_str!("page/result_parser.js"),
    include_str!("page/query_client.js"),
    include_str!("page/chart_data.js"),
    include_str!("page/result_chart.js"),
    include_str!("page/sql_examples.js"),
    include_str!("page/table_list.js"),
    include_str!("page/sql_download.js"),
    include_str!("page/sql.js"),
    include_str!("page/main.js"),
);

/// Renders the console. Its Content-Security-Policy allows only the inline stylesheet and script (by nonce), the
/// script's imports, `data:` images and same-origin connections.
/// `managed` is true if streams can be declared at run time. A node that is not standalone may forward a multiplexed
/// connection, so its page opens plain ones to get this node's samples.
pub(crate) fn console(managed: bool, is_standalone: bool) -> Response<Body> {
    let nonce = uuid::Uuid::new_v4().simple().to_string();
    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; img-src data:; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    let Ok(policy) = HeaderValue::from_str(&policy) else {
        return json(StatusCode::INTERNAL_SERVER_ERROR, r#"{"detail":"Internal Server Error"}"#);
    };
    let mut response =
        with_content_type(StatusCode::OK, "text/html; charset=utf-8", document(&nonce, managed, is_standalone));
    let headers = response.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, policy);
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(X_FRAME_OPTIONS, HeaderValue::from_static("DENY"));
    response
}

/// Serves the JavaScript client. Pages of any origin may import it.
pub(crate) fn client_module() -> Response<Body> {
    let mut response = with_content_type(StatusCode::OK, "text/javascript; charset=utf-8", CLIENT_MODULE);
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

fn document(nonce: &str, managed: bool, is_standalone: bool) -> String {
    TEMPLATE
        .replace("{{managed}}", if managed { "yes" } else { "no" })
        .replace("{{replicated}}", if is_standalone { "no" } else { "yes" })
        .replace("{{nonce}}", nonce)
        .replace("{{version}}", env!("CARGO_PKG_VERSION"))
        .replacen("{{style}}", STYLE, 1)
        .replacen("{{script}}", SCRIPT, 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_is_complete_and_references_no_external_resources() {
        let page = document("abc", true, true);
        for marker in ["{{managed}}", "{{replicated}}", "{{style}}", "{{script}}", "{{nonce}}", "{{version}}"] {
            assert!(!page.contains(marker), "{marker} was not filled in");
        }
        // The URL in uPlot's banner comment is never fetched.
        let page = page.replace("/*! https://github.com/leeoniya/uPlot", "/*!");
        for outside in ["http://", "https://", "//cdn", "@import", "url(http"] {
            let found = page.replace("http://www.w3.org/2000/svg", "").replace("http://${", "");
            assert!(!found.contains(outside), "the page mentions {outside}");
        }
        assert_eq!(page.matches("nonce=\"abc\"").count(), 2);
        assert_eq!(page.matches("</script>").count(), 1, "the script must not contain its own end tag");
    }

    #[test]
    fn csp_requires_a_fresh_nonce_per_response() {
        let (one, two) = (console(true, true), console(false, false));
        let policy =
            |response: &Response<Body>| response.headers()[CONTENT_SECURITY_POLICY].to_str().expect("ascii").to_owned();
        assert!(policy(&one).starts_with("default-src 'none'; script-src 'nonce-"));
        assert!(!policy(&one).contains("unsafe"));
        assert_ne!(policy(&one), policy(&two));
    }
}
