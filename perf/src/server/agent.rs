//! Client for `streamcast-perf agent`, which runs servers on another machine.
//!
//! Requests and responses are JSON lines on the agent's standard input and output, so any remote shell works as the
//! transport and the agent opens no port.

use std::cell::RefCell;
use std::io::{self, BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Child, ChildStdout, Command, Stdio};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::peer::ServerLaunchSpec;
use crate::scenario::FsyncBenchmark;

/// A request from the generator to the agent. An agent runs at most one server and stops it at end of input.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum AgentRequest {
    /// Asks the remote benchmark agent to check that the CPU `cores` exist and to describe its machine as a
    /// [`HostInfo`](crate::host::HostInfo).
    Host { cores: Vec<usize> },
    /// Runs an `fsync` case and returns its [`BenchmarkCaseResult`](crate::results::BenchmarkCaseResult).
    Fsync { case: FsyncBenchmark, cores: Vec<usize> },
    /// Starts a server and returns a [`RemoteServerStartResponse`]. The fields match
    /// [`ServerStartRequest`](super::ServerStartRequest).
    Start { name: String, cores: Vec<usize>, streams: Value, stream: String, fanout: bool, timeout_s: f64 },
    /// Returns the server's [`CpuUsage`](super::CpuUsage).
    Usage,
    /// Returns the server's [`MemoryUsage`](super::MemoryUsage).
    Memory,
    /// Returns whether the server process is running.
    IsRunning,
    /// Returns the end of the server's log output.
    LogTail,
}

/// The remote benchmark agent's response after it has started a server under test.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RemoteServerStartResponse {
    pub peer: ServerLaunchSpec,
    pub address: SocketAddr,
    /// Server startup time in milliseconds, from exec until it first greeted a client, as measured on the remote
    /// machine.
    pub greeting_ms: f64,
    /// Contents of the server's PEM certificate file, if it uses TLS.
    pub certificate: Option<String>,
}

/// An error response from the remote agent.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{why}")]
pub struct RemoteAgentErrorResponse {
    /// Error message sent by the remote benchmark agent.
    pub why: String,
    /// Whether the server under test is not installed on the remote machine or does not support the request.
    pub is_unavailable: bool,
}

/// Error starting or communicating with the remote agent.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The shell for the agent command could not be spawned.
    #[error("cannot run the agent `{0}`: {1}")]
    Run(String, io::Error),
    /// Error: the remote benchmark agent exited without responding.
    #[error("the agent `{0}` exited without a response; it must run `streamcast-perf agent` on the server's machine")]
    Ended(String),
    /// Error: the remote benchmark agent printed a line that is not a valid response.
    #[error(
        "the agent `{command}` printed `{line}`; expected only responses from a `streamcast-perf agent` of this build"
    )]
    InvalidResponse {
        /// Shell command that started the agent.
        command: String,
        /// First 200 characters of the remote agent's output line that could not be parsed as a response.
        line: String,
    },
    /// The remote benchmark agent answered the request with an error.
    #[error("on the server's machine: {0}")]
    Refused(#[from] RemoteAgentErrorResponse),
}

/// Handle to an agent process, usually running on another machine through ssh.
pub struct AgentClient {
    command: String,
    child: Child,
    responses: RefCell<BufReader<ChildStdout>>,
}

impl AgentClient {
    /// Starts the agent by running `command` with `sh -c`.
    ///
    /// # Errors
    ///
    /// Fails if the shell cannot be spawned. A failure of `command` itself is detected on the first request.
    pub fn run(command: &str) -> Result<Self, AgentError> {
        let shell = Command::new("sh").args(["-c", command]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = shell.map_err(|error| AgentError::Run(command.to_owned(), error))?;
        // panics: never; stdout was configured as a pipe above.
        let responses = RefCell::new(BufReader::new(child.stdout.take().expect("a pipe")));
        Ok(Self { command: command.to_owned(), child, responses })
    }

    /// Sends a request and blocks until the response arrives.
    ///
    /// # Errors
    ///
    /// Fails if the agent has exited, sends an invalid response or reports an error.
    pub(crate) fn send_request<T: DeserializeOwned>(&self, request: &AgentRequest) -> Result<T, AgentError> {
        if let (Some(mut input), Ok(line)) = (self.child.stdin.as_ref(), serde_json::to_string(request)) {
            // Ignore a broken pipe: if the agent has exited, its output gives the more useful error.
            let _ = input.write_all((line + "\n").as_bytes());
        }
        let mut line = String::new();
        if !matches!(self.responses.borrow_mut().read_line(&mut line), Ok(1..)) {
            return Err(AgentError::Ended(self.command.clone()));
        }
        let response: Result<T, RemoteAgentErrorResponse> = serde_json::from_str(&line).map_err(|_| {
            AgentError::InvalidResponse { command: self.command.clone(), line: line.trim().chars().take(200).collect() }
        })?;
        Ok(response?)
    }
}

impl Drop for AgentClient {
    /// `wait` closes the agent's standard input, which makes it stop its server before the next one starts.
    fn drop(&mut self) {
        let _ = self.child.wait();
    }
}
