//! Resolves the configuration file and the data root in the same way as `serve`.

use std::path::{Path, PathBuf};

use streamcast_config::BrokerConfig;
use streamcast_journal::JOURNAL_FILE;
use streamcast_sys::may_exist;

use super::error::CliError;
use super::exit::{CliExitCode, CliResult};

/// The configuration file that is read if `--config` is not given.
const DEFAULT_CONFIG_FILE: &str = "streamcast.toml";

/// The `--root` and `--config` options, which locate a data root.
#[derive(Debug, clap::Args)]
pub(crate) struct DataRootArgs {
    /// Data root [default: `root` of the configuration, else data]
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    /// Configuration file [default: streamcast.toml, if present]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

impl DataRootArgs {
    /// Loads the configuration and applies `--root` to it.
    pub(crate) fn config(&self) -> CliResult<BrokerConfig> {
        let mut config = match config_path(self.config.clone()) {
            Some(path) => BrokerConfig::load(&path).map_err(CliExitCode::config)?,
            None => BrokerConfig::default(),
        };
        if let Some(root) = &self.root {
            config.root.clone_from(root);
        }
        Ok(config)
    }

    /// Like [`Self::config`], but `--root` without `--config` gives the default configuration.
    pub(crate) fn config_unless_root_only(&self) -> CliResult<BrokerConfig> {
        match (&self.root, &self.config) {
            (Some(root), None) => Ok(BrokerConfig { root: root.clone(), ..BrokerConfig::default() }),
            _ => self.config(),
        }
    }

    /// The value of `--root`.
    pub(crate) fn given_root(&self) -> Option<&Path> {
        self.root.as_deref()
    }

    /// Whether `--root` or `--config` was given.
    pub(crate) fn is_given(&self) -> bool {
        self.root.is_some() || self.config.is_some()
    }

    /// Path of the data root. With `--root`, the configuration file is not read.
    pub(crate) fn root(&self) -> CliResult<PathBuf> {
        match &self.root {
            Some(root) => Ok(root.clone()),
            None => self.config().map(|config| config.root),
        }
    }
}

/// The configuration file to read: the explicit one, or `streamcast.toml` if it exists. A dangling symlink counts as
/// existing, because its volume may be unmounted.
pub(crate) fn config_path(explicit: Option<PathBuf>) -> Option<PathBuf> {
    explicit.or_else(|| Some(PathBuf::from(DEFAULT_CONFIG_FILE)).filter(|path| path.is_symlink() || may_exist(path)))
}

/// Fails if `root` contains no journal.
pub(crate) fn ensure_data_root_exists(root: &Path) -> CliResult {
    if root.join(JOURNAL_FILE).exists() {
        return Ok(());
    }
    Err(CliExitCode::File.report(&CliError::DataRootNotFound(root.to_owned())))
}
