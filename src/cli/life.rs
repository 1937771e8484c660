//! What the commands for the life of a stream share: the data root they work on, and how they end.

use std::path::PathBuf;
use std::time::Duration;

use streamcast_api::registry;
use streamcast_api::registry::{Desired, Record};
use streamcast_journal::JournalError;
use streamcast_lake::life::{LifeError, Root, Shape};

use super::common::{LogArgs, start_logging};
use super::exit::Exit;
use super::place::{PlaceArgs, check_there};
use crate::broker::open_root;
use crate::config::{Config, Log, LogLevel, StreamConfig};

/// The data root of a broker that does not run.
#[derive(Debug, clap::Args)]
pub struct RootArgs {
    #[command(flatten)]
    place: PlaceArgs,
    #[command(flatten)]
    log: LogArgs,
}

impl RootArgs {
    /// Where the data root is.
    pub fn path(&self) -> Result<PathBuf, Exit> {
        self.place.root()
    }

    /// How a stream of the data root is declared over the control API, if it is.
    pub fn declared(&self, stream: &str) -> Result<Option<Record>, Exit> {
        registry::declared(&self.path()?, stream).map_err(|error| Exit::File.because(error))
    }

    /// How the configuration declares a stream, if it does.
    pub fn stream_config(&self, stream: &str) -> Result<Option<StreamConfig>, Exit> {
        Ok(self.place.config()?.streams.into_iter().find(|it| it.name == stream))
    }

    /// Where a profile of the configuration has tables, if it says.
    pub fn place_of(&self, profile: &str) -> Result<Option<String>, Exit> {
        Ok(self.place.config()?.registry.and_then(|registry| registry.profile(profile)?.published.clone()))
    }

    /// Refuses to revive a stream that the broker would retire again, or to advise that.
    pub fn refuse_retired(&self, stream: &str) -> Result<(), Exit> {
        if self.declared(stream)?.is_none_or(|record| record.desired != Desired::Retired) {
            return Ok(());
        }
        Err(Exit::Usage.because(format_args!(
            "stream {stream:?} was retired over the control API, which is for ever: the broker would retire it again; \
             declare a new one"
        )))
    }

    /// Refuses a stream that was declared over the control API, which does to it what its `verb` says, and one whose history is guarded.
    pub fn refuse_declared(&self, stream: &str, verb: &str) -> Result<(), Exit> {
        match self.declared(stream)? {
            None => refuse_guarded(&self.place.config()?, stream),
            Some(_) => Err(Exit::Usage.because(format_args!(
                "stream {stream:?} is declared over the control API, and its declaration would not know of it: start the \
                 broker and use `streamcast-uring remote {verb}`"
            ))),
        }
    }

    /// The configuration of a data root that has to be there. Logging begins.
    pub fn configured(&self) -> Result<Config, Exit> {
        let config = self.place.config()?;
        check_there(&config.root)?;
        self.start_logging()?;
        Ok(config)
    }

    /// Opens the data root, which has to be there.
    pub fn open(&self) -> Result<Root, Exit> {
        opened(&self.configured()?)
    }

    /// Opens the data root, or makes one; tells which.
    pub fn open_or_make(&self) -> Result<(Root, bool), Exit> {
        let config = self.place.config()?;
        let is_made = !config.root.exists();
        self.start_logging()?;
        Ok((opened(&config)?, is_made))
    }

    fn start_logging(&self) -> Result<(), Exit> {
        let mut log = Log { level: LogLevel::Warn, json: Some(false) };
        self.log.clone().apply(&mut log);
        start_logging(log).map_err(|error| Exit::Usage.because(error))
    }
}

/// Refuses a stream whose history is guarded: it has to stay one log, with all of its rows.
pub fn refuse_guarded(config: &Config, stream: &str) -> Result<(), Exit> {
    if !config.guards(stream) {
        return Ok(());
    }
    Err(Exit::Usage.because(format_args!(
        "the whole history of {stream:?} is guarded; take [registry.history_guards.{stream}] out of the configuration first"
    )))
}

