//! The `remote` command: manages the streams of a running broker through its control API (docs/reference/http-api.md,
//! "Control API").

mod error;

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use streamcast_client::{
    ClientError, ControlApiClient, ControlApiResponse, Method, RevisionPrecondition, percent_encode,
};
use tokio::time::Instant;

use self::error::{ControlApiOperationError, invalid_declaration, rejection};
use crate::cli::exit::{CliExitCode, CliResult};
use crate::cli::help::examples;
use crate::cli::options::{ClientTlsArgs, SortOrderArgs};
use crate::cli::print::print_stdout;
use crate::cli::runtime::{block_on_and_shut_down, client_runtime};
use crate::config::load_schema;
use crate::error_report::TypeErasedDiagnostic;

/// Interval between two status requests for a pending operation.
const OPERATION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time after which an operation that the control API has accepted is assumed to have started, unless others are queued
/// before it.
const OPERATION_START_GRACE: Duration = Duration::from_secs(3);

/// Streams requested per page of the listing.
const LIST_PAGE_SIZE: usize = 200;

/// Number of times a listing is started if streams keep changing between its pages.
const MAX_LIST_ATTEMPTS: usize = 5;

/// Time that `create --wait 0` still waits for the declaration, which may be queued behind other operations.
const DECLARATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Manage the streams of a running broker through its control API
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&[
    "remote create orders --schema orders.json",
    "remote streams --broker https://broker:8765",
]))]
pub(crate) struct RemoteAdminCommandArgs {
    /// Broker URL, `http[s]://[USER:PASSWORD@]HOST[:PORT]`; STREAMCAST_TOKEN supplies a bearer token
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:8765", global = true)]
    broker: String,
    /// Seconds to wait for the operation; 0 returns once it is accepted
    #[arg(long, value_name = "SECONDS", default_value_t = 60, global = true)]
    #[arg(value_parser = clap::value_parser!(u64).range(..=1_000_000_000))]
    wait: u64,
    #[command(flatten)]
    tls: ClientTlsArgs,
    #[command(subcommand)]
    subcommand: RemoteAdminSubcommand,
}

#[derive(Debug, clap::Subcommand)]
enum RemoteAdminSubcommand {
    /// List declared streams, or show one as JSON
    #[command(after_help = examples(&["remote streams"]))]
    Streams {
        /// Stream name [default: all streams]
        name: Option<String>,
    },
    /// Declare a stream and serve it
    #[command(after_help = examples(&["remote create orders --schema orders.json --exactly-once"]))]
    Create {
        /// Stream name
        name: String,
        /// JSON Schema of a row; property order is column order
        #[arg(long, value_name = "FILE", required = true)]
        schema: PathBuf,
        /// Storage profile from the broker's configuration
        #[arg(long, value_name = "NAME", default_value = "local")]
        profile: String,
        /// Comma-separated sort columns of the table [default: none]
        #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
        sort_by: Vec<String>,
        /// Accept publisher ids and sequence numbers, so that a resent row is stored once
        #[arg(long)]
        exactly_once: bool,
        /// Let replays read evicted rows from the published table
        #[arg(long)]
        replay_published: bool,
        /// Maximum rows that a replay may reach back, or `unbounded` [default: 100000]
        #[arg(long, value_name = "ROWS", value_parser = parse_max_replay)]
        max_replay: Option<Value>,
        /// Adopt an existing stream only. If there is none, the name stays blocked until an offline `create` or
        /// `undeclare`
        #[arg(long)]
        open_existing: bool,
        /// Declare the stream without serving it
        #[arg(long)]
        stopped: bool,
    },
    /// Start serving a stream
    #[command(after_help = examples(&["remote serve orders"]))]
    Serve {
        /// Stream name
        name: String,
    },
    /// Stop serving a stream and close its connections; its rows are kept
    #[command(after_help = examples(&["remote stop orders"]))]
    Stop {
        /// Stream name
        name: String,
    },
    /// Make a stream permanently read-only
    #[command(after_help = examples(&["remote retire orders"]))]
    Retire {
        /// Stream name
        name: String,
    },
    /// Change the schema or sort order of a stopped stream
    #[command(after_help = examples(&["remote migrate orders --schema orders-v2.json"]))]
    Migrate {
        /// Stream name
        name: String,
        /// New JSON Schema of a row
        #[arg(long, value_name = "FILE", required = true)]
        schema: PathBuf,
        #[command(flatten)]
        order: SortOrderArgs,
    },
}

