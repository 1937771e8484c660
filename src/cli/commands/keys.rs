//! The `keys` command: manages API keys and hashes passwords.

use std::collections::BTreeMap;
use std::io::{BufRead, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use streamcast_auth::{
    ApiKeyFile, ApiKeyRecord, GrantsConfig, StringOrList, api_key_id, check_password, hash_password, unix_seconds,
};
use streamcast_config::BrokerConfig;
use streamcast_proto::DiagnosticDisplayExt as _;

use crate::cli::data_root::config_path;
use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult, ResultOrExitExt as _};
use crate::cli::help::examples;
use crate::cli::print::{print_stderr, print_stdout, write_stderr};

/// Manage API keys and hash passwords
///
/// A running broker applies changes to the key file within seconds.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["keys add dashboard --grant 'data.read=trades.*' --expires 90d", "keys list"]))]
pub(crate) struct ApiKeysCommandArgs {
    #[command(subcommand)]
    action: ApiKeysSubcommand,
}

#[derive(Debug, clap::Subcommand)]
enum ApiKeysSubcommand {
    Add(AddApiKeyCommandArgs),
    List(ListApiKeysCommandArgs),
    Revoke(RevokeApiKeyCommandArgs),
    Password(HashPasswordArgs),
}

/// Create an API key and print it once; only its hash is stored
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["keys add dashboard --grant 'data.read=trades.*' --expires 90d"]))]
struct AddApiKeyCommandArgs {
    /// Name of the principal that uses the key
    name: String,
    /// Grant an action (data.read, data.publish, stats.read, control.read, control.mutate, control.migrate, data.*) on
    /// comma-separated streams (trades, trades.*, *); repeatable [default: the principal's grants in the policy]
    #[arg(long = "grant", value_name = "ACTION=STREAM", value_parser = parse_grant)]
    grants: Vec<PermissionGrantArg>,
    /// Lifetime with unit s, m, h or d, such as 90d [default: unlimited]
    #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
    expires: Option<Duration>,
    #[command(flatten)]
    file: ApiKeyFileCliArgs,
}

/// List API keys, without their secrets
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["keys list --json"]))]
struct ListApiKeysCommandArgs {
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    file: ApiKeyFileCliArgs,
}

/// Revoke an API key
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["keys revoke KEY_ID"]))]
struct RevokeApiKeyCommandArgs {
    /// Key id (the part between the underscores), or the whole key
    id: String,
    #[command(flatten)]
    file: ApiKeyFileCliArgs,
}

/// Hash a password from stdin for the policy file
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["keys password < password.txt"]))]
struct HashPasswordArgs {}

