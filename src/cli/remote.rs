//! `remote`: the streams of a broker that runs, over its control API (wire.md section 11).

use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use streamcast_client::{ClientError, Control, ControlAnswer, Method, Precondition, encode};
use streamcast_proto::schema::Schema;
use streamcast_table::columns::Layout;
use tokio::time::Instant;

use super::common::{OrderArgs, ReachArgs, run_to_end, runtime};
use super::exit::Exit;
use super::tell::tell;
use crate::config::load_schema;

/// How often an operation is asked after.
const POLL: Duration = Duration::from_millis(50);

/// After this time an accepted operation has begun, if nothing is before it.
const SETTLED: Duration = Duration::from_secs(3);

/// Streams of a page of the list.
const PAGE: usize = 200;

/// How often a listing begins, when streams change between its pages.
const LIST_ATTEMPTS: usize = 5;

/// How long `create --wait 0` waits for the declaration, which may be in line behind other operations.
const DECLARATION_WAIT: Duration = Duration::from_secs(60);

/// Declare, serve, stop, migrate and retire streams of a broker that runs
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The broker, http[s]://[USER:PASSWORD@]HOST[:PORT]; a bearer token is taken from STREAMCAST_TOKEN
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:8765", global = true)]
    broker: String,
    /// Seconds to wait for an operation to end; 0 only says that it was accepted
    #[arg(long, value_name = "SECONDS", default_value_t = 60, global = true, value_parser = clap::value_parser!(u64).range(..=1_000_000_000))]
    wait: u64,
    #[command(flatten)]
    reach: ReachArgs,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// List the declared streams, or show one as JSON
    Streams {
        /// Show only this stream [default: all]
        name: Option<String>,
    },
    /// Declare a stream; it is served as well unless --stopped
    Create {
        /// Name of the stream
        name: String,
        /// JSON Schema of a row; the order of the properties is the order of the columns
        #[arg(long, value_name = "FILE", required = true)]
        schema: PathBuf,
        /// Storage profile of the broker
        #[arg(long, value_name = "NAME", default_value = "local")]
        profile: String,
        /// Columns the tables behind the stream are sorted by, separated by commas [default: none]
        #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
        sort_by: Vec<String>,
        /// Let publishers name themselves and number their rows
        #[arg(long)]
        exactly_once: bool,
        /// Let replays read the published table when rows have left the broker's machine
        #[arg(long)]
        replay_published: bool,
        /// Most rows a replay may reach back, or `unbounded` [default: 100000]
        #[arg(long, value_name = "ROWS", value_parser = replay_bound)]
        max_replay: Option<Value>,
        /// Only take up a stream that is there already. Where there is none it fails, and the name takes nothing else until, on
        /// the stopped broker's root, `create` has made the stream or `undeclare` has freed the name
        #[arg(long)]
        open_existing: bool,
        /// Declare it only
        #[arg(long)]
        stopped: bool,
    },
    /// Serve a stream
    Serve {
        /// Name of the stream
        name: String,
    },
    /// Stop a stream: its connections are closed, nothing is lost
    Stop {
        /// Name of the stream
        name: String,
    },
    /// End a stream for ever: subscribers are served, publishers are not
    Retire {
        /// Name of the stream
        name: String,
    },
    /// Begin a new log for a stopped stream, with another schema or order
    Migrate {
        /// Name of the stream
        name: String,
        /// JSON Schema of a row from now on
        #[arg(long, value_name = "FILE", required = true)]
        schema: PathBuf,
        #[command(flatten)]
        order: OrderArgs,
    },
}

/// Why a command went wrong.
enum Trouble {
    Client(ClientError),
    /// The broker said no, or an operation failed or takes too long.
    Refused(String),
    Exit(Exit),
}

impl From<ClientError> for Trouble {
    fn from(error: ClientError) -> Self {
        Self::Client(error)
    }
}

/// Runs the command.
pub fn run(args: Args) -> Exit {
    let trust = match args.reach.trust(args.broker.starts_with("https://")) {
        Ok(trust) => trust,
        Err(exit) => return exit,
    };
    let control = match Control::new(&args.broker, ReachArgs::token(), trust) {
        Ok(control) => control,
        Err(error) => return Exit::client(&error),
    };
    let runtime = match runtime() {
        Ok(runtime) => runtime,
        Err(error) => return Exit::Failed.because(error),
    };
    let session = Session { control, wait: Duration::from_secs(args.wait) };
    match run_to_end(runtime, session.run(args.verb)) {
        Ok(()) => Exit::Done,
        Err(Trouble::Client(error)) => Exit::client(&error),
        Err(Trouble::Refused(why)) => Exit::Broker.because(why),
        Err(Trouble::Exit(exit)) => exit,
    }
}