/// Reason that a `remote` subcommand failed.
enum RemoteAdminCommandError {
    /// The request did not reach the broker, or the response was malformed.
    Client(ClientError),
    /// Error: the broker rejected the control API request, or the requested operation failed or timed out.
    Rejected(TypeErasedDiagnostic),
    /// A client-side error that has already been printed; only its exit status remains.
    Reported(CliExitCode),
}

impl From<ClientError> for RemoteAdminCommandError {
    fn from(error: ClientError) -> Self {
        Self::Client(error)
    }
}

impl From<ControlApiOperationError> for RemoteAdminCommandError {
    fn from(error: ControlApiOperationError) -> Self {
        Self::Rejected(TypeErasedDiagnostic::new(&error))
    }
}

/// Runs a `remote` subcommand.
pub(crate) fn run(args: RemoteAdminCommandArgs) -> CliResult {
    let trust = args.tls.trust(args.broker.starts_with("https://"))?;
    let control = ControlApiClient::new(&args.broker, ClientTlsArgs::token()?, trust).map_err(CliExitCode::client)?;
    let session = PollingControlApiClient { control, wait: Duration::from_secs(args.wait) };
    block_on_and_shut_down(client_runtime()?, session.run(args.subcommand)).map_err(|failure| match failure {
        RemoteAdminCommandError::Client(error) => CliExitCode::client(error),
        RemoteAdminCommandError::Rejected(report) => CliExitCode::Broker.report(&report),
        RemoteAdminCommandError::Reported(exit) => exit,
    })
}

/// A control API client together with the time to wait for each operation.
struct PollingControlApiClient {
    control: ControlApiClient,
    wait: Duration,
}

impl PollingControlApiClient {
    async fn run(&self, subcommand: RemoteAdminSubcommand) -> Result<(), RemoteAdminCommandError> {
        match subcommand {
            RemoteAdminSubcommand::Streams { name: None } => self.list().await,
            RemoteAdminSubcommand::Streams { name: Some(name) } => {
                let response = self.read(&path(&name)).await?;
                print_line(&format!("{:#}", response.body))
            }
            RemoteAdminSubcommand::Create {
                name,
                schema,
                profile,
                sort_by,
                exactly_once,
                replay_published,
                max_replay,
                open_existing,
                stopped,
            } => {
                let mut declaration = json!({
                    "schema": read_schema(&schema)?,
                    "storage_profile": profile,
                    "sort_by": sort_by,
                    "exactly_once": exactly_once,
                    "replay_published": replay_published,
                    "initialization": if open_existing { "open_existing" } else { "create_if_absent" },
                });
                if let Some(rows) = max_replay {
                    declaration["max_replay"] = rows;
                }
                // `remote create` first declares the stream and then asks the broker to serve it. The second request
                // needs the first to have completed, so wait for the declaration even with `--wait 0`.
                let wait = if self.wait.is_zero() && !stopped { DECLARATION_TIMEOUT } else { self.wait };
                let declaring = Self { control: self.control.clone(), wait };
                declaring.change(Method::PUT, &name, "", RevisionPrecondition::New, &declaration, "declared").await?;
                if stopped {
                    return Ok(());
                }
                self.set_desired_state(&name, "serving", "served").await.map_err(|failure| match failure {
                    RemoteAdminCommandError::Rejected(report) if open_existing => {
                        RemoteAdminCommandError::Rejected(report.also_suggest(&format!(
                            "If stream {name} does not exist, stop the broker and run `create` first."
                        )))
                    }
                    other => other,
                })
            }
            RemoteAdminSubcommand::Serve { name } => self.set_desired_state(&name, "serving", "served").await,
            RemoteAdminSubcommand::Stop { name } => self.set_desired_state(&name, "stopped", "stopped").await,
            RemoteAdminSubcommand::Retire { name } => self.set_desired_state(&name, "retired", "retired").await,
            RemoteAdminSubcommand::Migrate { name, schema, order } => {
                let schema = read_schema(&schema)?;
                let view = self.read(&path(&name)).await?;
                let sort_by = order.columns().map_or_else(|| view.body["definition"]["sort_by"].clone(), Value::from);
                let body = json!({"stream_id": view.body["stream_id"], "schema": schema, "sort_by": sort_by});
                let precondition = RevisionPrecondition::Revision(view.revision.unwrap_or_default());
                self.change(Method::POST, &name, "/migrations", precondition, &body, "migrated").await
            }
        }
    }