/// Options that locate the API key file.
#[derive(Debug, clap::Args)]
struct ApiKeyFileCliArgs {
    /// API key file [default: `auth.keys` of the configuration, else keys.json]
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Configuration file [default: streamcast.toml, if present]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

impl ApiKeyFileCliArgs {
    fn path(self) -> CliResult<PathBuf> {
        if let Some(path) = self.file {
            return Ok(path);
        }
        let config = config_path(self.config).map(|path| BrokerConfig::load(&path)).transpose();
        let keys = config.map_err(CliExitCode::config)?.and_then(|config| config.auth.keys);
        Ok(keys.unwrap_or_else(|| PathBuf::from("keys.json")))
    }
}

/// Runs a `keys` subcommand.
pub(crate) fn run(args: ApiKeysCommandArgs) -> CliResult {
    match args.action {
        ApiKeysSubcommand::Add(AddApiKeyCommandArgs { name, grants, expires, file }) => {
            add(&name, grants, expires, &file.path()?)
        }
        ApiKeysSubcommand::List(ListApiKeysCommandArgs { json, file }) => list(&file.path()?, json),
        ApiKeysSubcommand::Revoke(RevokeApiKeyCommandArgs { id, file }) => {
            revoke(api_key_id(&id).unwrap_or(&id), &file.path()?)
        }
        ApiKeysSubcommand::Password(_) => password(),
    }
}

fn add(name: &str, grants: Vec<PermissionGrantArg>, expires: Option<Duration>, path: &Path) -> CliResult {
    let grants = (!grants.is_empty()).then(|| {
        let mut table = BTreeMap::<String, Vec<String>>::new();
        grants.into_iter().for_each(|(action, mut streams)| table.entry(action).or_default().append(&mut streams));
        GrantsConfig::Some(table.into_iter().map(|(action, streams)| (action, StringOrList::More(streams))).collect())
    });
    if name.is_empty() || name.contains(':') || name.chars().any(char::is_control) {
        return Err(CliExitCode::Usage.report(&CliError::InvalidPrincipalName));
    }
    if let Some(warning) = grants.as_ref().and_then(GrantsConfig::lint) {
        print_stderr(format_args!("warning: {warning}"));
    }
    let _lock = ApiKeyFile::lock(path).or_exit(CliExitCode::File)?;
    let mut file = ApiKeyFile::load_or_new(path).or_exit(CliExitCode::File)?;
    let (record, key) = ApiKeyRecord::generate(name, expires, grants);
    let id = record.id.clone();
    file.keys.push(record);
    file.save(path).or_exit(CliExitCode::File)?;
    // Unlike other output, a broken pipe is an error here: only a hash of the new API key is stored, so it can never be
    // printed again.
    if let Err(error) = writeln!(std::io::stdout(), "{key}") {
        file.keys.pop();
        file.save(path).or_exit(CliExitCode::File)?;
        return Err(CliExitCode::File.report(&CliError::KeyNotPrinted(error)));
    }
    print_stderr(format_args!("added key {id} for {name} to {}; it cannot be shown again", path.display()));
    Ok(())
}

fn list(path: &Path, json: bool) -> CliResult {
    let file = ApiKeyFile::load(path).or_exit(CliExitCode::File)?;
    let now = unix_seconds(SystemTime::now());
    let line = |key: &ApiKeyRecord| {
        if json {
            let ApiKeyRecord { id, name, created, expires, grants, .. } = key;
            return serde_json::json!({"id": id, "name": name, "created": created, "expires": expires, "grants": grants})
                .to_string();
        }
        let expires = match key.expires.map(|at| at.saturating_sub(now)) {
            None => "no expiry".to_owned(),
            Some(0) => "expired".to_owned(),
            Some(left_s @ ..3600) => format!("{} min left", left_s.div_ceil(60)),
            Some(left_s @ ..86_400) => format!("{} h left", left_s.div_ceil(3600)),
            Some(left_s) => format!("{} d left", left_s.div_ceil(86_400)),
        };
        format!("{}  {:<24} {:<12} {}", key.id, key.name, expires, describe_grants(key.grants.as_ref()))
    };
    let lines: Vec<String> = file.keys.iter().map(line).collect();
    print_stdout(lines.join("\n"))
}

fn describe_grants(grants: Option<&GrantsConfig>) -> String {
    match grants {
        None => "from the policy".to_owned(),
        Some(GrantsConfig::All(all)) => all.clone(),
        Some(GrantsConfig::Some(table)) => {
            let each = table.iter().map(|(action, streams)| format!("{action}={}", streams.as_slice().join(",")));
            each.collect::<Vec<_>>().join(" ")
        }
    }
}

fn revoke(id: &str, path: &Path) -> CliResult {
    let _lock = ApiKeyFile::lock(path).or_exit(CliExitCode::File)?;
    let mut file = ApiKeyFile::load(path).or_exit(CliExitCode::File)?;
    let before = file.keys.len();
    file.keys.retain(|key| key.id != id);
    if file.keys.len() == before {
        return Err(CliExitCode::Failed.report(&CliError::KeyNotFound(id.to_owned())));
    }
    file.save(path).or_exit(CliExitCode::File)?;
    print_stdout(format_args!("revoked {id}"))
}

fn password() -> CliResult {
    if std::io::stdin().is_terminal() {
        write_stderr("Password (visible as you type): ");
    }
    let mut line = String::new();
    let read = std::io::stdin().lock().read_line(&mut line);
    read.map_err(|source| CliError::Input { path: "stdin".into(), source }).or_exit(CliExitCode::File)?;
    // Strip the byte order mark that some editors write at the start of a file.
    let password = line.trim_start_matches('\u{feff}').trim_end_matches(['\n', '\r']);
    if password.is_empty() {
        return Err(CliExitCode::Usage.report(&CliError::EmptyPassword));
    }
    check_password(password).or_exit(CliExitCode::Usage)?;
    print_stdout(hash_password(password).or_exit(CliExitCode::Failed)?)
}

/// Value of `--grant`: an action and the stream patterns that it is granted on.
type PermissionGrantArg = (String, Vec<String>);

fn parse_grant(text: &str) -> Result<PermissionGrantArg, String> {
    let (action, streams) = text.split_once('=').ok_or("expected ACTION=STREAM, such as data.read=trades.*")?;
    let streams: Vec<String> = streams.split(',').map(str::to_owned).collect();
    let table = [(action.to_owned(), StringOrList::More(streams.clone()))];
    GrantsConfig::Some(table.into_iter().collect()).compile().map_err(|error| error.coded().to_string())?;
    Ok((action.to_owned(), streams))
}

fn parse_lifetime(text: &str) -> Result<Duration, String> {
    let unit_s = match text.chars().last() {
        Some('s') => 1,
        Some('m') => 60,
        Some('h') => 3_600,
        Some('d') => 86_400,
        _ => 0,
    };
    let number = text.get(..text.len().saturating_sub(1)).and_then(|digits| digits.parse::<u64>().ok());
    match number.and_then(|number| number.checked_mul(unit_s)) {
        Some(seconds) if seconds > 0 && seconds < 1 << 40 => Ok(Duration::from_secs(seconds)),
        _ => Err("expected a number with unit s, m, h or d, such as 90d".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifetimes_and_grants_are_parsed() {
        assert_eq!(parse_lifetime("90d"), Ok(Duration::from_secs(90 * 86_400)));
        assert_eq!(parse_lifetime("2h"), Ok(Duration::from_secs(7_200)));
        for invalid in ["", "d", "1", "0d", "-1d", "1w", "99999999999999999d", "é"] {
            assert!(parse_lifetime(invalid).is_err(), "{invalid}");
        }
        assert_eq!(parse_grant("data.*=trades.*"), Ok(("data.*".to_owned(), vec!["trades.*".to_owned()])));
        assert_eq!(parse_grant("data.read=a,b"), Ok(("data.read".to_owned(), vec!["a".to_owned(), "b".to_owned()])));
        for invalid in ["data.read", "data.reed=x", "=x"] {
            assert!(parse_grant(invalid).is_err(), "{invalid}");
        }
    }

    proptest::proptest! {
        #[test]
        fn accepted_lifetimes_never_overflow_the_clock(text in "[-+é]?[0-9]{0,22}[smhdé]?") {
            if let Ok(lifetime) = parse_lifetime(&text) {
                assert!(std::time::SystemTime::now().checked_add(lifetime).is_some());
            }
        }
    }
}
