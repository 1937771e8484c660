//! Options and helpers of the commands that need the broker stopped.

use streamcast_config::BrokerConfig;
use streamcast_lake::{LifecycleError, OfflineDataRoot};
use streamcast_streams::{check_not_replicated, lifecycle_error, open_data_root};

use super::admin::report_admin_error;
use super::data_root::{DataRootArgs, ensure_data_root_exists};
use super::exit::{CliExitCode, CliResult};
use super::options::LoggingArgs;

/// Options of the offline commands: data root, configuration file, output format and logging.
#[derive(Debug, clap::Args)]
pub(crate) struct OfflineCommandCommonArgs {
    #[command(flatten)]
    location: DataRootArgs,
    /// Print one JSON object per line
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    log: LoggingArgs,
}

impl OfflineCommandCommonArgs {
    /// Loads the configuration, checks that the data root exists, and starts logging.
    pub(crate) fn load_config(&self) -> CliResult<BrokerConfig> {
        let config = self.location.config()?;
        ensure_data_root_exists(&config.root)?;
        self.log.start_for_command()?;
        Ok(config)
    }

    /// Opens and locks an existing data root.
    pub(crate) fn open(&self) -> CliResult<OfflineDataRoot> {
        open_offline_root(&self.load_config()?)
    }
}

/// Opens and locks the data root that `config` names.
pub(crate) fn open_offline_root(config: &BrokerConfig) -> CliResult<OfflineDataRoot> {
    check_not_replicated(&config.root).map_err(|error| report_admin_error(&error.into()))?;
    open_data_root(&config.root, config).map_err(lifecycle_failure)
}

/// Prints a lifecycle error and returns the matching exit status.
pub(crate) fn lifecycle_failure(error: LifecycleError) -> CliExitCode {
    report_admin_error(&lifecycle_error(error))
}
