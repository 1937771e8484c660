//! Lifecycle of a server under test: start pinned to its cores, read resource usage, stop.

use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::ClientConfig;
use serde_json::Value;

use super::agent::{AgentClient, AgentError, AgentRequest, RemoteServerStartResponse};
use super::offline_command::{OfflineCommand, OfflineCommandError};
use super::peer::{ServerLaunchSpec, ServerSetupScriptError};
use super::probe;
use super::table::DiskUsage;
use super::usage::{self, CpuUsage, MemoryUsage};
use crate::net::tls::{self, TlsError};
use crate::wire::{self, ClientConnectionError, StreamcastProtocol, WireProtocol};
use crate::{affinity, clock};

/// Parameters for starting a server under test.
#[derive(Debug, Clone)]
pub struct ServerStartRequest<'r> {
    /// Directory of the scripts that configure each server under test.
    pub scripts: &'r Path,
    /// Name of the server under test, which is also the name of its setup script.
    pub name: &'r str,
    /// Working directory of this server. It is emptied on start and removed on drop.
    pub root: &'r Path,
    /// IP address to listen on; a free port is chosen automatically.
    pub address: IpAddr,
    /// Cores to pin the server to.
    pub cores: &'r [usize],
    /// Stream declarations, written to `streams.json` for the script that configures the server.
    pub streams: &'r Value,
    /// Name of the stream that the readiness probe connects to.
    pub stream: &'r str,
    /// Whether the benchmark has subscribers. If not, a Redis server is asked only to store rows (XADD), not to deliver
    /// them (PUBLISH).
    pub fanout: bool,
    /// Timeout in seconds for the first greeting.
    pub timeout_s: f64,
}

