//! The `query` command: runs SQL on a broker, a stopped data root or a published location.

use std::fs::{File, Permissions};
use std::io::{self, IsTerminal as _, Read as _, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use futures_util::TryStreamExt as _;
use streamcast_api::{SqlCaller, SqlError, SqlErrorKind, SqlRequest, SqlService};
use streamcast_client::{ClientError, ControlApiClient, QueryEvent};
use streamcast_proto::{MAX_SQL_BYTES, TypeErasedDiagnostic};
use tempfile::NamedTempFile;

use crate::broker::local_sql_service;
use crate::cli::admin::{AdminTarget, BrokerLocationArgs};
use crate::cli::data_root::{DataRootArgs, ensure_data_root_exists};
use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult, ResultOrExitExt as _};
use crate::cli::help::examples;
use crate::cli::options::LoggingArgs;
use crate::cli::print::escape_if_terminal;
use crate::cli::runtime::{ShutdownSignals, block_on_and_shut_down, client_runtime};

const FORMATS: [&str; 7] = ["table", "csv", "csv-raw", "ndjson", "json", "arrow", "parquet"];

/// Extensions that promise a compressed file.
const COMPRESSED_EXTENSIONS: [&str; 10] = ["gz", "gzip", "tgz", "zst", "zstd", "zip", "bz2", "xz", "lz4", "br"];

/// Run a read-only SQL query
///
/// Each durable stream is a table with every row acknowledged so far. The query runs on the broker that serves the data
/// root, or in this process if none does. The exit code is 0 only if the result is complete.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["query 'SELECT count(*) FROM trades'", "query --output bars.parquet < bars.sql"]))]
pub(crate) struct QueryCommandArgs {
    /// One SQL statement [default: read from stdin]
    sql: Option<String>,
    /// The value of $1; repeat it for $2 and so on [default: none]
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    param: Vec<String>,
    /// Output format. `csv` puts an apostrophe before text that a spreadsheet would run as a formula, and `csv-raw`
    /// does not. `arrow` is an IPC stream [default: the extension of --output, else table]
    #[arg(long, value_parser = FORMATS)]
    format: Option<String>,
    /// Write the result to this file, which is replaced only if the query succeeds [default: stdout]
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Ignore the rows after this offset [default: none]
    #[arg(long, value_name = "OFFSET")]
    as_of_offset: Option<i64>,
    /// Ignore the rows stamped after this time: RFC 3339, or an age such as 5m [default: none]
    #[arg(long, value_name = "TIME")]
    as_of: Option<String>,
    /// Query the tables published under this s3:// or file:// prefix, without a broker [default: none]
    #[arg(long, value_name = "URI", conflicts_with_all = ["url", "root"])]
    published: Option<String>,
    #[command(flatten)]
    location: BrokerLocationArgs,
    #[command(flatten)]
    log: LoggingArgs,
}

