//! Interface to peer scripts, one per server under test. `peers/NAME prepare ...` writes the server's configuration and
//! prints the command that starts it.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::wire::ProtocolKind;

/// The JSON object that a server's setup script prints for `prepare`: how to start the server and connect to it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ServerLaunchSpec {
    /// Protocol that the server speaks.
    pub wire: ProtocolKind,
    /// Server version, recorded in the results.
    pub version: String,
    /// Program and arguments. The program must stay in the foreground and exit on SIGTERM.
    pub argv: Vec<String>,
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// Path of the server's PEM certificate, if it requires TLS.
    pub tls: Option<PathBuf>,
    /// Directory of the stream's Iceberg table, if the server writes one.
    #[serde(default)]
    pub table: Option<PathBuf>,
    /// A streamcast server that is already running, to which the load goes instead of to the process of `argv`.
    #[serde(default)]
    pub shared: Option<SharedServer>,
}

/// A server that several generators load at once, each through its own streams.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SharedServer {
    pub address: SocketAddr,
    /// Prepended to this generator's stream names. Must need no escaping in a URL.
    pub stream_prefix: String,
}

/// The JSON object in which a server's setup script prints the command line for an offline command such as `ingest`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OfflineCommandLine {
    /// Program version, recorded in the results.
    pub version: String,
    /// Program and arguments. The program may report its own timing as a last output line `{"seconds": ...,
    /// "cpu_seconds": ...}`.
    pub argv: Vec<String>,
    #[serde(default)]
    pub env: BTreeMap<String, String>,
}

/// Exit status (`EX_UNAVAILABLE`) of a setup script whose server is not installed or does not support the request.
const UNAVAILABLE: i32 = 69;

/// Error running a peer script, which sets up one server under test.
#[derive(Debug, thiserror::Error)]
pub enum ServerSetupScriptError {
    /// Error: there is no server setup script at this path.
    #[error("there is no peer script {0}")]
    Missing(PathBuf),
    /// Error: the setup script exited with status 69, meaning that its server is not installed or does not support the
    /// request.
    #[error("{0}")]
    Unavailable(String),
    /// Error: the server setup script could not be executed.
    #[error("cannot run {0}: {1}")]
    Run(PathBuf, std::io::Error),
    /// Error: the server setup script exited unsuccessfully. Holds its path and standard error output.
    #[error("{0} failed: {1}")]
    Failed(PathBuf, String),
    /// Error: the server setup script did not print the expected JSON that describes the command to run.
    #[error("{0} printed no peer description: {1}")]
    Output(PathBuf, serde_json::Error),
}

impl ServerLaunchSpec {
    /// Runs a server's setup script with `prepare`, which writes the server's configuration, and parses its output.
    ///
    /// # Errors
    ///
    /// Fails if the script is missing, reports the server as unavailable, fails or prints invalid output.
    pub(crate) fn prepare(
        scripts: &Path,
        name: &str,
        root: &Path,
        address: SocketAddr,
        cores: &str,
        streams: &Path,
    ) -> Result<Self, ServerSetupScriptError> {
        let (host, port) = (address.ip().to_string(), address.port().to_string());
        let mut options: Vec<(&str, &OsStr)> = vec![
            ("root", root.as_ref()),
            ("port", port.as_ref()),
            ("cores", cores.as_ref()),
            ("streams", streams.as_ref()),
        ];
        // Pass `--host` to the server's setup script only for an address other than 127.0.0.1, so that scripts for
        // local-only servers need not support the option.
        if address.ip() != Ipv4Addr::LOCALHOST {
            options.push(("host", host.as_ref()));
        }
        run_script(scripts, name, "prepare", &options)
    }
}

impl OfflineCommandLine {
    /// Asks the server's setup script for the command line that runs the offline command `verb`, such as `ingest`, on
    /// the data root `root`.
    ///
    /// # Errors
    ///
    /// Same as [`ServerLaunchSpec::prepare`]. An unsupported verb is reported as unavailable.
    pub(crate) fn query(
        scripts: &Path,
        name: &str,
        verb: &str,
        root: &Path,
        streams: &Path,
        options: &[(&str, &Path)],
    ) -> Result<Self, ServerSetupScriptError> {
        let mut all: Vec<(&str, &OsStr)> = vec![("root", root.as_ref()), ("streams", streams.as_ref())];
        all.extend(options.iter().map(|(option, value)| (*option, value.as_os_str())));
        run_script(scripts, name, verb, &all)
    }
}

/// Runs the setup script of the server under test `name` and parses its standard output as JSON.
fn run_script<T: DeserializeOwned>(
    scripts: &Path,
    name: &str,
    verb: &str,
    options: &[(&str, &OsStr)],
) -> Result<T, ServerSetupScriptError> {
    let script = scripts.join(name);
    if name.contains('/') || !script.is_file() {
        return Err(ServerSetupScriptError::Missing(script));
    }
    let mut command = process::Command::new(&script);
    command.arg(verb);
    for (option, value) in options {
        command.arg(format!("--{option}")).arg(value);
    }
    let output = command.output().map_err(|error| ServerSetupScriptError::Run(script.clone(), error))?;
    let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    match output.status.code() {
        Some(0) => {
            serde_json::from_slice(&output.stdout).map_err(|error| ServerSetupScriptError::Output(script, error))
        }
        Some(UNAVAILABLE) => Err(ServerSetupScriptError::Unavailable(message)),
        _ => Err(ServerSetupScriptError::Failed(script, message)),
    }
}
