//! `ingest` without a broker: writes Parquet files directly, bypassing the journal.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use streamcast_columnar::TableLayout;
use streamcast_config::BrokerConfig;
use streamcast_journal::JournalAccess as _;
use streamcast_lake::{BulkLoadProgress, CatalogError, CommittedBulkLoadRange, LifecycleError};
use streamcast_proto::{Schema, json};
use streamcast_streams::AppendedRows;

use super::Load;
use super::input::check_input;
use crate::cli::data_root::ensure_data_root_exists;
use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult, ResultOrExitExt as _};
use crate::cli::offline::{lifecycle_failure, open_offline_root};
use crate::cli::print::print_stderr;

/// Panic payload with which `ingest` unwinds out of a bulk load after a shutdown signal.
struct IngestCancelPanicPayload;

/// Loads the files into the data root of `config`.
pub(super) fn run(config: &BrokerConfig, load: &Load<'_>) -> CliResult<AppendedRows> {
    ensure_data_root_exists(&config.root)?;
    let mut root = open_offline_root(config)?;
    if let Some(record) = root.journal().record(load.request.stream)
        && let Some(validator) = root.journal().validator_source(record.id).or_exit(CliExitCode::File)?
    {
        let schema: serde_json::Value = json::deserialize(&record.schema_canonical).unwrap_or_default();
        let schema = Schema::compile(&schema, true).or_exit(CliExitCode::File)?;
        if let Err(error) = check_input(load, &TableLayout::new(&schema).or_exit(CliExitCode::File)?, Some(&validator))
        {
            load.report_partial(None, (0, 0));
            return Err(error.report());
        }
    }
    let mut committed = None;
    let mut progress = |BulkLoadProgress { rows, bytes, bytes_total, loaded }| {
        load.show_progress(rows, bytes, bytes_total);
        committed = loaded;
        if load.is_interrupted() {
            // The bulk load has no cancellation API, so cancel it by unwinding from its progress callback.
            // `resume_unwind` skips the panic hook, and the stream is left as after an error.
            resume_unwind(Box::new(IngestCancelPanicPayload));
        }
    };
    let report_partial = |range: Option<CommittedBulkLoadRange>| {
        load.report_partial(range.map(appended), range.map(|it| (it.source, it.source_rows)).unwrap_or_default());
    };
    match catch_unwind(AssertUnwindSafe(|| root.ingest(&load.request, &mut progress))) {
        Ok(Ok(range)) => Ok(appended(range)),
        Ok(Err(error)) => {
            load.bar.finish_and_clear();
            match (&*error.cause, error.loaded) {
                (LifecycleError::Catalog(CatalogError::CommitInDoubt { .. }), Some(range)) => {
                    print_stderr(format_args!(
                        "the outcome of the load is unknown; once the disk is healthy, run `show {}`: the number of loaded \
                     rows is its next offset minus {}",
                        load.request.stream, range.start
                    ))
                }
                (_, range) => report_partial(range),
            }
            Err(lifecycle_failure(*error.cause))
        }
        Err(cause) if cause.is::<IngestCancelPanicPayload>() => {
            report_partial(committed);
            Err(CliExitCode::Interrupted.report(&CliError::Interrupted))
        }
        Err(cause) => resume_unwind(cause),
    }
}

fn appended(CommittedBulkLoadRange { start, end, .. }: CommittedBulkLoadRange) -> AppendedRows {
    AppendedRows { rows: end.abs_diff(start), first_offset: start, end_offset: end }
}