/// Reads a statement from standard input, and stops at the limit on its length.
fn read_statement() -> io::Result<String> {
    let mut bytes = Vec::new();
    io::stdin().take(MAX_SQL_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > MAX_SQL_BYTES {
        return Err(io::Error::other(format!("the statement has more than {MAX_SQL_BYTES} bytes")));
    }
    String::from_utf8(bytes).map_err(io::Error::other)
}

/// Runs `query` and writes the result.
pub(crate) fn run(args: QueryCommandArgs) -> CliResult {
    let QueryCommandArgs { sql, param, format, output, as_of_offset, as_of, published, location, log } = args;
    let format = choose_format(format, output.as_deref()).or_exit(CliExitCode::Usage)?;
    if output.is_none() && matches!(format.as_str(), "arrow" | "parquet") && io::stdout().is_terminal() {
        return Err(CliExitCode::Usage.report(&CliError::BinaryToTerminal));
    }
    let unreadable = |source| CliExitCode::File.report(&CliError::Input { path: "stdin".into(), source });
    let sql = sql.filter(|sql| sql != "-").map_or_else(|| read_statement().map_err(unreadable), Ok)?;
    let parameters = param.into_iter().map(serde_json::Value::String).collect();
    let request =
        SqlRequest { sql, parameters, format: Some(format), as_of_offset, as_of_time: as_of, ..SqlRequest::default() };
    let target = match published {
        Some(_) => {
            log.start_for_command()?;
            AdminTarget::Offline(Box::new(location.data_root.config()?))
        }
        None => location.target(&log, DataRootArgs::config)?,
    };
    match target {
        AdminTarget::Broker(broker) => {
            write_result(output, async |out| query_broker(broker.client(), request, out).await)
        }
        AdminTarget::Offline(config) => {
            if published.is_none() {
                ensure_data_root_exists(&config.root)?;
            }
            let service = local_sql_service(&config, published.as_deref()).map_err(|error| report(&error))?;
            write_result(output, async |out| query_locally(&*service, request, out).await)
        }
    }
}

/// Returns the format that `--format` names, or else the extension of `--output`.
fn choose_format(format: Option<String>, output: Option<&Path>) -> Result<String, CliError> {
    let path = output.unwrap_or(Path::new(""));
    let extension = path.extension().unwrap_or_default().to_string_lossy().to_lowercase();
    if COMPRESSED_EXTENSIONS.contains(&extension.as_str()) {
        return Err(CliError::CompressedOutput(path.to_owned()));
    }
    if let Some(format) = format {
        return Ok(format);
    }
    match extension.as_str() {
        "" | "txt" => Ok("table".to_owned()),
        "jsonl" => Ok("ndjson".to_owned()),
        "arrows" => Ok("arrow".to_owned()),
        name if FORMATS.contains(&name) => Ok(extension),
        _ => Err(CliError::UnknownOutputExtension(path.to_owned())),
    }
}

/// The reason that a result is incomplete, not yet printed.
enum QueryFailure {
    Query(SqlError),
    Transport(ClientError),
    Output(io::Error),
    Interrupted,
}

async fn query_broker(client: &ControlApiClient, request: SqlRequest, out: &mut dyn Write) -> Result<(), QueryFailure> {
    let mut response = client.query(&serde_json::json!(request)).await.map_err(QueryFailure::Transport)?;
    loop {
        match response.next_event().await.map_err(QueryFailure::Transport)? {
            QueryEvent::Output(bytes) => out.write_all(&bytes).map_err(QueryFailure::Output)?,
            QueryEvent::Finished => return Ok(()),
            QueryEvent::Failed(error) => {
                let invalid =
                    |error: serde_json::Error| QueryFailure::Transport(ClientError::Protocol(error.to_string()));
                return Err(serde_json::from_value(error).map_or_else(invalid, QueryFailure::Query));
            }
        }
    }
}

async fn query_locally(service: &dyn SqlService, request: SqlRequest, out: &mut dyn Write) -> Result<(), QueryFailure> {
    let mut output = service.execute(request, "", SqlCaller::unrestricted()).await.map_err(QueryFailure::Query)?;
    while let Some(bytes) = output.chunks.try_next().await.map_err(QueryFailure::Query)? {
        out.write_all(&bytes).map_err(QueryFailure::Output)?;
    }
    Ok(())
}

/// Runs `query` with the file at `path`, or else stdout, as its output, and prints the error if it fails.
fn write_result(
    path: Option<PathBuf>,
    query: impl AsyncFnOnce(&mut dyn Write) -> Result<(), QueryFailure>,
) -> CliResult {
    let written = block_on_and_shut_down(client_runtime()?, async {
        let Some(path) = &path else {
            query(&mut escape_if_terminal(io::stdout())).await?;
            return io::stdout().flush().map_err(QueryFailure::Output);
        };
        // A device or a pipe cannot be replaced.
        if path.metadata().is_ok_and(|found| !found.is_file()) {
            return query(&mut escape_if_terminal(File::create(path).map_err(QueryFailure::Output)?)).await;
        }
        let path = path.canonicalize().unwrap_or_else(|_| path.clone());
        let mut signals = ShutdownSignals::listen();
        let mut file = temporary_file_beside(&path).map_err(QueryFailure::Output)?;
        tokio::select! {
            result = query(&mut file) => result?,
            () = signals.next() => return Err(QueryFailure::Interrupted),
        }
        file.as_file().sync_all().and_then(|()| Ok(file.persist(&path).map(drop)?)).map_err(QueryFailure::Output)
    });
    Err(match (written, path) {
        (Ok(()), _) => return Ok(()),
        (Err(QueryFailure::Query(error)), _) => report(&error),
        (Err(QueryFailure::Transport(error @ ClientError::ConnectionLost(_))), _) => {
            CliExitCode::Broker.report(&TypeErasedDiagnostic::new(&error).suggest("The result is incomplete."))
        }
        (Err(QueryFailure::Transport(error)), _) => CliExitCode::client(error),
        (Err(QueryFailure::Output(error)), None) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
        (Err(QueryFailure::Output(error)), None) => CliExitCode::File.report(&CliError::Stdout(error)),
        (Err(QueryFailure::Output(source)), Some(path)) => CliExitCode::File.report(&CliError::Output { path, source }),
        (Err(QueryFailure::Interrupted), _) => CliExitCode::Interrupted.report(&CliError::Interrupted),
    })
}

/// Creates a file that can be renamed to `path`, with the permissions of the file that it will replace.
fn temporary_file_beside(path: &Path) -> io::Result<NamedTempFile> {
    let permissions = path.metadata().map_or_else(|_| Permissions::from_mode(0o666), |found| found.permissions());
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    tempfile::Builder::new().permissions(permissions).tempfile_in(directory)
}

fn report(error: &SqlError) -> CliExitCode {
    use SqlErrorKind::{Busy, Forbidden, Invalid, NotBuilt, Unauthenticated, Unavailable};
    let exit = match () {
        () if error.is_any(&[Invalid, NotBuilt]) => CliExitCode::Usage,
        () if error.is_any(&[Unauthenticated, Forbidden, Busy, Unavailable]) => CliExitCode::Broker,
        () => CliExitCode::Failed,
    };
    exit.report(error)
}
