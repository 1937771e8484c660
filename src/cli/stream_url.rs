//! Resolves the stream argument of `publish` and `subscribe`, which is a URL or a bare stream name.

use streamcast_client::{StreamAddress, percent_encode};
use streamcast_streams::AdminRequest;

use super::admin::{AdminCallError, BrokerConnection, BrokerLocationArgs};
use super::exit::{CliExitCode, CliResult};
use super::options::ClientTlsArgs;
use crate::broker::{BrokerStatus, client_url};

/// The address of `stream`, with the token from the environment.
///
/// A bare name, optionally followed by a query, refers to the broker that `location` selects: the one at `--url`, the
/// one that serves the data root, or else the one that the configuration describes.
pub(crate) fn stream_address(stream: &str, location: &BrokerLocationArgs) -> CliResult<StreamAddress> {
    let (name, query) = stream.split_at(stream.find('?').unwrap_or(stream.len()));
    let url = match name.is_empty() || name.contains([':', '/']) {
        true => stream.to_owned(),
        false => {
            let broker = broker_url(location)?;
            let broker = broker.strip_prefix("http").map_or(broker.clone(), |rest| format!("ws{rest}"));
            let (broker, query) = match broker.split_once('?') {
                Some((broker, shared)) => (broker, format!("?{shared}{}", query.replacen('?', "&", 1))),
                None => (broker.as_str(), query.to_owned()),
            };
            let broker = broker.trim_end_matches('/');
            // In the URL of a Unix socket, a colon ends the file's path.
            let socket = broker.strip_prefix("ws+unix://").or_else(|| broker.strip_prefix("shm://"));
            let has_bare_path = socket.and_then(|rest| rest.split_once('/'));
            let colon = if has_bare_path.is_some_and(|(_, path)| !path.contains(':')) { ":" } else { "" };
            format!("{broker}{colon}/{}{query}", percent_encode(name))
        }
    };
    Ok(StreamAddress::parse(&url).map_err(CliExitCode::client)?.with_token(ClientTlsArgs::token()?))
}

fn broker_url(location: &BrokerLocationArgs) -> CliResult<String> {
    if let Some(url) = location.url() {
        return Ok(url);
    }
    // Other users than the broker's cannot open the socket, but may still publish and subscribe.
    match BrokerConnection::to_data_root(&location.data_root.root()?) {
        Ok(Some(broker)) => {
            Ok(broker.call::<BrokerStatus>(AdminRequest::Status {}, &|_| {}).map_err(AdminCallError::report)?.url)
        }
        _ => location.data_root.config().map(|config| client_url(config.listen, config.tls.cert.is_some())),
    }
}