struct Session {
    control: Control,
    wait: Duration,
}

impl Session {
    async fn run(&self, verb: Verb) -> Result<(), Trouble> {
        match verb {
            Verb::Streams { name: None } => self.list().await,
            Verb::Streams { name: Some(name) } => {
                let answer = self.read(&path(&name)).await?;
                say(&format!("{:#}", answer.body))
            }
            Verb::Create {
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
                    "schema": schema_of(&schema)?,
                    "storage_profile": profile,
                    "sort_by": sort_by,
                    "exactly_once": exactly_once,
                    "replay_published": replay_published,
                    "initialization": if open_existing { "open_existing" } else { "create_if_absent" },
                });
                if let Some(rows) = max_replay {
                    declaration["max_replay"] = rows;
                }
                // It cannot be asked to serve before it is declared.
                let wait = if self.wait.is_zero() && !stopped { DECLARATION_WAIT } else { self.wait };
                let declaring = Self { control: self.control.clone(), wait };
                declaring.change(Method::PUT, &name, "", Precondition::New, &declaration, "declared").await?;
                if stopped {
                    return Ok(());
                }
                self.desire(&name, "serving", "served").await.map_err(|trouble| match trouble {
                    Trouble::Refused(why) if open_existing => Trouble::Refused(format!(
                        "{why}. If there is no stream {name} to open, stop the broker and make it with `create` first"
                    )),
                    other => other,
                })
            }
            Verb::Serve { name } => self.desire(&name, "serving", "served").await,
            Verb::Stop { name } => self.desire(&name, "stopped", "stopped").await,
            Verb::Retire { name } => self.desire(&name, "retired", "retired").await,
            Verb::Migrate { name, schema, order } => {
                let schema = schema_of(&schema)?;
                let view = self.read(&path(&name)).await?;
                let sort_by = order.columns().map_or_else(|| view.body["definition"]["sort_by"].clone(), Value::from);
                let body = json!({"stream_id": view.body["stream_id"], "schema": schema, "sort_by": sort_by});
                let precondition = Precondition::Revision(view.revision.unwrap_or_default());
                self.change(Method::POST, &name, "/migrations", precondition, &body, "migrated").await
            }
        }
    }

    async fn list(&self) -> Result<(), Trouble> {
        let (mut lines, mut next, mut attempt) = (Vec::new(), String::new(), 1);
        loop {
            let answer = self.control.get(&format!("/control/v1/streams?limit={PAGE}{next}")).await?;
            if answer.code() == "collection_changed" && attempt < LIST_ATTEMPTS {
                (lines, next, attempt) = (Vec::new(), String::new(), attempt + 1);
                continue;
            }
            let page = accepted(answer)?.body;
            let streams = page["streams"].as_array().ok_or_else(|| foreign("its answer is no list of streams"))?;
            lines.extend(streams.iter().map(as_text));
            match page["next_cursor"].as_str().map(|cursor| format!("&cursor={cursor}")) {
                Some(query) if query == next => return Err(foreign("a page of its streams leads to itself")),
                Some(query) => next = query,
                None => return lines.iter().try_for_each(|line| say(line)),
            }
        }
    }

    async fn desire(&self, name: &str, state: &str, done: &str) -> Result<(), Trouble> {
        let view = self.read(&path(name)).await?;
        let precondition = Precondition::Revision(view.revision.unwrap_or_default());
        self.change(Method::PUT, name, "/desired", precondition, &json!({"state": state}), done).await
    }

    async fn read(&self, path: &str) -> Result<ControlAnswer, Trouble> {
        accepted(self.control.get(path).await?)
    }

    /// Sends a change and waits for what comes of it.
    async fn change(
        &self,
        method: Method,
        name: &str,
        part: &str,
        precondition: Precondition,
        body: &Value,
        done: &str,
    ) -> Result<(), Trouble> {
        let answer = self.control.change(method, &format!("{}{part}", path(name)), precondition, body).await?;
        if answer.code() == "invalid_declaration" {
            return Err(Trouble::Refused(format!("the broker does not take this declaration: {}", invalid(body))));
        }
        let answer = accepted(answer)?;
        let id =
            answer.body["operation_id"].as_str().ok_or_else(|| foreign("its answer names no operation"))?.to_owned();
        let revision = &answer.body["revision"];
        let began = Instant::now();
        let until = began + self.wait;
        loop {
            match self.status_of(&id, name, revision.as_u64(), began.elapsed()).await {
                Some("succeeded") => return say(&format!("{done}, revision {revision}")),
                Some("failed") => {
                    let again = match body["state"].as_str() {
                        // Also where `create` asked for it, which cannot be given twice.
                        Some("serving") => "`remote serve NAME`",
                        _ => "The same command again",
                    };
                    let why = format!(
                        "operation {id} failed; the broker's log says why. {again} repeats it; `undeclare NAME` gives it \
                         up while the broker is stopped"
                    );
                    return Err(Trouble::Refused(why));
                }
                _ if self.wait.is_zero() => {
                    return say(&format!("accepted, revision {revision}; operation {id} goes on"));
                }
                _ if Instant::now() >= until => {
                    let waited = self.wait.as_secs();
                    let why = format!(
                        "operation {id} is still under way after {waited} s and goes on, at revision {revision}; \
                         `remote streams NAME` shows what comes of it, --wait waits longer"
                    );
                    return Err(Trouble::Refused(why));
                }
                _ => tokio::time::sleep(POLL).await,
            }
        }
    }
}