    async fn list(&self) -> Result<(), RemoteAdminCommandError> {
        let (mut lines, mut next, mut attempt) = (Vec::new(), String::new(), 1);
        loop {
            let response = self.control.get(&format!("/control/v1/streams?limit={LIST_PAGE_SIZE}{next}")).await?;
            if response.code() == Some("collection_changed") && attempt < MAX_LIST_ATTEMPTS {
                (lines, next, attempt) = (Vec::new(), String::new(), attempt + 1);
                continue;
            }
            let page = accepted(response)?.body;
            let streams =
                page["streams"].as_array().ok_or_else(|| protocol_error("the response has no list of streams"))?;
            lines.extend(streams.iter().map(as_text));
            match page["next_cursor"].as_str().map(|cursor| format!("&cursor={cursor}")) {
                Some(query) if query == next => {
                    return Err(protocol_error("a page of the stream list links to itself"));
                }
                Some(query) => next = query,
                None => return lines.iter().try_for_each(|line| print_line(line)),
            }
        }
    }

    async fn set_desired_state(&self, name: &str, state: &str, done: &str) -> Result<(), RemoteAdminCommandError> {
        let view = self.read(&path(name)).await?;
        let precondition = RevisionPrecondition::Revision(view.revision.unwrap_or_default());
        self.change(Method::PUT, name, "/desired", precondition, &json!({"state": state}), done).await
    }

    async fn read(&self, path: &str) -> Result<ControlApiResponse, RemoteAdminCommandError> {
        accepted(self.control.get(path).await?)
    }

    /// Sends a mutating request and polls its operation until the operation ends or `--wait` expires.
    async fn change(
        &self,
        method: Method,
        name: &str,
        suffix: &str,
        precondition: RevisionPrecondition,
        body: &Value,
        done: &str,
    ) -> Result<(), RemoteAdminCommandError> {
        let response = self.control.change(method, &format!("{}{suffix}", path(name)), precondition, body).await?;
        if response.code() == Some("invalid_declaration") {
            return Err(RemoteAdminCommandError::Rejected(invalid_declaration(body)));
        }
        let response = accepted(response)?;
        let id = response.body["operation_id"]
            .as_str()
            .ok_or_else(|| protocol_error("the response has no operation id"))?
            .to_owned();
        let revision = &response.body["revision"];
        let started = Instant::now();
        let deadline = started + self.wait;
        loop {
            match self.status_of(&id, name, revision.as_u64(), started.elapsed()).await {
                Some("succeeded") => return print_line(&format!("{done}, revision {revision}")),
                Some("failed") => {
                    let mut report = TypeErasedDiagnostic::new(&ControlApiOperationError::OperationFailed { id });
                    if body["state"] == "serving" {
                        // Suggest `remote serve` as the retry. This also applies to a failed `remote create`, which
                        // cannot be repeated once the stream is declared.
                        report = report.suggest(
                            "The broker's log has the cause. Retry with `remote serve NAME`, or stop the broker and \
                             run `undeclare NAME` to abandon the operation.",
                        );
                    }
                    return Err(RemoteAdminCommandError::Rejected(report));
                }
                _ if self.wait.is_zero() => {
                    return print_line(&format!("accepted, revision {revision}; operation {id} is running"));
                }
                _ if Instant::now() >= deadline => {
                    let (revision, waited_s) = (revision.clone(), self.wait.as_secs());
                    return Err(ControlApiOperationError::OperationPending { id, revision, waited_s }.into());
                }
                _ => tokio::time::sleep(OPERATION_POLL_INTERVAL).await,
            }
        }
    }