/// Error starting a server under test.
#[derive(Debug, thiserror::Error)]
pub enum ServerStartError {
    /// Error: the server's setup script failed or reported the server as unavailable.
    #[error(transparent)]
    Peer(#[from] ServerSetupScriptError),
    /// Error: the server's working directory could not be set up.
    #[error("cannot use {0}: {1}")]
    Root(PathBuf, io::Error),
    /// Error: no free port for the server could be bound on this IP address.
    #[error("cannot listen on {0}: {1}")]
    Address(IpAddr, io::Error),
    /// Error: the server program could not be spawned.
    #[error("cannot start {0}: {1}")]
    Start(String, io::Error),
    /// Error: the server exited during startup, before it greeted a client.
    #[error("{name} exited during startup ({status}); log tail: {log}")]
    Ended {
        /// Name of the server under test.
        name: String,
        /// Exit status of the server process.
        status: String,
        /// Last part of the server's log output, included in the error message.
        log: String,
    },
    /// Error: the server did not greet a client within the startup timeout.
    #[error("{name} sent no greeting: {error}; log tail: {log}")]
    NoGreeting {
        /// Name of the server under test.
        name: String,
        /// Error from the last attempt to connect to the starting server.
        error: String,
        /// Last part of the server's log output, included in the error message.
        log: String,
    },
    /// Error: a command that ran on the data root while the server was stopped for a restart failed.
    #[error(transparent)]
    OfflineCommand(#[from] OfflineCommandError),
    /// Error: the benchmark's stream could not be created on the running server.
    #[error("cannot create the stream on {0}: {1}")]
    Prepare(String, ClientConnectionError),
    /// Error: the server's TLS certificate could not be loaded.
    #[error("{0}: {1}")]
    Tls(String, TlsError),
    /// Error: the benchmark agent that runs the server on another machine failed or reported an error.
    #[error(transparent)]
    Agent(#[from] AgentError),
}

/// Timeout in seconds for an offline command run during a restart.
const COMMAND_TIMEOUT_S: f64 = 600.0;

/// A running server being benchmarked. Dropping it stops the server and deletes its data.
pub struct ServerUnderTest {
    pub(crate) peer: ServerLaunchSpec,
    /// Address that the server listens on.
    pub address: SocketAddr,
    /// Server startup time in milliseconds, from exec until it first greeted a client.
    pub greeting_ms: f64,
    process: ServerProcess,
    tls: Option<Arc<ClientConfig>>,
    root: PathBuf,
    fanout: bool,
    name: String,
    /// Whether a restarted server has taken over the directory, in which case drop must not delete it.
    root_reused: bool,
}

/// Handle to a server process that is either local or managed by a remote agent.
enum ServerProcess {
    /// The server runs locally. Holds its child process and the CPU cores it is pinned to.
    Local(Child, Vec<usize>),
    /// The server runs on another machine, controlled through the benchmark agent there.
    Remote(AgentClient),
}

impl ServerUnderTest {
    /// Starts a server on an empty data root and waits for its first greeting.
    ///
    /// # Errors
    ///
    /// Fails if the server cannot be started or does not greet within the timeout.
    pub(crate) fn start(request: &ServerStartRequest<'_>) -> Result<Self, ServerStartError> {
        let fail = |error| ServerStartError::Root(request.root.to_owned(), error);
        empty_root(request.root).map_err(fail)?;
        Self::start_on(request).inspect_err(|_| {
            let _ = fs::remove_dir_all(request.root);
        })
    }

    /// Starts a server through `agent` and waits for its first greeting. The agent uses its own scripts, data directory
    /// and address.
    ///
    /// # Errors
    ///
    /// Fails if the server does not start or the agent does not respond.
    pub fn start_remote(agent: AgentClient, request: &ServerStartRequest<'_>) -> Result<Self, ServerStartError> {
        let ServerStartRequest { name, fanout, timeout_s, .. } = *request;
        let RemoteServerStartResponse { peer, address, greeting_ms, certificate } =
            agent.send_request(&AgentRequest::Start {
                name: name.to_owned(),
                cores: request.cores.to_vec(),
                streams: request.streams.clone(),
                stream: request.stream.to_owned(),
                fanout,
                timeout_s,
            })?;
        let tls = peer.tls.as_deref().zip(certificate).map(|(file, pem)| tls::client_from_pem(file, pem.as_bytes()));
        let tls = tls.transpose().map_err(|error| ServerStartError::Tls(name.to_owned(), error))?;
        let (process, name, root) = (ServerProcess::Remote(agent), name.to_owned(), request.root.to_owned());
        Ok(Self { peer, address, greeting_ms, process, tls, root, fanout, name, root_reused: false })
    }

    /// Stops the server, calls `between` to run offline commands on its data root, and restarts it.
    ///
    /// # Errors
    ///
    /// Fails if a command or the restart fails.
    pub(crate) fn restart_with(
        mut self,
        request: &ServerStartRequest<'_>,
        between: impl FnOnce(&OfflineCommand<'_>) -> Result<(), OfflineCommandError>,
    ) -> Result<Self, ServerStartError> {
        self.stop();
        let ServerStartRequest { scripts, name, root, cores, .. } = *request;
        between(&OfflineCommand { scripts, name, root, cores, timeout_s: COMMAND_TIMEOUT_S })?;
        let next = Self::start_on(request)?;
        self.root_reused = true;
        Ok(next)
    }

    /// Starts a server on the existing contents of its data root.
    fn start_on(request: &ServerStartRequest<'_>) -> Result<Self, ServerStartError> {
        let fail = |error| ServerStartError::Root(request.root.to_owned(), error);
        let data = request.root.join("data").canonicalize().map_err(fail)?;
        let streams = request.root.join("streams.json");
        fs::write(&streams, request.streams.to_string()).map_err(fail)?;
        let address = free_port(request.address)?;
        let cores = request.cores.iter().map(usize::to_string).collect::<Vec<_>>().join(",");
        let peer = ServerLaunchSpec::prepare(request.scripts, request.name, &data, address, &cores, &streams)?;
        let address = peer.shared.as_ref().map_or(address, |shared| shared.address);
        Self::launch(peer, address, request)
    }

    /// Like [`ServerUnderTest::start`], for a built-in program that has no setup script.
    ///
    /// # Errors
    ///
    /// Fails if the program cannot be started or does not greet within 10 s.
    pub(crate) fn start_builtin(
        name: &str,
        root: &Path,
        cores: &[usize],
        stream: &str,
        describe: impl FnOnce(u16) -> ServerLaunchSpec,
    ) -> Result<Self, ServerStartError> {
        let fail = |error| ServerStartError::Root(root.to_owned(), error);
        empty_root(root).map_err(fail)?;
        let (scripts, streams, address) = (Path::new(""), &Value::Null, Ipv4Addr::LOCALHOST.into());
        let request =
            ServerStartRequest { scripts, name, root, address, cores, streams, stream, fanout: true, timeout_s: 10.0 };
        let address = free_port(address)?;
        Self::launch(describe(address.port()), address, &request)
    }

    fn launch(
        peer: ServerLaunchSpec,
        address: SocketAddr,
        request: &ServerStartRequest<'_>,
    ) -> Result<Self, ServerStartError> {
        let fail = |error| ServerStartError::Root(request.root.to_owned(), error);
        let tls = peer.tls.as_deref().map(tls::client).transpose();
        let tls = tls.map_err(|error| ServerStartError::Tls(request.name.to_owned(), error))?;
        let log = File::create(request.root.join("server.log")).map_err(fail)?;
        let errors = log.try_clone().map_err(fail)?;
        let Some((program, arguments)) = peer.argv.split_first() else {
            return Err(ServerStartError::Start(request.name.to_owned(), io::Error::other("empty command line")));
        };
        let mut command = Command::new(program);
        command.args(arguments).envs(&peer.env).stdin(Stdio::null()).stdout(log).stderr(errors);
        affinity::pin_child(&mut command, request.cores);
        let started = clock::now_ns();
        let child = command.spawn().map_err(|error| ServerStartError::Start(program.clone(), error))?;
        let mut server = Self {
            peer,
            address,
            greeting_ms: 0.0,
            process: ServerProcess::Local(child, request.cores.to_vec()),
            tls,
            root: request.root.to_owned(),
            fanout: request.fanout,
            name: request.name.to_owned(),
            root_reused: false,
        };
        server.wait_for_greeting(request)?;
        server.greeting_ms = (clock::now_ns() - started) as f64 / 1e6;
        let wire = server.wire();
        let names = request.streams["streams"].as_array().into_iter().flatten();
        for name in names.filter_map(|stream| stream["name"].as_str()) {
            wire.prepare(address, name).map_err(|error| ServerStartError::Prepare(request.name.to_owned(), error))?;
        }
        Ok(server)
    }

    /// Returns the name of the server under test.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the server's working directory; the data root is its `data` subdirectory.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the server's current disk usage.
    #[must_use]
    pub(crate) fn disk(&self) -> DiskUsage {
        DiskUsage::of(&self.root.join("data"), self.peer.table.as_deref())
    }

    /// Returns a client implementation of the server's protocol.
    #[must_use]
    pub(crate) fn wire(&self) -> Box<dyn WireProtocol> {
        match &self.peer.shared {
            Some(shared) => Box::new(StreamcastProtocol::new(self.address).with_stream_prefix(&shared.stream_prefix)),
            None => wire::protocol_for(self.peer.wire, self.address, self.fanout),
        }
    }

    /// Returns the TLS client configuration, if the server uses TLS.
    #[must_use]
    pub(crate) fn tls(&self) -> Option<Arc<ClientConfig>> {
        self.tls.clone()
    }

    /// Returns the ids of the server's process tree; empty for a remote server.
    #[must_use]
    pub fn processes(&self) -> Vec<u32> {
        match &self.process {
            ServerProcess::Local(child, _) => usage::tree(child.id()),
            ServerProcess::Remote(_) => Vec::new(),
        }
    }

    /// Returns the server's cumulative CPU usage.
    #[must_use]
    pub fn usage(&self) -> CpuUsage {
        match &self.process {
            ServerProcess::Local(child, cores) => CpuUsage::for_process_tree(child.id(), cores),
            ServerProcess::Remote(agent) => agent.send_request(&AgentRequest::Usage).unwrap_or_default(),
        }
    }

    /// Returns the server's current memory usage.
    #[must_use]
    pub fn memory(&self) -> MemoryUsage {
        match &self.process {
            ServerProcess::Local(child, _) => MemoryUsage::for_process_tree(child.id()),
            ServerProcess::Remote(agent) => agent.send_request(&AgentRequest::Memory).unwrap_or_default(),
        }
    }

    /// Whether the server process is running. A remote server counts as stopped if its agent does not respond.
    pub fn is_running(&mut self) -> bool {
        match &mut self.process {
            ServerProcess::Local(child, _) => matches!(child.try_wait(), Ok(None)),
            ServerProcess::Remote(agent) => agent.send_request(&AgentRequest::IsRunning).unwrap_or(false),
        }
    }

    /// Returns the last 600 bytes of the server's output, on one line.
    #[must_use]
    pub fn log_tail(&self) -> String {
        if let ServerProcess::Remote(agent) = &self.process {
            return agent.send_request(&AgentRequest::LogTail).unwrap_or_else(|error| error.to_string());
        }
        let text = fs::read(self.root.join("server.log")).unwrap_or_default();
        let tail = &text[text.len().saturating_sub(600)..];
        String::from_utf8_lossy(tail).trim().replace('\n', " | ")
    }

    fn wait_for_greeting(&mut self, request: &ServerStartRequest<'_>) -> Result<(), ServerStartError> {
        let wire = self.wire();
        let probe_request = wire.probe(request.stream);
        let until = Instant::now() + Duration::from_secs_f64(request.timeout_s);
        loop {
            let error =
                match probe::greet(&*wire, self.address, self.tls.as_ref(), &probe_request, Duration::from_secs(5)) {
                    Ok(()) => return Ok(()),
                    Err(error) => error.to_string(),
                };
            let name = request.name.to_owned();
            if let ServerProcess::Local(child, _) = &mut self.process
                && let Ok(Some(status)) = child.try_wait()
            {
                return Err(ServerStartError::Ended { name, status: status.to_string(), log: self.log_tail() });
            }
            if Instant::now() > until {
                return Err(ServerStartError::NoGreeting { name, error, log: self.log_tail() });
            }
            std::thread::sleep(Duration::from_micros(500));
        }
    }

    /// Stops a local server with SIGTERM, then SIGKILL after 15 s. Its directory is kept until drop.
    pub fn stop(&mut self) {
        let ServerProcess::Local(child, _) = &mut self.process else { return };
        if let Ok(pid) = libc::pid_t::try_from(child.id())
            && matches!(child.try_wait(), Ok(None))
        {
            // SAFETY: `kill` accesses no memory. The child has not been reaped, so its pid cannot have been reused.
            unsafe { libc::kill(pid, libc::SIGTERM) };
            let until = Instant::now() + Duration::from_secs(15);
            while Instant::now() < until && matches!(child.try_wait(), Ok(None)) {
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        let _ = child.kill();
        let _ = child.wait();
    }
}

impl Drop for ServerUnderTest {
    fn drop(&mut self) {
        self.stop();
        if !self.root_reused && matches!(self.process, ServerProcess::Local(..)) {
            let _ = fs::remove_dir_all(&self.root);
        }
    }
}

/// Recreates `root` with an empty `data` subdirectory and returns that subdirectory's canonical path.
pub(super) fn empty_root(root: &Path) -> io::Result<PathBuf> {
    if root.exists() {
        fs::remove_dir_all(root)?;
    }
    let data = root.join("data");
    fs::create_dir_all(&data)?;
    data.canonicalize()
}

/// Deletes server directories in `data` left by interrupted runs, recognized by their files and the pid of an exited
/// process in their name.
pub(crate) fn remove_stale_roots(data: &Path) {
    for entry in fs::read_dir(data).into_iter().flatten().flatten() {
        let pid = entry.file_name().to_str().and_then(|name| name.split_once('-')?.0.parse::<u32>().ok());
        let is_root = ["data", "streams.json", "server.log"].iter().all(|name| entry.path().join(name).exists());
        if is_root && pid.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

fn free_port(address: IpAddr) -> Result<SocketAddr, ServerStartError> {
    TcpListener::bind((address, 0))
        .and_then(|free| free.local_addr())
        .map_err(|error| ServerStartError::Address(address, error))
}