/// What the configuration demands of a stream that is to be made or restored. Refuses one that it gives no log.
pub fn configured_shape(declared: StreamConfig) -> Result<Shape, Exit> {
    if !declared.durable && !declared.open {
        return Err(Exit::Usage.because(format_args!(
            "stream {:?} is declared in the configuration without a log; give it one there",
            declared.name
        )));
    }
    Ok(if declared.may_migrate() {
        Shape::new(None, Vec::new(), declared.published)
    } else {
        Shape::new(declared.schema.as_ref(), declared.sort_by, declared.published)
    })
}

/// Opens the data root of a configuration.
pub fn opened(config: &Config) -> Result<Root, Exit> {
    open_root(&config.root, config).map_err(|error| failed(&error))
}

/// Tells why a step was not made, with the code that fits.
pub fn failed(error: &LifeError) -> Exit {
    let exit = match error {
        LifeError::NoStream { .. } | LifeError::Short { .. } | LifeError::Moving { .. } => Exit::Failed,
        LifeError::Retired { .. }
        | LifeError::NothingToFlush { .. }
        | LifeError::NotRetired { .. }
        | LifeError::RetiredThere { .. }
        | LifeError::Schema { .. }
        | LifeError::SortBy { .. }
        | LifeError::TypeChange { .. }
        | LifeError::Exists { .. }
        | LifeError::Deleting { .. }
        | LifeError::NotAsDeclared { .. }
        | LifeError::Replica { .. }
        | LifeError::Buffered { .. }
        | LifeError::SkipsAll { .. }
        | LifeError::Journal(JournalError::Name(_) | JournalError::Differs { .. }) => Exit::Usage,
        _ => Exit::File,
    };
    exit.because(error)
}

/// How long something is kept; `None` is for ever.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Kept(pub Option<Duration>);

/// A time span such as `30d`, `12h`, `90s` or `1.5h`, or `none`.
///
/// # Errors
/// The message for somebody who wrote something else.
pub fn span_or_none(text: &str) -> Result<Kept, String> {
    const UNITS: [(&str, f64); 7] =
        [("ms", 1e-3), ("s", 1.0), ("min", 60.0), ("m", 60.0), ("h", 3_600.0), ("d", 86_400.0), ("w", 604_800.0)];
    if text == "none" {
        return Ok(Kept(None));
    }
    let digits = text.find(|character: char| !character.is_ascii_digit() && character != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let unit = UNITS.iter().find(|(name, _)| *name == unit.trim()).map(|(_, seconds)| *seconds);
    match number.parse::<f64>().ok().zip(unit).map(|(number, unit)| number * unit) {
        Some(seconds) if (1e-6..=1e10).contains(&seconds) => Ok(Kept(Some(Duration::from_secs_f64(seconds)))),
        _ => Err("write a span above zero with its unit, such as 30d, 12h, 45m or 90s, or none".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_have_a_unit() {
        for (text, seconds) in
            [("30d", 2_592_000.0), ("12h", 43_200.0), ("0.5s", 0.5), ("500ms", 0.5), ("2w", 1_209_600.0)]
        {
            assert_eq!(span_or_none(text), Ok(Kept(Some(Duration::from_secs_f64(seconds)))), "{text}");
        }
        assert_eq!(span_or_none("none"), Ok(Kept(None)));
        for text in ["", "30", "d", "-1s", "0s", "1y", "1e3s", "99999999w", "1.2.3s"] {
            assert!(span_or_none(text).is_err(), "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_span_is_refused_or_has_microseconds(text in "[-é]?[0-9.]{0,22}(e9)? ?(ms|min|[smhdwé])?") {
            if let Ok(Kept(Some(span))) = span_or_none(&text) {
                assert!(i64::try_from(span.as_micros()).is_ok());
            }
        }
    }
}