impl Session {
    /// What has come of an operation that was accepted, if that can be told now: whatever goes wrong here, it goes on.
    async fn status_of(&self, id: &str, name: &str, revision: Option<u64>, since: Duration) -> Option<&'static str> {
        let answer = self.control.get(&format!("/control/v1/operations/{id}")).await.ok()?;
        match (answer.status, answer.body["status"].as_str()) {
            (200, Some("succeeded")) => Some("succeeded"),
            (200, Some("failed")) => Some("failed"),
            // Operations are for those who may read all of them; the stream tells as much.
            (403, _) => {
                let view = self.control.get(&path(name)).await.ok().filter(|view| view.status == 200)?.body;
                // Until it begins, the stream shows what came of the one before; other brokers show that under the new revision.
                let has_begun = view["observed"]["revision"].as_u64() >= revision && since >= SETTLED;
                match (view["pending"].as_str(), view["observed"]["state"].as_str()) {
                    (Some(_), Some("error")) if has_begun => Some("failed"),
                    // Also if it is another one: somebody may have repeated this one, which has failed then.
                    (Some(_), _) => None,
                    (None, _) => Some("succeeded"),
                }
            }
            _ => None,
        }
    }
}

fn accepted(answer: ControlAnswer) -> Result<ControlAnswer, Trouble> {
    match answer.status {
        200 | 202 => Ok(answer),
        404 if answer.body["error"].is_null() => Err(Trouble::Refused(
            "there is no control API at this address (404); where the broker has `control_listen`, give that as --broker"
                .to_owned(),
        )),
        status => {
            Err(Trouble::Refused(format!("the broker answered {status} {}{}", answer.code(), hint(answer.code()))))
        }
    }
}

/// An answer that agrees, and not as a broker does.
fn foreign(why: &str) -> Trouble {
    Trouble::Client(ClientError::Protocol(why.to_owned()))
}

/// What is wrong with a declaration: the broker only says that something is.
fn invalid(declaration: &Value) -> String {
    let schema = match Schema::compile_strict(&declaration["schema"], true) {
        Ok(schema) => schema,
        Err(error) => return error.to_string(),
    };
    if let Err(error) = Layout::of_new_log(&schema) {
        return error.to_string();
    }
    let sort_by = declaration["sort_by"].as_array().into_iter().flatten().filter_map(Value::as_str);
    if let Some((column, problem)) = schema.sort_problem(&sort_by.map(str::to_owned).collect::<Vec<_>>()) {
        return format!("it is to be sorted by `{column}`, which {problem}");
    }
    match declaration["storage_profile"].as_str() {
        Some(profile) => format!("see whether --profile {profile} is one of [registry.profiles] in its configuration"),
        None => "a column keeps its type for the life of a stream, and files are sorted by plain values; the broker's log says \
                 more"
            .to_owned(),
    }
}

/// The way out of the refusals that people meet most.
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

/// `--max-replay` as a declaration has it.
fn replay_bound(text: &str) -> Result<Value, &'static str> {
    match text {
        "unbounded" => Ok(Value::Null),
        _ => text.parse::<u64>().map(Value::from).map_err(|_| "give a whole number of rows, or `unbounded`"),
    }
}

fn schema_of(path: &std::path::Path) -> Result<Value, Trouble> {
    load_schema(path).map_err(|error| Trouble::Exit(Exit::config(&error)))
}

/// The path of a stream.
fn path(name: &str) -> String {
    format!("/control/v1/streams/{}", encode(name))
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

fn say(line: &str) -> Result<(), Trouble> {
    match tell(line) {
        Exit::Done => Ok(()),
        exit => Err(Trouble::Exit(exit)),
    }
}
