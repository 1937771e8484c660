//! Case dispatch, and helpers shared by all case kinds for starting servers and opening connections.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::{disturb, fanout, floor, fsync, idle, ingest, ladder, maintenance, open, publish, replay, steady};
use crate::load::{
    ConnectionRole, ExpectedOffsetOrder, LoadDriver, LoadDriverError, LoadDriverSettings, PendingConnection,
    SubscriberGroup,
};
use crate::results::{BenchmarkCaseResult, BenchmarkRunSettings};
use crate::row::RowWriter;
use crate::scenario::{BenchmarkCase, BenchmarkScenario, MaintenanceConfigOverrides, STREAM};
use crate::server::{
    AgentClient, AgentError, MetricsError, OfflineCommand, OfflineCommandError, ServerSetupScriptError,
    ServerStartError, ServerStartRequest, ServerUnderTest,
};
use crate::wire::{ClientConnectionError, ConnectRequest};

/// Options for running benchmarks: the script and data directories, the optional remote agent that hosts the servers,
/// and CPU pinning.
#[derive(Debug, Clone)]
pub(crate) struct BenchmarkRunnerOptions {
    /// Directory of the scripts that configure each server under test.
    pub scripts: PathBuf,
    /// Parent directory of the data roots, on the filesystem under test.
    pub data: PathBuf,
    /// Shell command, typically ssh, that starts the benchmark agent on the machine that hosts the servers under test.
    /// They run locally if `None`.
    pub agent: Option<String>,
    pub run: BenchmarkRunSettings,
}

