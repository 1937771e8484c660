//! One running server: started on its cores, known by its process tree, stopped by its id.

use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::ClientConfig;
use serde_json::Value;

use super::agent::{Agent, AgentError, Question, Started};
use super::probe;
use super::script::{Peer, PeerError};
use super::table::Disk;
use super::task::{Task, TaskError};
use super::usage::{self, Memory, Usage};
use crate::net::tls::{self, TlsError};
use crate::wire::{self, Wire, WireError};
use crate::{affinity, clock};

/// What a server is started with.
#[derive(Debug, Clone)]
pub struct StartRequest<'r> {
    /// Directory of peer scripts, and the name of one.
    pub scripts: &'r Path,
    pub name: &'r str,
    /// Directory for this server alone; emptied first, removed at the end.
    pub root: &'r Path,
    /// Where it listens, on a port that is free.
    pub address: IpAddr,
    pub cores: &'r [usize],
    /// The declaration of the streams, and the name of the one that is used.
    pub streams: &'r Value,
    pub stream: &'r str,
    /// Whether anybody will subscribe.
    pub fanout: bool,
    /// How long it may take to greet, in seconds.
    pub patience_s: f64,
}

/// Why a server is not running.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error("cannot use {0}: {1}")]
    Root(PathBuf, io::Error),
    #[error("cannot listen on {0}: {1}")]
    Address(IpAddr, io::Error),
    #[error("cannot start {0}: {1}")]
    Start(String, io::Error),
    #[error("{name} ended at once ({status}); its log ends with: {log}")]
    Ended { name: String, status: String, log: String },
    #[error("{name} does not greet: {error}; its log ends with: {log}")]
    Silent { name: String, error: String, log: String },
    #[error(transparent)]
    Task(#[from] TaskError),
    #[error("{0} refused to be prepared: {1}")]
    Prepare(String, WireError),
    #[error("{0}: {1}")]
    Tls(String, TlsError),
    #[error(transparent)]
    Agent(#[from] AgentError),
}

/// Seconds in which a command between two starts must be through.
const TASK_S: f64 = 600.0;

/// A running server.
pub struct Server {
    pub peer: Peer,
    pub address: SocketAddr,
    /// From exec to the first greeting, in milliseconds.
    pub greeting_ms: f64,
    process: Process,
    tls: Option<Arc<ClientConfig>>,
    root: PathBuf,
    fanout: bool,
    name: String,
    /// Whether another one goes on with the root.
    succeeded: bool,
}

/// Who has started a server.
enum Process {
    /// This program, on these cores.
    Own(Child, Vec<usize>),
    /// An agent on another machine.
    Elsewhere(Agent),
}

impl Server {
    /// Starts a server and waits for its first greeting.
    ///
    /// # Errors
    /// When it cannot be started or does not greet in time.
    pub fn start(request: &StartRequest<'_>) -> Result<Self, ServerError> {
        let fail = |error| ServerError::Root(request.root.to_owned(), error);
        empty_root(request.root).map_err(fail)?;
        Self::start_on(request).inspect_err(|_| {
            let _ = fs::remove_dir_all(request.root);
        })
    }

    /// As [`Server::start`], on the machine of an agent, which has scripts, a root and an address of its own.
    ///
    /// # Errors
    /// As [`Server::start`], and when the agent does not answer.
    pub fn start_by(agent: Agent, request: &StartRequest<'_>) -> Result<Self, ServerError> {
        let StartRequest { name, fanout, patience_s, .. } = *request;
        let Started { peer, address, greeting_ms, certificate } = agent.ask(&Question::Start {
            name: name.to_owned(),
            cores: request.cores.to_vec(),
            streams: request.streams.clone(),
            stream: request.stream.to_owned(),
            fanout,
            patience_s,
        })?;
        let tls = peer.tls.as_deref().zip(certificate).map(|(file, pem)| tls::client_of(file, pem.as_bytes()));
        let tls = tls.transpose().map_err(|error| ServerError::Tls(name.to_owned(), error))?;
        let (process, name, root) = (Process::Elsewhere(agent), name.to_owned(), request.root.to_owned());
        Ok(Self { peer, address, greeting_ms, process, tls, root, fanout, name, succeeded: false })
    }

    /// Stops it, has commands run on its root, and starts it again there.
    ///
    /// # Errors
    /// As [`Server::start`], and when the command fails.
    pub fn again(
        mut self,
        request: &StartRequest<'_>,
        between: impl FnOnce(&Task<'_>) -> Result<(), TaskError>,
    ) -> Result<Self, ServerError> {
        self.stop();
        let StartRequest { scripts, name, root, cores, .. } = *request;
        between(&Task { scripts, name, root, cores, patience_s: TASK_S })?;
        let next = Self::start_on(request)?;
        self.succeeded = true;
        Ok(next)
    }

    /// Starts a server on what is in its root.
    fn start_on(request: &StartRequest<'_>) -> Result<Self, ServerError> {
        let fail = |error| ServerError::Root(request.root.to_owned(), error);
        let data = request.root.join("data").canonicalize().map_err(fail)?;
        let streams = request.root.join("streams.json");
        fs::write(&streams, request.streams.to_string()).map_err(fail)?;
        let address = free_port(request.address)?;
        let cores = request.cores.iter().map(usize::to_string).collect::<Vec<_>>().join(",");
        let peer = Peer::prepare(request.scripts, request.name, &data, address, &cores, &streams)?;
        Self::launch(peer, address, request)
    }

    /// As [`Server::start`], for a program that needs no script.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub fn start_builtin(
        name: &str,
        root: &Path,
        cores: &[usize],
        stream: &str,
        describe: impl FnOnce(u16) -> Peer,
    ) -> Result<Self, ServerError> {
        let fail = |error| ServerError::Root(root.to_owned(), error);
        empty_root(root).map_err(fail)?;
        let (scripts, streams, address) = (Path::new(""), &Value::Null, Ipv4Addr::LOCALHOST.into());
        let request =
            StartRequest { scripts, name, root, address, cores, streams, stream, fanout: true, patience_s: 10.0 };
        let address = free_port(address)?;
        Self::launch(describe(address.port()), address, &request)
    }

    fn launch(peer: Peer, address: SocketAddr, request: &StartRequest<'_>) -> Result<Self, ServerError> {
        let fail = |error| ServerError::Root(request.root.to_owned(), error);
        let tls = peer.tls.as_deref().map(tls::client).transpose();
        let tls = tls.map_err(|error| ServerError::Tls(request.name.to_owned(), error))?;
        let log = File::create(request.root.join("server.log")).map_err(fail)?;
        let errors = log.try_clone().map_err(fail)?;
        let Some((program, arguments)) = peer.argv.split_first() else {
            return Err(ServerError::Start(request.name.to_owned(), io::Error::other("an empty command")));
        };
        let mut command = Command::new(program);
        command.args(arguments).envs(&peer.env).stdin(Stdio::null()).stdout(log).stderr(errors);
        affinity::pin_child(&mut command, request.cores);
        let started = clock::now_ns();
        let child = command.spawn().map_err(|error| ServerError::Start(program.clone(), error))?;
        let mut server = Self {
            peer,
            address,
            greeting_ms: 0.0,
            process: Process::Own(child, request.cores.to_vec()),
            tls,
            root: request.root.to_owned(),
            fanout: request.fanout,
            name: request.name.to_owned(),
            succeeded: false,
        };
        server.wait_for_greeting(request)?;
        server.greeting_ms = (clock::now_ns() - started) as f64 / 1e6;
        let wire = server.wire();
        let names = request.streams["streams"].as_array().into_iter().flatten();
        for name in names.filter_map(|stream| stream["name"].as_str()) {
            wire.prepare(address, name).map_err(|error| ServerError::Prepare(request.name.to_owned(), error))?;
        }
        Ok(server)
    }

    /// The name of its script.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its directory, with its data in `data`.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// What it has on the disk now.
    #[must_use]
    pub fn disk(&self) -> Disk {
        Disk::of(&self.root.join("data"), self.peer.table.as_deref())
    }

    /// Its protocol.
    #[must_use]
    pub fn wire(&self) -> Box<dyn Wire> {
        wire::of(self.peer.wire, self.address, self.fanout)
    }

    /// How connections to it are encrypted, if they are.
    #[must_use]
    pub fn tls(&self) -> Option<Arc<ClientConfig>> {
        self.tls.clone()
    }

    /// The processes that it consists of now, on this machine.
    #[must_use]
    pub fn processes(&self) -> Vec<u32> {
        match &self.process {
            Process::Own(child, _) => usage::tree(child.id()),
            Process::Elsewhere(_) => Vec::new(),
        }
    }

    /// CPU time it has used so far; none if it has ended.
    #[must_use]
    pub fn usage(&self) -> Usage {
        match &self.process {
            Process::Own(child, cores) => Usage::of_tree(child.id(), cores),
            Process::Elsewhere(agent) => agent.ask(&Question::Usage).unwrap_or_default(),
        }
    }

    /// Memory it holds now.
    #[must_use]
    pub fn memory(&self) -> Memory {
        match &self.process {
            Process::Own(child, _) => Memory::of_tree(child.id()),
            Process::Elsewhere(agent) => agent.ask(&Question::Memory).unwrap_or_default(),
        }
    }

    /// Whether it is still running. It ends with its agent.
    pub fn is_running(&mut self) -> bool {
        match &mut self.process {
            Process::Own(child, _) => matches!(child.try_wait(), Ok(None)),
            Process::Elsewhere(agent) => agent.ask(&Question::IsRunning).unwrap_or(false),
        }
    }

    /// The end of what it wrote to its log.
    #[must_use]
    pub fn log_tail(&self) -> String {
        if let Process::Elsewhere(agent) = &self.process {
            return agent.ask(&Question::LogTail).unwrap_or_else(|error| error.to_string());
        }
        let text = fs::read(self.root.join("server.log")).unwrap_or_default();
        let tail = &text[text.len().saturating_sub(600)..];
        String::from_utf8_lossy(tail).trim().replace('\n', " | ")
    }

    fn wait_for_greeting(&mut self, request: &StartRequest<'_>) -> Result<(), ServerError> {
        let wire = self.wire();
        let ask = wire.probe(request.stream);
        let until = Instant::now() + Duration::from_secs_f64(request.patience_s);
        loop {
            let error = match probe::greet(&*wire, self.address, self.tls.as_ref(), &ask, Duration::from_secs(5)) {
                Ok(()) => return Ok(()),
                Err(error) => error.to_string(),
            };
            let name = request.name.to_owned();
            if let Process::Own(child, _) = &mut self.process
                && let Ok(Some(status)) = child.try_wait()
            {
                return Err(ServerError::Ended { name, status: status.to_string(), log: self.log_tail() });
            }
            if Instant::now() > until {
                return Err(ServerError::Silent { name, error, log: self.log_tail() });
            }
            std::thread::sleep(Duration::from_micros(500));
        }
    }

    /// Ends it, if it is on this machine. Its root stays until it is dropped.
    pub fn stop(&mut self) {
        let Process::Own(child, _) = &mut self.process else { return };
        if let Ok(pid) = libc::pid_t::try_from(child.id())
            && matches!(child.try_wait(), Ok(None))
        {
            // SAFETY: the child has not been waited for, so the id is still its own.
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

impl Drop for Server {
    fn drop(&mut self) {
        self.stop();
        if !self.succeeded && matches!(self.process, Process::Own(..)) {
            let _ = fs::remove_dir_all(&self.root);
        }
    }
}

/// An empty folder with room for a log; returns the data folder in it.
pub(super) fn empty_root(root: &Path) -> io::Result<PathBuf> {
    if root.exists() {
        fs::remove_dir_all(root)?;
    }
    let data = root.join("data");
    fs::create_dir_all(&data)?;
    data.canonicalize()
}

/// Deletes the roots that interrupted runs have left in `data`: folders named after a process that is gone, with a server's files.
pub fn clear_leftovers(data: &Path) {
    for entry in fs::read_dir(data).into_iter().flatten().flatten() {
        let pid = entry.file_name().to_str().and_then(|name| name.split_once('-')?.0.parse::<u32>().ok());
        let is_root = ["data", "streams.json", "server.log"].iter().all(|name| entry.path().join(name).exists());
        if is_root && pid.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

fn free_port(address: IpAddr) -> Result<SocketAddr, ServerError> {
    TcpListener::bind((address, 0))
        .and_then(|free| free.local_addr())
        .map_err(|error| ServerError::Address(address, error))
}
