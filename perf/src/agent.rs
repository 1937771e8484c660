//! The `streamcast-perf agent` command: starts and monitors a server for a generator on another machine.

use std::io::{self, BufRead, Write};
use std::net::IpAddr;
use std::path::PathBuf;

use serde::Serialize;
use serde_json::Value;

use crate::affinity;
use crate::cases::{BenchmarkCaseError, measure_fsync};
use crate::host::HostInfo;
use crate::server::{
    AgentRequest, RemoteAgentErrorResponse, RemoteServerStartResponse, ServerStartRequest, ServerUnderTest,
    remove_stale_roots,
};

/// Listen address and directories that the remote benchmark agent uses when it starts a server under test.
#[derive(Debug, Clone)]
pub(crate) struct AgentConfig {
    /// IP address that the server under test listens on and the load generator connects to.
    pub address: IpAddr,
    /// Directory of the scripts that configure each server under test.
    pub scripts: PathBuf,
    /// Parent directory of the servers' data roots.
    pub data: PathBuf,
}

/// Answers each JSON request line. At end of input, stops the server and deletes its data root.
///
/// # Errors
///
/// Fails if the data directory cannot be created, or reading a request or writing a response fails.
pub(crate) fn serve(config: &AgentConfig, requests: impl BufRead, mut responses: impl Write) -> io::Result<()> {
    std::fs::create_dir_all(&config.data)?;
    remove_stale_roots(&config.data);
    affinity::raise_open_files();
    let mut server = None;
    for line in requests.lines() {
        let respond = serde_json::from_str(&line?)
            .map_err(|error| {
                BenchmarkCaseError::Failed(format!("invalid request (agent and generator builds may differ): {error}"))
            })
            .and_then(|request| respond(config, &mut server, request))
            .map_err(|error| RemoteAgentErrorResponse {
                why: error.to_string(),
                is_unavailable: error.is_unavailable(),
            });
        writeln!(responses, "{}", serde_json::to_string(&respond)?)?;
        responses.flush()?;
    }
    Ok(())
}

fn respond(
    config: &AgentConfig,
    server: &mut Option<ServerUnderTest>,
    request: AgentRequest,
) -> Result<Value, BenchmarkCaseError> {
    match (request, server) {
        (AgentRequest::Host { cores }, _) => {
            affinity::pin(&cores)
                .map_err(|error| BenchmarkCaseError::Failed(format!("cannot pin to cores {cores:?}: {error}")))?;
            to_json(HostInfo::detect(&config.data))
        }
        (AgentRequest::Fsync { case, cores }, _) => to_json(measure_fsync(&case, &config.data, &cores)?),
        (AgentRequest::Start { name, cores, streams, stream, fanout, timeout_s }, server @ None) => {
            let started = server.insert(ServerUnderTest::start(&ServerStartRequest {
                scripts: &config.scripts,
                name: &name,
                root: &config.data.join(format!("{}-server", std::process::id())),
                address: config.address,
                cores: &cores,
                streams: &streams,
                stream: &stream,
                fanout,
                timeout_s,
            })?);
            let certificate = started.peer.tls.as_ref().map(std::fs::read_to_string).transpose();
            to_json(RemoteServerStartResponse {
                peer: started.peer.clone(),
                address: started.address,
                greeting_ms: started.greeting_ms,
                certificate: certificate
                    .map_err(|error| BenchmarkCaseError::Io("cannot read the certificate", error))?,
            })
        }
        (AgentRequest::Usage, Some(server)) => to_json(server.usage()),
        (AgentRequest::Memory, Some(server)) => to_json(server.memory()),
        (AgentRequest::IsRunning, Some(server)) => to_json(server.is_running()),
        (AgentRequest::LogTail, Some(server)) => to_json(server.log_tail()),
        _ => Err(BenchmarkCaseError::Failed(
            "unexpected request: an agent starts exactly one server before it accepts queries".to_owned(),
        )),
    }
}

fn to_json(respond: impl Serialize) -> Result<Value, BenchmarkCaseError> {
    serde_json::to_value(respond).map_err(|error| BenchmarkCaseError::Failed(error.to_string()))
}
