//! Where the data root is: for commands beside a broker, the one that it would be started on.

use std::path::PathBuf;

use streamcast_journal::JOURNAL_FILE;
use streamcast_sys::disk::may_exist;

use super::exit::Exit;
use crate::config::Config;

/// The configuration that is read when none is named.
pub const DEFAULT_FILE: &str = "streamcast.toml";

/// A data root, and the configuration that goes with it.
#[derive(Debug, clap::Args)]
pub struct PlaceArgs {
    /// Data root [default: `root` of the configuration file, which is data if it does not say]
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    /// Configuration file of the broker: what it says holds here as well, as far as it matters [default: streamcast.toml,
    /// if there is one]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

impl PlaceArgs {
    /// What the broker would be configured with; the data root is the one of the command line, if that names one.
    pub fn config(&self) -> Result<Config, Exit> {
        let mut config = match chosen_file(self.config.clone()) {
            Some(path) => Config::load(&path).map_err(|error| Exit::config(&error))?,
            None => Config::default(),
        };
        if let Some(root) = &self.root {
            config.root.clone_from(root);
        }
        Ok(config)
    }

    /// The same, unless the command line names a data root and no file.
    pub fn config_if_meant(&self) -> Result<Option<Config>, Exit> {
        (self.root.is_none() || self.config.is_some()).then(|| self.config()).transpose()
    }

    /// The data root alone. Nothing is read if the command line names it.
    pub fn root(&self) -> Result<PathBuf, Exit> {
        match &self.root {
            Some(root) => Ok(root.clone()),
            None => self.config().map(|config| config.root),
        }
    }
}

/// The configuration file: the named one, or the usual one if there is one. A link to nothing is one: its disk may be away.
pub fn chosen_file(named: Option<PathBuf>) -> Option<PathBuf> {
    named.or_else(|| Some(PathBuf::from(DEFAULT_FILE)).filter(|path| path.is_symlink() || may_exist(path)))
}

/// Refuses a data root that there is not.
pub fn check_there(root: &std::path::Path) -> Result<(), Exit> {
    if root.join(JOURNAL_FILE).exists() {
        return Ok(());
    }
    let root = root.display();
    Err(Exit::File.because(format_args!("there is no journal in {root}; name the data root with --root")))
}
