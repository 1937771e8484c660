//! Options and checks shared by the offline commands, which work on a data root while the broker is stopped.

use std::path::{Path, PathBuf};

use streamcast_api::{DesiredStreamState, StreamRegistryRecord, read_declaration};
use streamcast_journal::JournalError;
use streamcast_lake::{DeclaredTableLayout, LifecycleError, OfflineDataRoot};
use streamcast_proto::Schema;

use super::data_root::{DataRootArgs, ensure_data_root_exists};
use super::error::CliError;
use super::exit::{CliExitCode, CliResult, ResultOrExitExt as _};
use super::options::{LoggingArgs, start_logging};
use crate::broker::open_data_root;
use crate::config::{BrokerConfig, LogLevel, LoggingConfig, StreamConfig, load_schema};
use crate::error_report::TypeErasedDiagnostic;

/// Options of the offline commands: data root, configuration file and logging.
#[derive(Debug, clap::Args)]
pub(crate) struct OfflineCommandCommonArgs {
    #[command(flatten)]
    location: DataRootArgs,
    #[command(flatten)]
    log: LoggingArgs,
}

impl OfflineCommandCommonArgs {
    /// Path of the data root.
    pub(crate) fn path(&self) -> CliResult<PathBuf> {
        self.location.root()
    }

    /// The stream's registry record, if the stream was declared through the control API.
    pub(crate) fn declared(&self, stream: &str) -> CliResult<Option<StreamRegistryRecord>> {
        read_declaration(&self.path()?, stream).or_exit(CliExitCode::File)
    }

    /// The stream's entry in the configuration file, if it has one.
    pub(crate) fn stream_config(&self, stream: &str) -> CliResult<Option<StreamConfig>> {
        Ok(self.location.config()?.streams.into_iter().find(|it| it.name == stream))
    }

    /// The `published` location of a configured storage profile, if it has one.
    pub(crate) fn profile_location(&self, profile: &str) -> CliResult<Option<String>> {
        Ok(self.location.config()?.registry.and_then(|registry| registry.profile(profile)?.published.clone()))
    }

    /// Fails if the stream was retired through the control API. Reviving such a stream is futile, because the broker
    /// would retire it again.
    pub(crate) fn ensure_not_retired(&self, stream: &str) -> CliResult {
        if self.declared(stream)?.is_none_or(|record| record.desired != DesiredStreamState::Retired) {
            return Ok(());
        }
        Err(CliExitCode::Usage.report(&CliError::RetiredPermanently(stream.to_owned())))
    }

    /// Fails if the stream is declared through the control API, or if `[registry.history_guards]` requires it to keep
    /// its complete history.
    pub(crate) fn ensure_not_managed(&self, stream: &str) -> CliResult {
        match self.declared(stream)? {
            None => ensure_not_guarded(&self.location.config()?, stream),
            Some(_) => Err(CliExitCode::Usage.report(&CliError::ManagedRemotely(stream.to_owned()))),
        }
    }

    /// Loads the configuration, checks that the data root exists, and starts logging.
    pub(crate) fn load_config(&self) -> CliResult<BrokerConfig> {
        let config = self.location.config()?;
        ensure_data_root_exists(&config.root)?;
        self.start_logging()?;
        Ok(config)
    }

    /// Opens and locks an existing data root.
    pub(crate) fn open(&self) -> CliResult<OfflineDataRoot> {
        open_offline_root(&self.load_config()?)
    }

    /// Opens the data root, creating it if it is missing. Also returns whether it was created.
    pub(crate) fn open_or_create(&self) -> CliResult<(OfflineDataRoot, bool)> {
        let config = self.location.config()?;
        let is_new = !config.root.exists();
        self.start_logging()?;
        Ok((open_offline_root(&config)?, is_new))
    }

    fn start_logging(&self) -> CliResult {
        let mut log = LoggingConfig { level: LogLevel::Warn, json: Some(false) };
        self.log.clone().apply(&mut log);
        start_logging(log)
    }
}

/// Fails if the stream is listed in `[registry.history_guards]`, which requires it to keep its original schema and all
/// its rows.
pub(crate) fn ensure_not_guarded(config: &BrokerConfig, stream: &str) -> CliResult {
    if !config.has_history_guard(stream) {
        return Ok(());
    }
    Err(CliExitCode::Usage.report(&CliError::HistoryGuarded(stream.to_owned())))
}

/// The schema, sort order and table location that the configuration requires of a new or restored stream. Fails if the
/// stream is configured as not durable.
pub(crate) fn configured_layout(declared: StreamConfig) -> CliResult<DeclaredTableLayout> {
    if !declared.durable && !declared.durable_unspecified {
        return Err(CliExitCode::Usage.report(&CliError::ConfiguredLiveOnly(declared.name)));
    }
    Ok(if declared.may_migrate() {
        DeclaredTableLayout::new(None, Vec::new(), declared.published)
    } else {
        DeclaredTableLayout::new(declared.schema.as_ref(), declared.sort_by, declared.published)
    })
}

/// Reads and compiles the JSON Schema of a durable stream. An invalid file fails with exit code 2.
pub(crate) fn compile_schema_file(path: &Path) -> CliResult<Schema> {
    let document = load_schema(path).map_err(CliExitCode::config)?;
    crate::config::compile_new_schema(&document)
        .map_err(|error| TypeErasedDiagnostic::new(&error).context(path.display()))
        .or_exit(CliExitCode::Usage)
}

/// Opens and locks the data root that `config` names.
pub(crate) fn open_offline_root(config: &BrokerConfig) -> CliResult<OfflineDataRoot> {
    open_data_root(&config.root, config).map_err(lifecycle_failure)
}

/// Prints a lifecycle error and returns the matching exit status.
pub(crate) fn lifecycle_failure(error: LifecycleError) -> CliExitCode {
    let exit = match &error {
        LifecycleError::StreamNotFound { .. }
        | LifecycleError::RowCountMismatch { .. }
        | LifecycleError::TaskFailed { .. } => CliExitCode::Failed,
        LifecycleError::Retired { .. }
        | LifecycleError::NothingToFlush { .. }
        | LifecycleError::NotRetired { .. }
        | LifecycleError::SourceRetired { .. }
        | LifecycleError::InvalidSchema { .. }
        | LifecycleError::InvalidSortColumn { .. }
        | LifecycleError::TypeChange { .. }
        | LifecycleError::StreamExists { .. }
        | LifecycleError::DeletionPending { .. }
        | LifecycleError::DeclarationMismatch { .. }
        | LifecycleError::BufferReplicaFound { .. }
        | LifecycleError::UnpublishedBuffer { .. }
        | LifecycleError::SkipExceedsInput { .. }
        | LifecycleError::Journal(JournalError::InvalidName(_) | JournalError::DeclarationMismatch { .. }) => {
            CliExitCode::Usage
        }
        _ => CliExitCode::File,
    };
    exit.report(&error)
}
