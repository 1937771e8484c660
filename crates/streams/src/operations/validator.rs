//! Checks a validator against the columns of its stream.

use std::sync::Arc;

use streamcast_journal::JournalAccess;
use streamcast_proto::Schema;

use super::error::RejectedOperation;
use crate::ServiceError;
use crate::entries::validator::memory::ValidatorMemory;
use crate::entries::validator::{CelValidator, with_validator_stack};
use crate::views::dependents::check_views;

/// Compiles a new validator for the stream `name`.
///
/// # Errors
/// Fails if the expression is invalid, or uses a column that `schema` lacks.
pub(super) fn compile_validator(
    name: &str,
    source: &str,
    schema: &Schema,
    memory: &Arc<ValidatorMemory>,
) -> Result<CelValidator, ServiceError> {
    let validator = with_validator_stack(|| CelValidator::compile_new(source, memory))?;
    check_columns(name, &validator, schema)?;
    Ok(validator)
}

/// Fails if the stream's next schema would break a view, or lacks a column that the validator uses.
pub(crate) fn check_next_schema(journal: &impl JournalAccess, name: &str, next: &Schema) -> Result<(), ServiceError> {
    let Some(record) = journal.record(name)? else { return Ok(()) };
    check_views(journal, &record, next)?;
    let Some(source) = journal.validator_source(record.id)? else { return Ok(()) };
    let validator = with_validator_stack(|| CelValidator::compile_stored(&source, &Arc::default()))?;
    check_columns(name, &validator, next)
}

fn check_columns(name: &str, validator: &CelValidator, schema: &Schema) -> Result<(), ServiceError> {
    match validator.find_unknown_column(schema) {
        Some(column) => Err(RejectedOperation::ValidatorColumn { stream: name.to_owned(), column }.into()),
        None => Ok(()),
    }
}
