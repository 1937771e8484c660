//! Minimal zero-copy parser for HTTP/1.1 responses.

/// Error parsing an HTTP response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HttpError {
    /// Error: the response's status line is not valid HTTP/1.1.
    #[error("response is not HTTP/1.1")]
    NotHttp,
    /// Error: the HTTP response's status line and headers exceed 16 KiB.
    #[error("response head exceeds {MAX_HEAD_BYTES} bytes")]
    HeadTooLarge,
    /// Error: the HTTP response has a malformed `Content-Length` or uses a transfer encoding, which this parser does
    /// not support.
    #[error("response has no valid Content-Length")]
    MissingLength,
}

/// Maximum size of the status line and headers.
const MAX_HEAD_BYTES: usize = 16 << 10;

/// Status line and headers of an HTTP response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HttpResponseHead<'b> {
    pub status: u16,
    /// Raw bytes of the status line and headers.
    fields: &'b [u8],
    /// Size of the HTTP status line and headers in bytes, which is the offset of the body.
    pub size: usize,
}

impl<'b> HttpResponseHead<'b> {
    /// Returns the value of the header `name`, compared case-insensitively.
    #[must_use]
    pub(crate) fn field(&self, name: &str) -> Option<&'b str> {
        self.fields.split(|&byte| byte == b'\n').skip(1).find_map(|line| {
            let colon = memchr::memchr(b':', line)?;
            let found = line[..colon].eq_ignore_ascii_case(name.as_bytes());
            if found { std::str::from_utf8(&line[colon + 1..]).ok().map(str::trim) } else { None }
        })
    }
}

/// Parses the response head at the start of `bytes`; `None` if it is incomplete.
///
/// # Errors
///
/// Fails if the head is not HTTP/1.1 or is too large.
pub(crate) fn head(bytes: &[u8]) -> Result<Option<HttpResponseHead<'_>>, HttpError> {
    let Some(end) = memchr::memmem::find(&bytes[..bytes.len().min(MAX_HEAD_BYTES)], b"\r\n\r\n") else {
        return if bytes.len() < MAX_HEAD_BYTES { Ok(None) } else { Err(HttpError::HeadTooLarge) };
    };
    let status = bytes.strip_prefix(b"HTTP/1.1 ").and_then(|rest| rest.get(..3));
    let status = status.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok());
    Ok(Some(HttpResponseHead { status: status.ok_or(HttpError::NotHttp)?, fields: &bytes[..end], size: end + 4 }))
}

/// A complete HTTP response, borrowed from the receive buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HttpResponse<'b> {
    pub head: HttpResponseHead<'b>,
    pub body: &'b [u8],
    /// Total size of head and body in bytes.
    pub size: usize,
}

/// Parses the response at the start of `bytes`; `None` if it is incomplete.
///
/// # Errors
///
/// Fails if the head is invalid, `Content-Length` is malformed, or the body uses a transfer encoding.
pub(crate) fn response(bytes: &[u8]) -> Result<Option<HttpResponse<'_>>, HttpError> {
    let Some(head) = head(bytes)? else { return Ok(None) };
    let length = match head.field("content-length").map(str::parse::<usize>) {
        Some(Ok(length)) => length,
        None if head.field("transfer-encoding").is_none() => 0,
        _ => return Err(HttpError::MissingLength),
    };
    let size = head.size.saturating_add(length);
    Ok(bytes.get(head.size..size).map(|body| HttpResponse { head, body, size }))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TWO: &[u8] =
        b"HTTP/1.1 202 Accepted\r\nETag: \"7\"\r\nContent-Length: 2\r\n\r\n{}HTTP/1.1 204 N\r\na: b\r\n\r\n";

    #[test]
    fn parses_pipelined_responses() {
        let first = response(TWO).unwrap().unwrap();
        assert_eq!((first.head.status, first.body, first.head.field("etag")), (202, &b"{}"[..], Some("\"7\"")));
        let second = response(&TWO[first.size..]).unwrap().unwrap();
        assert_eq!((second.head.status, second.body, second.size), (204, &b""[..], TWO.len() - first.size));
        for cut in 0..first.size {
            assert_eq!(response(&TWO[..cut]), Ok(None));
        }
    }

    #[test]
    fn invalid_responses_are_errors() {
        assert_eq!(response(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"), Err(HttpError::MissingLength));
        assert_eq!(response(b"HTTP/1.1 200 OK\r\ncontent-length: -1\r\n\r\n"), Err(HttpError::MissingLength));
        assert_eq!(response(b"SMTP\r\n\r\n"), Err(HttpError::NotHttp));
        assert_eq!(head(&vec![b'x'; MAX_HEAD_BYTES]), Err(HttpError::HeadTooLarge));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = response(&bytes);
            let _ = response(&[b"HTTP/1.1 200 OK\r\n", &bytes[..], b"\r\n\r\n"].concat());
        }
    }
}
