//! Reads a server's Prometheus `/metrics` endpoint.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::net::http::{self, HttpError};

/// Connect, read and write timeout for the metrics request.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of the metrics response.
const MAX_BYTES: usize = 4 << 20;

/// Error fetching or reading a server's metrics.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MetricsError {
    #[error("cannot read /metrics: {0}")]
    Io(#[from] io::Error),
    #[error("cannot read /metrics: {0}")]
    Http(#[from] HttpError),
    #[error("/metrics returned status {0}")]
    Status(u16),
    #[error("/metrics is longer than {MAX_BYTES} bytes")]
    TooLarge,
    #[error("/metrics has no {0} of stream {1}")]
    Missing(&'static str, String),
}

/// The text of one scrape of a server's `/metrics` endpoint.
#[derive(Debug)]
pub(crate) struct MetricsSnapshot(String);

impl MetricsSnapshot {
    /// Fetches `/metrics` from `address` over plaintext HTTP.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, an invalid or oversized response, or a status other than 200.
    pub(crate) fn read(address: SocketAddr) -> Result<Self, MetricsError> {
        let mut socket = TcpStream::connect_timeout(&address, TIMEOUT)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        // Send the request in one write, since a server may respond and close after the first segment.
        let request = format!("GET /metrics HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
        socket.write_all(request.as_bytes())?;
        let mut received = Vec::new();
        let mut chunk = vec![0; 64 << 10];
        loop {
            if let Some(response) = http::response(&received)? {
                return match response.head.status {
                    200 => Ok(Self(String::from_utf8_lossy(response.body).into_owned())),
                    other => Err(MetricsError::Status(other)),
                };
            }
            if received.len() > MAX_BYTES {
                return Err(MetricsError::TooLarge);
            }
            match socket.read(&mut chunk)? {
                0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
                count => received.extend_from_slice(&chunk[..count]),
            }
        }
    }

    /// Returns the integer metric `name` with the label `stream`. The stream name must not need escaping.
    ///
    /// # Errors
    ///
    /// Fails if the metric is missing or negative.
    pub(crate) fn stream_value(&self, name: &'static str, stream: &str) -> Result<u64, MetricsError> {
        let label = format!("{{stream=\"{stream}\"}}");
        let value = |line: &str| line.strip_prefix(name)?.strip_prefix(&label)?.trim().parse::<f64>().ok();
        let found = self.0.lines().find_map(value).filter(|value| *value >= 0.0);
        found.map(|value| value as u64).ok_or_else(|| MetricsError::Missing(name, stream.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// Starts a server that sends a fixed response to one request and then closes.
    fn serve_once(response: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            let mut request = [0; 1024];
            let count = socket.read(&mut request).unwrap();
            assert!(request[..count].starts_with(b"GET /metrics HTTP/1.1\r\n"));
            let (first, second) = response.split_at(response.len() / 2);
            socket.write_all(first.as_bytes()).unwrap();
            socket.write_all(second.as_bytes()).unwrap();
        });
        address
    }

    #[test]
    fn reads_per_stream_metrics() {
        let address = serve_once(
            "HTTP/1.1 200 OK\r\ncontent-length: 109\r\n\r\n# TYPE x_rows counter\nx_rows{stream=\"ab\"} 7\nx_rows{stream=\"a\"} 12\nx_rows_total{stream=\"a\"} 5\nx{stream=\"a\"} -1\n",
        );
        let metrics = MetricsSnapshot::read(address).unwrap();
        assert_eq!(metrics.stream_value("x_rows", "a").unwrap(), 12);
        assert_eq!(metrics.stream_value("x_rows", "ab").unwrap(), 7);
        for (name, stream) in [("x", "a"), ("x_rows", "b"), ("rows", "a")] {
            let error = metrics.stream_value(name, stream).unwrap_err();
            assert_eq!(error.to_string(), format!("/metrics has no {name} of stream {stream}"));
        }
    }

    #[test]
    fn invalid_responses_are_errors() {
        for (response, message) in [
            ("HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n", "/metrics returned status 404"),
            ("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nshort", "cannot read /metrics: unexpected end of file"),
            ("220 smtp.example ESMTP\r\n\r\n", "cannot read /metrics: response is not HTTP/1.1"),
        ] {
            assert_eq!(MetricsSnapshot::read(serve_once(response)).unwrap_err().to_string(), message);
        }
    }
}
