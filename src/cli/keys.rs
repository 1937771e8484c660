//! `keys`: the keys that clients show, and the hashes of passwords.

use std::io::{BufRead, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use streamcast_auth::{AuthError, GrantsText, Key, KeyFile, OneOrMore, check_password, hash_password, id_of, unix_s};

use super::exit::Exit;
use super::place::chosen_file;
use super::tell::{note, show, tell};
use crate::config::Config;

/// Make, list and revoke the keys that clients show. A running broker reads the file again on SIGHUP
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    Add(Add),
    List(List),
    Revoke(Revoke),
    Password(Password),
}

/// Make a key and print it, once: only its hash is kept
#[derive(Debug, clap::Args)]
struct Add {
    /// Name of whoever shows the key. Without --grant the key may do what the policy's principal of that name may
    name: String,
    /// What the key may do: ACTION=STREAM, where ACTION is data.read, data.publish, stats.read, control.read,
    /// control.mutate, control.migrate or such as data.*, and STREAM a name, a prefix such as trades.*, or * for all, or
    /// several of them with commas between; several times for more actions [default: what the policy says]
    #[arg(long = "grant", value_name = "ACTION=STREAM", value_parser = grant)]
    grants: Vec<Grant>,
    /// How long the key is good: a number with s, m, h or d, such as 90d [default: until it is revoked]
    #[arg(long, value_name = "TIME", value_parser = lifetime)]
    expires: Option<Duration>,
    #[command(flatten)]
    file: File,
}

/// List keys; the keys themselves are not kept and cannot be shown
#[derive(Debug, clap::Args)]
struct List {
    /// One JSON object a line
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    file: File,
}

/// Revoke a key
#[derive(Debug, clap::Args)]
struct Revoke {
    /// Id of the key, the part between its underscores; or the key itself
    id: String,
    #[command(flatten)]
    file: File,
}

/// Hash a password, read from standard input, for the policy file
#[derive(Debug, clap::Args)]
struct Password {}

/// The file of keys.
#[derive(Debug, clap::Args)]
struct File {
    /// File of the keys, the one that the broker is given as --keys [default: `auth.keys` of the configuration file, else
    /// keys.json]
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Configuration file of the broker [default: streamcast.toml, if there is one]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

impl File {
    fn path(self) -> Result<PathBuf, Exit> {
        if let Some(path) = self.file {
            return Ok(path);
        }
        let config = chosen_file(self.config).map(|path| Config::load(&path)).transpose();
        let keys = config.map_err(|error| Exit::config(&error))?.and_then(|config| config.auth.keys);
        Ok(keys.unwrap_or_else(|| PathBuf::from("keys.json")))
    }

