//! The `remote` command: manages the streams of a running broker through its control API (docs/reference/http-api.md,
//! "Control API").

use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use streamcast_client::{ClientError, ControlClient, ControlResponse, Method, RevisionPrecondition, percent_encode};
use streamcast_proto::Schema;
use streamcast_table::TableLayout;
use tokio::time::Instant;

use crate::cli::exit::CliExit;
use crate::cli::options::{ClientTlsArgs, SortOrderArgs, block_on_and_shut_down, runtime};
use crate::cli::print::print_stdout;
use crate::config::load_schema;

/// Interval between two status requests for a pending operation.
const OPERATION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time after which an accepted operation is assumed to have started, unless others are queued before it.
const OPERATION_START_GRACE: Duration = Duration::from_secs(3);

/// Streams requested per page of the listing.
const LIST_PAGE_SIZE: usize = 200;

/// Number of times a listing is started if streams keep changing between its pages.
const MAX_LIST_ATTEMPTS: usize = 5;

/// Time that `create --wait 0` still waits for the declaration, which may be queued behind other operations.
const DECLARATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Manage the streams of a running broker through its control API
#[derive(Debug, clap::Args)]
pub(crate) struct RemoteArgs {
    /// Broker URL, http[s]://[USER:PASSWORD@]HOST[:PORT]; STREAMCAST_TOKEN supplies a bearer token
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:8765", global = true)]
    broker: String,
    /// Seconds to wait for the operation; 0 returns once it is accepted
    #[arg(long, value_name = "SECONDS", default_value_t = 60, global = true, value_parser = clap::value_parser!(u64).range(..=1_000_000_000))]
    wait: u64,
    #[command(flatten)]
    reach: ClientTlsArgs,
    #[command(subcommand)]
    verb: RemoteSubcommand,
}

#[derive(Debug, clap::Subcommand)]
enum RemoteSubcommand {
    /// List declared streams, or show one as JSON
    Streams {
        /// Stream name [default: all streams]
        name: Option<String>,
    },
    /// Declare a stream and serve it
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
    Serve {
        /// Stream name
        name: String,
    },
    /// Stop serving a stream and close its connections; its rows are kept
    Stop {
        /// Stream name
        name: String,
    },
    /// Make a stream permanently read-only
    Retire {
        /// Stream name
        name: String,
    },
    /// Change the schema or sort order of a stopped stream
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
enum RemoteFailure {
    Client(ClientError),
    /// The broker rejected the request, or the operation failed or timed out.
    Refused(String),
    Exit(CliExit),
}

impl From<ClientError> for RemoteFailure {
    fn from(error: ClientError) -> Self {
        Self::Client(error)
    }
}

/// Runs a `remote` subcommand.
pub(crate) fn run(args: RemoteArgs) -> CliExit {
    let trust = match args.reach.trust(args.broker.starts_with("https://")) {
        Ok(trust) => trust,
        Err(exit) => return exit,
    };
    let control = match ControlClient::new(&args.broker, ClientTlsArgs::token(), trust) {
        Ok(control) => control,
        Err(error) => return CliExit::client(&error),
    };
    let runtime = match runtime() {
        Ok(runtime) => runtime,
        Err(error) => return CliExit::Failed.with_error(error),
    };
    let session = RemoteSession { control, wait: Duration::from_secs(args.wait) };
    match block_on_and_shut_down(runtime, session.run(args.verb)) {
        Ok(()) => CliExit::Done,
        Err(RemoteFailure::Client(error)) => CliExit::client(&error),
        Err(RemoteFailure::Refused(why)) => CliExit::Broker.with_error(why),
        Err(RemoteFailure::Exit(exit)) => exit,
    }
}

struct RemoteSession {
    control: ControlClient,
    wait: Duration,
}

impl RemoteSession {
    async fn run(&self, verb: RemoteSubcommand) -> Result<(), RemoteFailure> {
        match verb {
            RemoteSubcommand::Streams { name: None } => self.list().await,
            RemoteSubcommand::Streams { name: Some(name) } => {
                let response = self.read(&path(&name)).await?;
                print_line(&format!("{:#}", response.body))
            }
            RemoteSubcommand::Create {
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
                // The stream cannot be served until its declaration has completed, so wait even with `--wait 0`.
                let wait = if self.wait.is_zero() && !stopped { DECLARATION_TIMEOUT } else { self.wait };
                let declaring = Self { control: self.control.clone(), wait };
                declaring.change(Method::PUT, &name, "", RevisionPrecondition::New, &declaration, "declared").await?;
                if stopped {
                    return Ok(());
                }
                self.set_desired_state(&name, "serving", "served").await.map_err(|failure| match failure {
                    RemoteFailure::Refused(why) if open_existing => RemoteFailure::Refused(format!(
                        "{why}. If there is no stream {name} to open, stop the broker and make it with `create` first"
                    )),
                    other => other,
                })
            }
            RemoteSubcommand::Serve { name } => self.set_desired_state(&name, "serving", "served").await,
            RemoteSubcommand::Stop { name } => self.set_desired_state(&name, "stopped", "stopped").await,
            RemoteSubcommand::Retire { name } => self.set_desired_state(&name, "retired", "retired").await,
            RemoteSubcommand::Migrate { name, schema, order } => {
                let schema = read_schema(&schema)?;
                let view = self.read(&path(&name)).await?;
                let sort_by = order.columns().map_or_else(|| view.body["definition"]["sort_by"].clone(), Value::from);
                let body = json!({"stream_id": view.body["stream_id"], "schema": schema, "sort_by": sort_by});
                let precondition = RevisionPrecondition::Revision(view.revision.unwrap_or_default());
                self.change(Method::POST, &name, "/migrations", precondition, &body, "migrated").await
            }
        }
    }