    /// Queries whether a control API operation has succeeded or failed; `None` if it is still pending or the query
    /// failed.
    async fn status_of(&self, id: &str, name: &str, revision: Option<u64>, since: Duration) -> Option<&'static str> {
        let response = self.control.get(&format!("/control/v1/operations/{id}")).await.ok()?;
        match (response.status, response.body["status"].as_str()) {
            (200, Some("succeeded")) => Some("succeeded"),
            (200, Some("failed")) => Some("failed"),
            // Reading a control API operation's status needs permission on all streams. On a 403, infer the status from
            // the state of the affected stream instead.
            (403, _) => {
                let view = self.control.get(&path(name)).await.ok().filter(|view| view.status == 200)?.body;
                // Until the requested operation starts, the stream's state still shows the previous operation's result,
                // so wait for the new revision. Other server implementations show the old result under the new
                // revision, so also wait for a grace period.
                let has_begun = view["observed"]["revision"].as_u64() >= revision && since >= OPERATION_START_GRACE;
                match (view["pending"].as_str(), view["observed"]["state"].as_str()) {
                    (Some(_), Some("error")) if has_begun => Some("failed"),
                    // Keep polling while any operation is pending on the stream: it may be a retry of the requested
                    // operation, which then has not succeeded yet.
                    (Some(_), _) => None,
                    (None, _) => Some("succeeded"),
                }
            }
            _ => None,
        }
    }
}

fn accepted(response: ControlApiResponse) -> Result<ControlApiResponse, RemoteAdminCommandError> {
    match response.status {
        200 | 202 => Ok(response),
        404 if response.body["error"].is_null() => Err(ControlApiOperationError::NoControlApi.into()),
        status => Err(RemoteAdminCommandError::Rejected(rejection(status, response.code()))),
    }
}

/// Error for a successful response whose body does not follow the control API.
fn protocol_error(detail: &str) -> RemoteAdminCommandError {
    RemoteAdminCommandError::Client(ClientError::Protocol(detail.to_owned()))
}

/// Parses `--max-replay` into its JSON form: a number, or `null` for unbounded.
fn parse_max_replay(text: &str) -> Result<Value, &'static str> {
    match text {
        "unbounded" => Ok(Value::Null),
        _ => text.parse::<u64>().map(Value::from).map_err(|_| "expected a number of rows, or `unbounded`"),
    }
}

fn read_schema(path: &Path) -> Result<Value, RemoteAdminCommandError> {
    load_schema(path).map_err(|error| RemoteAdminCommandError::Reported(CliExitCode::config(error)))
}

/// The control API path of a stream.
fn path(name: &str) -> String {
    format!("/control/v1/streams/{}", percent_encode(name))
}

fn as_text(view: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or("-").to_owned();
    let observed = &view["observed"];
    let error = observed["error"].as_str().map(|error| format!(" ({error})")).unwrap_or_default();
    let pending = if view["pending"].is_null() { "" } else { ", an operation is pending" };
    format!(
        "{:<24} {}{error}, desired {}, revision {}{pending}, stream id {}",
        text(&view["name"]),
        text(&observed["state"]),
        text(&view["desired"]),
        view["revision"],
        text(&view["stream_id"]),
    )
}

fn print_line(line: &str) -> Result<(), RemoteAdminCommandError> {
    print_stdout(line).map_err(RemoteAdminCommandError::Reported)
}
