//! The run-time parameters of a session.
//!
//! A value that would change results is refused, because the engine has no such settings.

use std::collections::BTreeMap;
use std::time::Duration;

use streamcast_query::postgres::{SETTINGS, setting};

use crate::error::{INVALID_VALUE, LIMIT_EXCEEDED, NOT_SUPPORTED, PgError, Result, UNKNOWN_OBJECT};

/// The limit on the names and values that a session has set.
const MAX_SETTINGS_BYTES: usize = 16 << 10;

const UTC_NAMES: &[&str] = &["utc", "etc/utc", "gmt", "etc/gmt", "z", "0", "+00", "+00:00", "universal"];

#[derive(Debug, Clone, Default)]
pub(crate) struct SessionSettings {
    /// The values that differ from the defaults, by name in lower case.
    values: BTreeMap<String, String>,
    at_startup: BTreeMap<String, String>,
    /// The values to restore if the transaction is rolled back.
    at_begin: Option<BTreeMap<String, String>>,
    /// The name of the database that the client asked for.
    pub(crate) database: Option<String>,
    /// The values to restore at the end of the transaction, after a `SET LOCAL`.
    outside_transaction: Option<BTreeMap<String, String>>,
}

impl SessionSettings {
    /// Applies the parameters of a startup message. Drivers send the zone of their machine unasked, so that is ignored.
    /// The session reports UTC to them.
    pub(crate) fn new(parameters: &BTreeMap<String, String>) -> Result<Self> {
        let database = parameters.get("database").or(parameters.get("user")).cloned();
        let mut settings = Self { database, ..Self::default() };
        let options = parameters.get("options").map_or("", String::as_str).split_whitespace();
        let options =
            options.filter_map(|option| option.trim_start_matches("-c").trim_start_matches("--").split_once('='));
        let plain =
            parameters.iter().filter(|(name, _)| matches!(name.as_str(), "application_name" | "statement_timeout"));
        for (name, value) in options.chain(plain.map(|(name, value)| (name.as_str(), value.as_str()))) {
            settings.set(name, value, false)?;
        }
        settings.at_startup = settings.values.clone();
        Ok(settings)
    }

    pub(crate) fn set(&mut self, name: &str, value: &str, is_local: bool) -> Result<()> {
        let name = name.to_ascii_lowercase();
        let wanted = value.to_ascii_lowercase();
        let is_current = match name.as_str() {
            "timezone" if UTC_NAMES.contains(&wanted.as_str()) => true,
            "timezone" => {
                return Err(PgError::new(NOT_SUPPORTED, "the session's zone is UTC; convert times with AT TIME ZONE"));
            }
            "client_encoding" => matches!(wanted.as_str(), "utf8" | "utf-8" | "unicode"),
            "datestyle" => wanted.starts_with("iso"),
            "search_path" => wanted.contains("public"),
            "bytea_output"
            | "intervalstyle"
            | "standard_conforming_strings"
            | "transaction_isolation"
            | "default_transaction_isolation"
            | "server_version"
            | "server_encoding"
            | "is_superuser"
            | "role" => setting(&name).is_some_and(|(_, fixed)| fixed == wanted),
            _ => return self.store(name, value, is_local),
        };
        if is_current { Ok(()) } else { Err(PgError::new(NOT_SUPPORTED, format!("{name} cannot be set to {value:?}"))) }
    }

    fn store(&mut self, name: String, value: &str, is_local: bool) -> Result<()> {
        if name == "statement_timeout" && parse_duration(value).is_none() {
            return Err(PgError::new(INVALID_VALUE, format!("{value:?} is not a duration such as '30s'")));
        }
        let others = self.values.iter().filter(|(known, _)| **known != name);
        if others.map(|(name, value)| name.len() + value.len()).sum::<usize>() + name.len() + value.len()
            > MAX_SETTINGS_BYTES
        {
            return Err(PgError::new(
                LIMIT_EXCEEDED,
                format!("the settings have more than {MAX_SETTINGS_BYTES} bytes"),
            ));
        }
        if is_local {
            self.outside_transaction.get_or_insert_with(|| self.values.clone());
        } else if let Some(lasting) = &mut self.outside_transaction {
            lasting.insert(name.clone(), value.to_owned());
        }
        self.values.insert(name, value.to_owned());
        Ok(())
    }

    /// Restores one parameter, or all.
    pub(crate) fn reset(&mut self, name: Option<&str>) {
        let is_reset = |known: &String| name.is_none_or(|name| name.eq_ignore_ascii_case(known));
        for values in [Some(&mut self.values), self.outside_transaction.as_mut()].into_iter().flatten() {
            values.retain(|known, _| !is_reset(known));
            values.extend(self.at_startup.clone().into_iter().filter(|(known, _)| is_reset(known)));
        }
    }

    pub(crate) fn begin_transaction(&mut self) {
        self.at_begin.get_or_insert_with(|| self.outside_transaction.as_ref().unwrap_or(&self.values).clone());
    }

    /// Makes the end of the transaction undo all its changes.
    pub(crate) fn roll_back(&mut self) {
        self.outside_transaction = self.at_begin.take().or(self.outside_transaction.take());
    }

    pub(crate) fn end_transaction(&mut self) {
        self.at_begin = None;
        if let Some(lasting) = self.outside_transaction.take() {
            self.values = lasting;
        }
    }

    /// Returns the exact name and the value of a parameter.
    pub(crate) fn get<'a>(&'a self, name: &'a str) -> Result<(&'a str, &'a str)> {
        let default = setting(name);
        let value = self.values.get(&name.to_ascii_lowercase()).map(String::as_str).or(default.map(|(_, value)| value));
        let unknown = || PgError::new(UNKNOWN_OBJECT, format!("unrecognized configuration parameter {name:?}"));
        Ok((default.map_or(name, |(exact, _)| exact), value.ok_or_else(unknown)?))
    }

    /// Returns the name and value of each known parameter, and whether a client is notified of it.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&str, &str, bool)> {
        SETTINGS
            .iter()
            .map(|(name, default, is_reported)| (*name, self.get(name).map_or(*default, |it| it.1), *is_reported))
    }

    pub(crate) fn statement_timeout(&self) -> Option<Duration> {
        parse_duration(self.values.get("statement_timeout")?).filter(|timeout| !timeout.is_zero())
    }
}

/// Reads a number with a unit, or of milliseconds.
fn parse_duration(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(text.find(|it: char| !it.is_ascii_digit()).unwrap_or(text.len()));
    let units = [("", 1), ("ms", 1), ("s", 1_000), ("min", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
    let (_, milliseconds) = units.into_iter().find(|(name, _)| *name == unit.trim())?;
    Some(Duration::from_millis(u64::from(number.parse::<u32>().ok()?) * milliseconds))
}