    async fn list(&self) -> Result<(), RemoteFailure> {
        let (mut lines, mut next, mut attempt) = (Vec::new(), String::new(), 1);
        loop {
            let response = self.control.get(&format!("/control/v1/streams?limit={LIST_PAGE_SIZE}{next}")).await?;
            if response.code() == "collection_changed" && attempt < MAX_LIST_ATTEMPTS {
                (lines, next, attempt) = (Vec::new(), String::new(), attempt + 1);
                continue;
            }
            let page = accepted(response)?.body;
            let streams =
                page["streams"].as_array().ok_or_else(|| protocol_error("its answer is no list of streams"))?;
            lines.extend(streams.iter().map(as_text));
            match page["next_cursor"].as_str().map(|cursor| format!("&cursor={cursor}")) {
                Some(query) if query == next => return Err(protocol_error("a page of its streams leads to itself")),
                Some(query) => next = query,
                None => return lines.iter().try_for_each(|line| print_line(line)),
            }
        }
    }

    async fn set_desired_state(&self, name: &str, state: &str, done: &str) -> Result<(), RemoteFailure> {
        let view = self.read(&path(name)).await?;
        let precondition = RevisionPrecondition::Revision(view.revision.unwrap_or_default());
        self.change(Method::PUT, name, "/desired", precondition, &json!({"state": state}), done).await
    }

    async fn read(&self, path: &str) -> Result<ControlResponse, RemoteFailure> {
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
    ) -> Result<(), RemoteFailure> {
        let response = self.control.change(method, &format!("{}{suffix}", path(name)), precondition, body).await?;
        if response.code() == "invalid_declaration" {
            return Err(RemoteFailure::Refused(format!(
                "the broker does not take this declaration: {}",
                explain_invalid_declaration(body)
            )));
        }
        let response = accepted(response)?;
        let id = response.body["operation_id"]
            .as_str()
            .ok_or_else(|| protocol_error("its answer names no operation"))?
            .to_owned();
        let revision = &response.body["revision"];
        let started = Instant::now();
        let deadline = started + self.wait;
        loop {
            match self.status_of(&id, name, revision.as_u64(), started.elapsed()).await {
                Some("succeeded") => return print_line(&format!("{done}, revision {revision}")),
                Some("failed") => {
                    let again = match body["state"].as_str() {
                        // This includes `remote create`, which cannot be repeated once the stream is declared.
                        Some("serving") => "`remote serve NAME`",
                        _ => "The same command again",
                    };
                    let why = format!(
                        "operation {id} failed; the broker's log says why. {again} repeats it; `undeclare NAME` gives it \
                         up while the broker is stopped"
                    );
                    return Err(RemoteFailure::Refused(why));
                }
                _ if self.wait.is_zero() => {
                    return print_line(&format!("accepted, revision {revision}; operation {id} goes on"));
                }
                _ if Instant::now() >= deadline => {
                    let waited = self.wait.as_secs();
                    let why = format!(
                        "operation {id} is still under way after {waited} s and goes on, at revision {revision}; \
                         `remote streams NAME` shows what comes of it, --wait waits longer"
                    );
                    return Err(RemoteFailure::Refused(why));
                }
                _ => tokio::time::sleep(OPERATION_POLL_INTERVAL).await,
            }
        }
    }
}

impl RemoteSession {
    /// The final status of an accepted operation; `None` if it is still pending or the status request failed.
    async fn status_of(&self, id: &str, name: &str, revision: Option<u64>, since: Duration) -> Option<&'static str> {
        let response = self.control.get(&format!("/control/v1/operations/{id}")).await.ok()?;
        match (response.status, response.body["status"].as_str()) {
            (200, Some("succeeded")) => Some("succeeded"),
            (200, Some("failed")) => Some("failed"),
            // Reading operations needs a grant on all streams, so infer the status from the stream instead.
            (403, _) => {
                let view = self.control.get(&path(name)).await.ok().filter(|view| view.status == 200)?.body;
                // Until the operation starts, the stream shows the previous operation's result; other server
                // implementations show it under the new revision.
                let has_begun = view["observed"]["revision"].as_u64() >= revision && since >= OPERATION_START_GRACE;
                match (view["pending"].as_str(), view["observed"]["state"].as_str()) {
                    (Some(_), Some("error")) if has_begun => Some("failed"),
                    // A different pending operation does not imply success: it may be a retry of this one.
                    (Some(_), _) => None,
                    (None, _) => Some("succeeded"),
                }
            }
            _ => None,
        }
    }
}