/// Error that prevented a case from being measured.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BenchmarkCaseError {
    #[error(transparent)]
    Server(#[from] ServerStartError),
    #[error(transparent)]
    OfflineCommand(#[from] OfflineCommandError),
    #[error(transparent)]
    Load(#[from] LoadDriverError),
    #[error(transparent)]
    Wire(#[from] ClientConnectionError),
    #[error(transparent)]
    Metrics(#[from] MetricsError),
    #[error(transparent)]
    Agent(#[from] AgentError),
    /// Error: the server under test or the benchmark setup does not support the benchmark case.
    #[error("{0}")]
    Unsupported(String),
    #[error("{0}")]
    Failed(String),
    #[error("{0}: {1}")]
    Io(&'static str, std::io::Error),
}

impl BenchmarkCaseError {
    /// Whether the server under test is not installed or does not support the benchmark case, as opposed to having
    /// failed.
    #[must_use]
    pub(crate) fn is_unavailable(&self) -> bool {
        if let Self::Server(ServerStartError::Agent(AgentError::Refused(refusal))) = self {
            return refusal.is_unavailable;
        }
        matches!(
            self,
            Self::Unsupported(_)
                | Self::Server(
                    ServerStartError::Peer(ServerSetupScriptError::Unavailable(_))
                        | ServerStartError::OfflineCommand(OfflineCommandError::Peer(
                            ServerSetupScriptError::Unavailable(_)
                        ))
                )
                | Self::OfflineCommand(OfflineCommandError::Peer(ServerSetupScriptError::Unavailable(_)))
        )
    }
}

/// Runs the cases of one scenario.
pub(crate) struct BenchmarkCaseRunner<'b> {
    pub scenario: &'b BenchmarkScenario,
    pub options: &'b BenchmarkRunnerOptions,
    pub(super) writer: RowWriter,
}

/// Name of the stream that the idle subscribers of an `idle` case connect to. It receives no rows.
pub(super) const IDLE_STREAM: &str = "quiet";

/// Name of the stream with maintenance disabled, which is the baseline when measuring the effect of maintenance on
/// latency.
pub(super) const UNMAINTAINED_STREAM: &str = "still";

/// Timeout for opening a batch of connections, in seconds.
pub(super) const CONNECT_TIMEOUT_S: f64 = 60.0;

/// Timeout from starting a server to its first greeting, in seconds.
const START_TIMEOUT_S: f64 = 60.0;

impl<'b> BenchmarkCaseRunner<'b> {
    /// Creates a runner for a validated scenario.
    ///
    /// # Errors
    ///
    /// Fails if the scenario's columns are invalid.
    pub(crate) fn new(
        scenario: &'b BenchmarkScenario,
        options: &'b BenchmarkRunnerOptions,
    ) -> Result<Self, BenchmarkCaseError> {
        let writer =
            RowWriter::new(&scenario.columns).map_err(|error| BenchmarkCaseError::Failed(error.to_string()))?;
        Ok(Self { scenario, options, writer })
    }

    /// Runs one benchmark case on the server named `peer`.
    ///
    /// # Errors
    ///
    /// Fails if no measurement was possible. Non-fatal issues are returned in the result's `problems`.
    pub(crate) fn measure(
        &self,
        case_spec: &BenchmarkCase,
        peer: &str,
    ) -> Result<BenchmarkCaseResult, BenchmarkCaseError> {
        if self.options.agent.is_some() && needs_one_machine(case_spec) {
            return Err(BenchmarkCaseError::Unsupported(
                "this case needs server and generator on one machine".to_owned(),
            ));
        }
        match case_spec {
            BenchmarkCase::Fanout(case) => fanout::measure(self, case, peer),
            BenchmarkCase::Ladder(case) => ladder::measure(self, case, peer),
            BenchmarkCase::Publish(case) => publish::measure(self, case, peer),
            BenchmarkCase::Replay(case) => replay::measure(self, case, peer),
            BenchmarkCase::Idle(case) => idle::measure(self, case, peer),
            BenchmarkCase::Disturb(case) => disturb::measure(self, case, peer),
            BenchmarkCase::Moving(case) => maintenance::measure(self, case, peer),
            BenchmarkCase::Floor(case) => floor::measure(self, case, peer),
            BenchmarkCase::Fsync(case) => fsync::measure(self, case, peer),
            BenchmarkCase::Ingest(case) => ingest::measure(self, case, peer),
            BenchmarkCase::Steady(case) => steady::measure(self, case, peer),
            BenchmarkCase::Open(case) => open::measure(self, case, peer),
        }
    }

    /// Applies `--time-scale` to a duration in seconds.
    pub(super) fn seconds(&self, seconds: f64) -> f64 {
        seconds * self.options.run.time_scale
    }

    /// Returns the working directory for the server under test named `peer`. The directory's name starts with the load
    /// generator's pid.
    pub(super) fn root(&self, peer: &str) -> PathBuf {
        self.options.data.join(format!("{}-{peer}", std::process::id()))
    }

    /// Builds the stream declarations (`streams.json`) for the scripts that configure the servers under test.
    pub(super) fn streams(&self, lake: Option<&MaintenanceConfigOverrides>) -> Value {
        let mut streams = self.scenario.stream_file(&self.writer.schema(), lake);
        let has = |kind: fn(&BenchmarkCase) -> bool| self.scenario.cases.iter().any(kind);
        if let Some(list) = streams["streams"].as_array_mut() {
            if has(|case| matches!(case, BenchmarkCase::Idle(_))) {
                let mut quiet = list[0].clone();
                quiet["name"] = IDLE_STREAM.into();
                list.push(quiet);
            }
            if has(|case| matches!(case, BenchmarkCase::Moving(_))) {
                let mut still = list[0].clone();
                still["name"] = UNMAINTAINED_STREAM.into();
                still["lake"] = json!({ "maintain": false });
                list.push(still);
            }
        }
        streams
    }

    fn request<'r>(
        &'r self,
        peer: &'r str,
        fanout: bool,
        root: &'r Path,
        streams: &'r Value,
    ) -> ServerStartRequest<'r> {
        ServerStartRequest {
            scripts: &self.options.scripts,
            name: peer,
            root,
            address: Ipv4Addr::LOCALHOST.into(),
            cores: &self.options.run.server_cores,
            streams,
            stream: STREAM,
            fanout,
            timeout_s: START_TIMEOUT_S,
        }
    }

    /// Starts the server under test named `peer` on an empty data root.
    pub(super) fn start(&self, peer: &str, fanout: bool) -> Result<ServerUnderTest, BenchmarkCaseError> {
        self.start_with_lake(peer, fanout, None)
    }

    /// Like [`BenchmarkCaseRunner::start`], but overrides the stream's maintenance settings with `lake`.
    pub(super) fn start_with_lake(
        &self,
        peer: &str,
        fanout: bool,
        lake: Option<&MaintenanceConfigOverrides>,
    ) -> Result<ServerUnderTest, BenchmarkCaseError> {
        let (root, streams) = (self.root(peer), self.streams(lake));
        let request = self.request(peer, fanout, &root, &streams);
        Ok(match &self.options.agent {
            None => ServerUnderTest::start(&request)?,
            Some(command) => ServerUnderTest::start_remote(AgentClient::run(command)?, &request)?,
        })
    }

    /// Stops a server, flushes its journal to Parquet files and restarts it on the same data root.
    pub(super) fn restart_flushed(
        &self,
        server: ServerUnderTest,
        lake: Option<&MaintenanceConfigOverrides>,
    ) -> Result<ServerUnderTest, BenchmarkCaseError> {
        self.restart_with(server, lake, |command| command.run("flush", &[]).map(drop))
    }

    /// Restarts a server on the same data root.
    pub(super) fn restart(
        &self,
        server: ServerUnderTest,
        lake: Option<&MaintenanceConfigOverrides>,
    ) -> Result<ServerUnderTest, BenchmarkCaseError> {
        self.restart_with(server, lake, |_| Ok(()))
    }

    fn restart_with(
        &self,
        server: ServerUnderTest,
        lake: Option<&MaintenanceConfigOverrides>,
        between: impl FnOnce(&OfflineCommand<'_>) -> Result<(), OfflineCommandError>,
    ) -> Result<ServerUnderTest, BenchmarkCaseError> {
        let (name, root, streams) = (server.name().to_owned(), server.root().to_owned(), self.streams(lake));
        Ok(server.restart_with(&self.request(&name, false, &root, &streams), between)?)
    }

    /// Creates a load driver for `server`, with no connections yet.
    pub(super) fn load(&self, server: &ServerUnderTest) -> Result<LoadDriver, BenchmarkCaseError> {
        let settings = LoadDriverSettings {
            address: server.address,
            spin: self.options.run.spin,
            read_bytes: self.options.run.read_bytes,
            parallel: 64,
        };
        let mut load = LoadDriver::new(server.wire(), settings, self.writer.clone())?;
        load.set_tls(server.tls());
        Ok(load)
    }

    /// Opens `count` publisher connections to `stream`.
    pub(super) fn open_publishers(
        &self,
        load: &mut LoadDriver,
        stream: &str,
        count: usize,
    ) -> Result<(), BenchmarkCaseError> {
        let plan = |number: usize| PendingConnection {
            request: ConnectRequest::Publish {
                stream: stream.to_owned(),
                publisher: self.scenario.stream.exactly_once.then(|| format!("perf-{number}")),
            },
            role: ConnectionRole::Publish,
        };
        Ok(load.open((0..count).map(plan), CONNECT_TIMEOUT_S)?)
    }
}

/// Whether a case needs a local server, because it accesses the server's files or shares its clock.
fn needs_one_machine(case_spec: &BenchmarkCase) -> bool {
    match case_spec {
        BenchmarkCase::Fanout(_)
        | BenchmarkCase::Ladder(_)
        | BenchmarkCase::Publish(_)
        | BenchmarkCase::Idle(_)
        | BenchmarkCase::Disturb(_)
        | BenchmarkCase::Fsync(_) => false,
        BenchmarkCase::Replay(case) => case.sealed,
        BenchmarkCase::Moving(_)
        | BenchmarkCase::Floor(_)
        | BenchmarkCase::Ingest(_)
        | BenchmarkCase::Steady(_)
        | BenchmarkCase::Open(_) => true,
    }
}

/// Opens `count` live subscribers to `stream` as a new group and returns the group's index.
pub(super) fn open_subscribers(
    load: &mut LoadDriver,
    stream: &str,
    count: usize,
    sample_every: u64,
) -> Result<usize, BenchmarkCaseError> {
    let group = load.groups.len();
    load.groups.push(SubscriberGroup::new(sample_every, ExpectedOffsetOrder::Contiguous));
    let request = ConnectRequest::Subscribe { stream: stream.to_owned(), offset: None, filter: None };
    load.open(
        std::iter::repeat_n(PendingConnection { request, role: ConnectionRole::Subscribe(group) }, count),
        CONNECT_TIMEOUT_S,
    )?;
    Ok(group)
}

/// Flags the benchmark result `outcome` as unreliable if the server process has exited.
pub(super) fn check_server_alive(server: &mut ServerUnderTest, outcome: &mut BenchmarkCaseResult) {
    if !server.is_running() {
        outcome.problems.push(format!("the server ended unexpectedly; log tail: {}", server.log_tail()));
    }
}

/// Adds a message to `problems` for each kind of failure that the load generator saw: dropped connections, invalid
/// messages, rejected requests and send buffer overflow.
pub(super) fn collect_problems(load: &LoadDriver, problems: &mut Vec<String>) {
    if let (dropped @ 1.., why) = load.drops() {
        problems.push(format!("the server ended {dropped} connections; first: {}", why.unwrap_or("")));
    }
    let faults: u64 = load.groups.iter().map(|group| group.faults).sum();
    if let Some(first) = load.groups.iter().find_map(|group| group.first_fault.as_ref()) {
        problems.push(format!("{faults} reads had invalid messages; first: {first}"));
    }
    let publishing = &load.publishing;
    if let Some(first) = &publishing.first_rejection {
        problems.push(format!("{} publish requests were rejected; first: {first}", publishing.refused));
    }
    if publishing.send_buffer_overflowed {
        problems.push("publishing stopped: the send buffer overflowed because the server read too slowly".into());
    }
}
