//! Options of the stream commands, and the choice of where they run: on a remote broker, on the broker that serves the
//! data root, or in this process if no broker does.

use std::io::{self, BufRead as _, ErrorKind, IsTerminal as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use streamcast_api::{ADMIN_SOCKET_FILE, AdminSocketPath};
use streamcast_client::{AdminOutcome, ClientError, ControlApiClient, HttpStatusError};
use streamcast_config::{BrokerConfig, load_schema};
use streamcast_journal::DataRootLock;
use streamcast_proto::{Schema, TypeErasedDiagnostic};
use streamcast_streams::{AdminCall, AdminError, AdminErrorKind, AdminRequest, execute_offline};
use tokio::runtime::{Builder, Runtime};

use super::data_root::{DataRootArgs, ensure_data_root_exists};
use super::error::CliError;
use super::exit::{CliExitCode, CliResult, ResultOrExitExt as _};
use super::options::{ClientTlsArgs, LoggingArgs};
use super::print::{print_stderr, print_stdout, write_stderr};
use crate::logging::printable;

/// Environment variable that supplies the default of `--url`.
const URL_VARIABLE: &str = "STREAMCAST_URL";

/// Time that a command waits for a locked data root whose socket does not answer. A broker is then starting or
/// stopping, or another command is running.
const LOCKED_ROOT_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval at which a locked data root is checked again.
const LOCKED_ROOT_POLL: Duration = Duration::from_millis(50);

/// The options that select a broker or a data root.
#[derive(Debug, clap::Args)]
pub(crate) struct BrokerLocationArgs {
    #[command(flatten)]
    pub data_root: DataRootArgs,
    /// Remote broker, `http[s]://[USER:PASSWORD@]HOST[:PORT]`; STREAMCAST_TOKEN supplies a bearer token [default:
    /// STREAMCAST_URL, unless --root or --config is given]
    #[arg(long, value_name = "URL", conflicts_with_all = ["root", "config"])]
    url: Option<String>,
    #[command(flatten)]
    pub tls: ClientTlsArgs,
}

impl BrokerLocationArgs {
    /// Finds the broker that the options select, or else calls `load` and starts `log` for working without one.
    pub(crate) fn target(
        &self,
        log: &LoggingArgs,
        load: impl Fn(&DataRootArgs) -> CliResult<BrokerConfig>,
    ) -> CliResult<AdminTarget> {
        if let Some(url) = self.url() {
            let trust = self.tls.trust(url.starts_with("https://"))?;
            let client = ControlApiClient::new(&url, ClientTlsArgs::token()?, trust).map_err(CliExitCode::client)?;
            let broker = BrokerConnection::new(client, None).or_exit(CliExitCode::Failed)?;
            return Ok(AdminTarget::Broker(Box::new(broker)));
        }
        // Read the configuration at most once, because it may be a pipe. With `--root`, a running broker is found
        // even if the file is invalid.
        let data_root = &self.data_root;
        let config = data_root.given_root().is_none().then(|| load(data_root)).transpose()?;
        let root = data_root.given_root().or(config.as_ref().map(|config| config.root.as_path()));
        let deadline = Instant::now() + LOCKED_ROOT_TIMEOUT;
        while let Some(root) = root {
            if let Some(broker) = BrokerConnection::to_data_root(root).or_exit(CliExitCode::File)? {
                return Ok(AdminTarget::Broker(Box::new(broker)));
            }
            if !DataRootLock::is_held(root) || Instant::now() >= deadline {
                break;
            }
            std::thread::sleep(LOCKED_ROOT_POLL);
        }
        let config = config.map_or_else(|| load(data_root), Ok)?;
        log.start_for_command()?;
        Ok(AdminTarget::Offline(Box::new(config)))
    }

    /// The URL of the remote broker, if one was chosen. A WebSocket scheme is replaced by its HTTP equivalent.
    pub(crate) fn url(&self) -> Option<String> {
        let inherited = || std::env::var(URL_VARIABLE).ok().filter(|url| !url.is_empty() && !self.data_root.is_given());
        let url = self.url.clone().or_else(inherited)?;
        Some(url.strip_prefix("ws").filter(|_| url.contains("://")).map_or(url.clone(), |rest| format!("http{rest}")))
    }
}

/// Options of every stream command.
#[derive(Debug, clap::Args)]
pub(crate) struct AdminArgs {
    #[command(flatten)]
    location: BrokerLocationArgs,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    log: LoggingArgs,
}

/// The broker or data root that a stream command runs on.
pub(crate) enum AdminTarget {
    /// On a running broker.
    Broker(Box<BrokerConnection>),
    /// In this process, on the data root of this configuration.
    Offline(Box<BrokerConfig>),
}

impl AdminArgs {
    /// Finds the broker that the options select, or else loads the configuration for working without one.
    pub(crate) fn target(&self) -> CliResult<AdminTarget> {
        self.location.target(&self.log, DataRootArgs::config)
    }

    /// Like [`Self::target`], but `--root` without `--config` does not read the default configuration file.
    pub(crate) fn target_ignoring_default_config(&self) -> CliResult<AdminTarget> {
        self.location.target(&self.log, DataRootArgs::config_unless_root_only)
    }

    /// Whether the command runs on a broker that may be on another host.
    pub(crate) fn is_remote(&self) -> bool {
        self.location.url().is_some()
    }

    /// Runs one operation on the selected broker or data root.
    pub(crate) fn call<T: DeserializeOwned>(&self, request: AdminRequest) -> CliResult<T> {
        self.target()?.call(request)
    }

    /// Prints `result` as one line of JSON with `--json`, and otherwise as `describe` words it.
    pub(crate) fn print<T: Serialize>(&self, result: &T, describe: impl FnOnce(&T) -> String) -> CliResult {
        match self.json {
            true => print_stdout(serde_json::json!(result)),
            false => print_stdout(describe(result)),
        }
    }
}

impl AdminTarget {
    /// Runs one operation, and prints its error if it fails.
    pub(crate) fn call<T: DeserializeOwned>(&self, request: AdminRequest) -> CliResult<T> {
        self.call_with_progress(request, &|_| {})
    }

    /// Runs one operation on a running broker, and returns `None` instead of printing an error.
    pub(crate) fn try_call<T: DeserializeOwned>(&self, request: AdminRequest) -> Option<T> {
        let Self::Broker(broker) = self else { return None };
        broker.call(request, &|_| {}).ok()
    }

    /// Like [`Self::call`], and passes the operation's progress reports to `progress`.
    pub(crate) fn call_with_progress<T: DeserializeOwned>(
        &self,
        request: AdminRequest,
        progress: &(dyn Fn(Value) + Sync),
    ) -> CliResult<T> {
        self.attempt(request, progress)?.map_err(AdminCallError::report)
    }

    /// Like [`Self::call_with_progress`], but leaves it to the caller to print the operation's own error.
    pub(crate) fn attempt<T: DeserializeOwned>(
        &self,
        request: AdminRequest,
        progress: &(dyn Fn(Value) + Sync),
    ) -> CliResult<Result<T, AdminCallError>> {
        Ok(match self {
            Self::Broker(broker) => broker.call(request, progress),
            Self::Offline(config) => {
                if !matches!(
                    request,
                    AdminRequest::Create(_) | AdminRequest::Restore(_) | AdminRequest::RestoreBackup(_)
                ) {
                    ensure_data_root_exists(&config.root)?;
                }
                let planner = crate::broker::local_view_planner(config);
                let call = AdminCall {
                    is_visible: &|_| true,
                    may_read: &|_| true,
                    view_planner: planner.as_deref(),
                    progress,
                };
                let result = execute_offline(config, request, call).map_err(AdminError::from);
                result.map_err(AdminCallError::Operation).and_then(decode)
            }
        })
    }
}

/// A connection to the admin API of a running broker.
pub(crate) struct BrokerConnection {
    client: ControlApiClient,
    /// `None` only during drop.
    runtime: Option<Runtime>,
    /// Keeps the socket's address valid.
    _socket: Option<AdminSocketPath>,
}

impl BrokerConnection {
    /// Connects to the broker that serves the data root `root`, if one does.
    pub(crate) fn to_data_root(root: &Path) -> Result<Option<Self>, CliError> {
        let Ok(socket) = AdminSocketPath::open(root) else { return Ok(None) };
        let failed = |source| CliError::AdminSocket { path: root.join(ADMIN_SOCKET_FILE), source };
        match UnixStream::connect(socket.path()) {
            Ok(_) => {
                let client =
                    ControlApiClient::on_unix_socket(socket.path()).map_err(io::Error::other).map_err(failed)?;
                Self::new(client, Some(socket)).map(Some)
            }
            Err(error) if error.kind() == ErrorKind::PermissionDenied && DataRootLock::is_held(root) => {
                Err(failed(error))
            }
            Err(_) => Ok(None),
        }
    }

    fn new(client: ControlApiClient, socket: Option<AdminSocketPath>) -> Result<Self, CliError> {
        let runtime = Builder::new_current_thread().enable_all().build().map_err(CliError::Runtime)?;
        Ok(Self { client, runtime: Some(runtime), _socket: socket })
    }

    /// The HTTP client of this connection.
    pub(crate) fn client(&self) -> &ControlApiClient {
        &self.client
    }

    /// Waits for requests of [`Self::client`].
    pub(crate) fn block_on<T>(&self, requests: impl Future<Output = T>) -> T {
        // panics: never, because only `drop` takes the runtime.
        self.runtime.as_ref().expect("the runtime is present").block_on(requests)
    }

    /// Runs one operation on the broker.
    pub(crate) fn call<T: DeserializeOwned>(
        &self,
        request: AdminRequest,
        progress: &dyn Fn(Value),
    ) -> Result<T, AdminCallError> {
        let (operation, body) = request.into_parts();
        self.call_raw(&operation, &body, progress)
    }

    /// Runs the operation called `operation`, with the JSON `body`.
    pub(crate) fn call_raw<T: DeserializeOwned>(
        &self,
        operation: &str,
        body: &Value,
        progress: &dyn Fn(Value),
    ) -> Result<T, AdminCallError> {
        decode_outcome(self.block_on(self.client.admin(operation, body, progress)))
    }

    /// Runs one operation that takes binary `data`.
    pub(crate) fn call_with_data<T: DeserializeOwned>(
        &self,
        request: AdminRequest,
        data: &[u8],
    ) -> Result<T, AdminCallError> {
        let (operation, body) = request.into_parts();
        decode_outcome(self.block_on(self.client.admin_with_data(&operation, &body, data)))
    }
}

fn decode_outcome<T: DeserializeOwned>(outcome: Result<AdminOutcome, ClientError>) -> Result<T, AdminCallError> {
    match outcome.map_err(AdminCallError::Transport)? {
        AdminOutcome::Succeeded(result) => decode(result),
        AdminOutcome::Failed(error) => Err(AdminCallError::Operation(decode(error)?)),
    }
}

impl Drop for BrokerConnection {
    fn drop(&mut self) {
        // Dropping the runtime would block on an abandoned DNS lookup.
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

/// Failure of an admin operation, not yet printed.
#[derive(Debug)]
pub(crate) enum AdminCallError {
    /// The operation was rejected or failed.
    Operation(AdminError),
    /// The broker did not answer, or denied access.
    Transport(ClientError),
}

impl AdminCallError {
    /// Whether the operation may have run although no result arrived.
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        use ClientError::{ConnectionLost, Http, NoResponse, Protocol, TimedOut};
        matches!(
            self,
            Self::Transport(
                ConnectionLost(_)
                    | NoResponse
                    | Protocol(_)
                    | TimedOut { .. }
                    | Http(HttpStatusError::Other(502 | 504))
            )
        )
    }

    /// Prints the error and returns the matching exit status.
    pub(crate) fn report(self) -> CliExitCode {
        let error = match self {
            Self::Operation(error) => return report_admin_error(&error),
            Self::Transport(error) => error,
        };
        let help = match error {
            ClientError::Http(HttpStatusError::NotFound) => {
                "If the broker has a `control_listen` address, pass that to --url."
            }
            ClientError::Http(HttpStatusError::Forbidden) => {
                "The broker's policy must grant the control action. Without a policy, run the command on the broker's \
                 host without --url."
            }
            ClientError::ConnectionLost(_) | ClientError::TimedOut { .. } => {
                "The operation may still complete. Check the stream with `show`."
            }
            error => return CliExitCode::client(error),
        };
        CliExitCode::Broker.report(&TypeErasedDiagnostic::new(&error).suggest(help))
    }
}

/// Prints the error of an operation and returns the exit status for its kind.
pub(crate) fn report_admin_error(error: &AdminError) -> CliExitCode {
    let exit = match error.kind {
        AdminErrorKind::Invalid => CliExitCode::Usage,
        AdminErrorKind::NotFound | AdminErrorKind::Failed => CliExitCode::Failed,
        AdminErrorKind::Storage => CliExitCode::File,
        AdminErrorKind::Unavailable => CliExitCode::Broker,
    };
    exit.report(error)
}

fn decode<T: DeserializeOwned>(value: Value) -> Result<T, AdminCallError> {
    serde_json::from_value(value).map_err(|error| AdminCallError::Transport(ClientError::Protocol(error.to_string())))
}

/// Prints each of an operation's warnings to stderr.
pub(crate) fn print_warnings(warnings: &[String]) {
    warnings.iter().for_each(|warning| print_stderr(format_args!("warning: {}", printable(warning))));
}

/// The `--yes` option of the destructive commands.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ConfirmArgs {
    /// Do not ask for confirmation; without a terminal, a command that would ask needs this
    #[arg(long, short)]
    yes: bool,
}

impl ConfirmArgs {
    /// Whether `--yes` is absent, so that it is worth finding out what to ask.
    pub(crate) fn asks(self) -> bool {
        !self.yes
    }

    /// Succeeds if `--yes` was given, or the user at the terminal answers `question` with yes. Without a terminal on
    /// stdin, nothing is read, and the error quotes the question.
    pub(crate) fn confirm(self, question: &str) -> CliResult {
        if self.yes {
            return Ok(());
        }
        if !io::stdin().is_terminal() {
            return Err(CliExitCode::Usage.report(&CliError::NoTerminalToConfirm(question.to_owned())));
        }
        write_stderr(format_args!("{} [y/N] ", printable(question)));
        let mut answer = String::new();
        let is_read = io::stdin().lock().read_line(&mut answer).is_ok();
        if !answer.ends_with('\n') {
            write_stderr("\n");
        }
        if is_read && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
            return Ok(());
        }
        Err(CliExitCode::Usage.report(&CliError::NotConfirmed))
    }
}

/// Reads a JSON Schema file for `create` or `migrate`, and checks it so that errors name the file.
pub(crate) fn read_schema(path: &Path) -> CliResult<Value> {
    let document = load_schema(path).map_err(CliExitCode::config)?;
    check_new_schema(&document, path)?;
    Ok(document)
}

/// Checks that a new durable stream can have the schema `document`, which comes from the file `path`.
pub(crate) fn check_new_schema(document: &Value, path: &Path) -> CliResult {
    let invalid = |error: &dyn miette::Diagnostic| {
        CliExitCode::Usage.report(&TypeErasedDiagnostic::new(error).context(path.display()))
    };
    Schema::compile_new(document, true).map(drop).map_err(|error| invalid(&error))
}