fn accepted(response: ControlResponse) -> Result<ControlResponse, RemoteFailure> {
    match response.status {
        200 | 202 => Ok(response),
        404 if response.body["error"].is_null() => Err(RemoteFailure::Refused(
            "there is no control API at this address (404); where the broker has `control_listen`, give that as --broker"
                .to_owned(),
        )),
        status => {
            Err(RemoteFailure::Refused(format!("the broker answered {status} {}{}", response.code(), hint(response.code()))))
        }
    }
}

/// Error for a successful response whose body does not follow the control API.
fn protocol_error(why: &str) -> RemoteFailure {
    RemoteFailure::Client(ClientError::Protocol(why.to_owned()))
}

/// Validates a declaration locally to find why the broker rejected it; the response gives no detail.
fn explain_invalid_declaration(declaration: &Value) -> String {
    let schema = match Schema::compile_strict(&declaration["schema"], true) {
        Ok(schema) => schema,
        Err(error) => return error.to_string(),
    };
    if let Err(error) = TableLayout::for_new_log(&schema) {
        return error.to_string();
    }
    let sort_by = declaration["sort_by"].as_array().into_iter().flatten().filter_map(Value::as_str);
    if let Some((column, problem)) = schema.invalid_sort_column(&sort_by.map(str::to_owned).collect::<Vec<_>>()) {
        return format!("it is to be sorted by `{column}`, which {problem}");
    }
    match declaration["storage_profile"].as_str() {
        Some(profile) => format!("see whether --profile {profile} is one of [registry.profiles] in its configuration"),
        None => "a column keeps its type for the life of a stream, and files are sorted by plain values; the broker's log says \
                 more"
            .to_owned(),
    }
}

/// Advice for the common error codes of the control API.
fn hint(code: &str) -> &'static str {
    match code {
        "authentication_required" => {
            "; put USER:PASSWORD@ into --broker, or a token into STREAMCAST_TOKEN, which is used instead if it is set"
        }
        "forbidden" => {
            "; the broker's configuration needs a [registry], and its policy has to grant this. Without a policy it is \
             managed from its own host only"
        }
        "management_disabled" => "; the broker's configuration has no [registry]",
        "body_too_large" => "; raise `control_max_bytes` in the broker's [registry]",
        "precondition_required" => "; there is such a stream already",
        "precondition_failed" => "; somebody else has changed it meanwhile, try again",
        "transition_pending" => {
            "; an operation is under way, or has failed and waits for the same command again. One that cannot succeed is given \
             up with `undeclare NAME` while the broker is stopped"
        }
        "collection_changed" => "; streams keep changing while they are listed, try again",
        "profile_revision_changed" => {
            "; a stream was declared under a profile or a revision that [registry.profiles] does not have, and the broker's log \
             names them"
        }
        "identity_mismatch" => {
            "; a stream that has never been served has no log to migrate: serve it and stop it first, or `undeclare` it \
             while the broker is stopped"
        }
        "must_be_stopped" => "; stop it first, unless it is retired, which is for ever",
        "unknown_stream" => {
            "; `remote streams` lists those that are declared this way. Those of the broker's configuration never are, \
             and those of `create` and of the batch API not until `remote create` takes them up"
        }
        "static_stream" => "; the broker's configuration declares this stream: change it there",
        "migration_required" => {
            "; the stream is there with other columns or another order: give these, then `remote migrate`. One without a \
             schema cannot be taken up: `migrate` gives it one while the broker is stopped"
        }
        "invalid_name" => {
            "; a name is up to 128 letters, digits, `_`, `.` and `-`, begins with a letter or a digit, and is none of the broker's own"
        }
        "retired_stream" => {
            "; a retired stream can only be read, and one that was retired over the control API stays so: declare a new one"
        }
        "unbound_stream" => "; it has never been served, so there is nothing to end",
        _ => "",
    }
}

/// Parses `--max-replay` into its JSON form: a number, or `null` for unbounded.
fn parse_max_replay(text: &str) -> Result<Value, &'static str> {
    match text {
        "unbounded" => Ok(Value::Null),
        _ => text.parse::<u64>().map(Value::from).map_err(|_| "give a whole number of rows, or `unbounded`"),
    }
}

fn read_schema(path: &std::path::Path) -> Result<Value, RemoteFailure> {
    load_schema(path).map_err(|error| RemoteFailure::Exit(CliExit::config(&error)))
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
        "{:<24} {}{error}, wanted {}, revision {}{pending}, stream id {}",
        text(&view["name"]),
        text(&observed["state"]),
        text(&view["desired"]),
        view["revision"],
        text(&view["stream_id"]),
    )
}

fn print_line(line: &str) -> Result<(), RemoteFailure> {
    match print_stdout(line) {
        CliExit::Done => Ok(()),
        exit => Err(RemoteFailure::Exit(exit)),
    }
}