    fn work(self, act: impl FnOnce(&Path) -> Result<Exit, AuthError>) -> Exit {
        match self.path() {
            Ok(path) => act(&path).unwrap_or_else(|error| Exit::File.because(error)),
            Err(exit) => exit,
        }
    }
}

/// Runs the command.
pub fn run(args: Args) -> Exit {
    match args.action {
        Action::Add(Add { name, grants, expires, file }) => file.work(|path| add(&name, grants, expires, path)),
        Action::List(List { json, file }) => file.work(|path| list(path, json)),
        Action::Revoke(Revoke { id, file }) => file.work(|path| revoke(id_of(&id).unwrap_or(&id), path)),
        Action::Password(_) => password(),
    }
}

fn add(name: &str, grants: Vec<Grant>, expires: Option<Duration>, path: &Path) -> Result<Exit, AuthError> {
    let grants = (!grants.is_empty()).then(|| {
        let mut table = std::collections::BTreeMap::<String, Vec<String>>::new();
        grants.into_iter().for_each(|(action, mut streams)| table.entry(action).or_default().append(&mut streams));
        GrantsText::Some(table.into_iter().map(|(action, streams)| (action, OneOrMore::More(streams))).collect())
    });
    if name.is_empty() || name.contains(':') || name.chars().any(char::is_control) {
        return Ok(Exit::Usage.because("a name has at least one character, no colon and no control characters"));
    }
    if let Some(doubt) = grants.as_ref().and_then(GrantsText::doubt) {
        note(format_args!("warning: {doubt}"));
    }
    let _lock = KeyFile::lock(path)?;
    let mut file = KeyFile::load_or_new(path)?;
    let (kept, key) = Key::generate(name, expires, grants);
    let id = kept.id.clone();
    file.keys.push(kept);
    file.save(path)?;
    // Here a pipe without a reader is a failure, too.
    if let Err(error) = writeln!(std::io::stdout(), "{key}") {
        file.keys.pop();
        file.save(path)?;
        return Ok(Exit::File.because(format_args!("the output cannot be written, so no key was added: {error}")));
    }
    note(format_args!(
        "key {id} for {name}, in {}; it is not shown again. Send SIGHUP to a running broker.",
        path.display()
    ));
    Ok(Exit::Done)
}

fn list(path: &Path, json: bool) -> Result<Exit, AuthError> {
    let file = KeyFile::load(path)?;
    let now = unix_s(SystemTime::now());
    let line = |key: &Key| {
        if json {
            let Key { id, name, created, expires, grants, .. } = key;
            return serde_json::json!({"id": id, "name": name, "created": created, "expires": expires, "grants": grants})
                .to_string();
        }
        let expires = match key.expires.map(|at| at.saturating_sub(now)) {
            None => "no end".to_owned(),
            Some(0) => "expired".to_owned(),
            Some(left_s @ ..3600) => format!("{} min left", left_s.div_ceil(60)),
            Some(left_s @ ..86_400) => format!("{} h left", left_s.div_ceil(3600)),
            Some(left_s) => format!("{} d left", left_s.div_ceil(86_400)),
        };
        format!("{}  {:<24} {:<12} {}", key.id, key.name, expires, grants_in_words(key.grants.as_ref()))
    };
    let lines: Vec<String> = file.keys.iter().map(line).collect();
    Ok(if lines.is_empty() { Exit::Done } else { tell(lines.join("\n")) })
}

fn grants_in_words(grants: Option<&GrantsText>) -> String {
    match grants {
        None => "as the policy says".to_owned(),
        Some(GrantsText::All(all)) => all.clone(),
        Some(GrantsText::Some(table)) => {
            let each = table.iter().map(|(action, streams)| format!("{action}={}", streams.texts().join(",")));
            each.collect::<Vec<_>>().join(" ")
        }
    }
}

fn revoke(id: &str, path: &Path) -> Result<Exit, AuthError> {
    let _lock = KeyFile::lock(path)?;
    let mut file = KeyFile::load(path)?;
    let before = file.keys.len();
    file.keys.retain(|key| key.id != id);
    if file.keys.len() == before {
        return Ok(Exit::Failed.because(format_args!("there is no key {id:?}; `keys list` shows them")));
    }
    file.save(path)?;
    let told = tell(format_args!("revoked {id}"));
    note("Send SIGHUP to a running broker.");
    Ok(told)
}

fn password() -> Exit {
    if std::io::stdin().is_terminal() {
        show("Password (it is shown while you type): ");
    }
    let mut line = String::new();
    if let Err(error) = std::io::stdin().lock().read_line(&mut line) {
        return Exit::File.because(format_args!("standard input: {error}"));
    }
    // Some editors begin a file with a mark of its byte order, which nobody types.
    let password = line.trim_start_matches('\u{feff}').trim_end_matches(['\n', '\r']);
    if password.is_empty() {
        return Exit::Usage.because("no password on standard input");
    }
    if let Err(why) = check_password(password) {
        return Exit::Usage.because(why);
    }
    match hash_password(password) {
        Ok(hash) => tell(hash),
        Err(error) => Exit::Failed.because(error),
    }
}

/// An action and the streams it is allowed on.
type Grant = (String, Vec<String>);

fn grant(text: &str) -> Result<Grant, String> {
    let (action, streams) = text.split_once('=').ok_or("write ACTION=STREAM, such as data.read=trades.*")?;
    let streams: Vec<String> = streams.split(',').map(str::to_owned).collect();
    let table = [(action.to_owned(), OneOrMore::More(streams.clone()))];
    GrantsText::Some(table.into_iter().collect()).grants()?;
    Ok((action.to_owned(), streams))
}

fn lifetime(text: &str) -> Result<Duration, String> {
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
        _ => Err("write a number with s, m, h or d, such as 90d".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_grants_are_read() {
        assert_eq!(lifetime("90d"), Ok(Duration::from_secs(90 * 86_400)));
        assert_eq!(lifetime("2h"), Ok(Duration::from_secs(7_200)));
        for wrong in ["", "d", "1", "0d", "-1d", "1w", "99999999999999999d", "é"] {
            assert!(lifetime(wrong).is_err(), "{wrong}");
        }
        assert_eq!(grant("data.*=trades.*"), Ok(("data.*".to_owned(), vec!["trades.*".to_owned()])));
        assert_eq!(grant("data.read=a,b"), Ok(("data.read".to_owned(), vec!["a".to_owned(), "b".to_owned()])));
        for wrong in ["data.read", "data.reed=x", "=x"] {
            assert!(grant(wrong).is_err(), "{wrong}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_lifetime_is_refused_or_ends_at_some_time(text in "[-+é]?[0-9]{0,22}[smhdé]?") {
            if let Ok(lifetime) = lifetime(&text) {
                assert!(std::time::SystemTime::now().checked_add(lifetime).is_some());
            }
        }
    }
}
