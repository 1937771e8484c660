//! Reads and writes the registry's declarations, operations and receipts in the journal. Every write is one journal
//! command, and is durable when it returns.

use streamcast_journal::{Command, DeclarationRow, JournalAccess, OperationRow, RegistryContents};
use streamcast_proto::json::JsonValue;
use streamcast_proto::{Schema, json};

use super::definition::StreamDefinition;
use super::error::StreamRegistryError;
use super::record::{
    DesiredStreamState, StreamChangeKind, StreamChangeOperation, StreamChangeStatus, StreamRegistryRecord,
};
use super::settings::StreamRegistrySettings;

/// The response to an accepted mutation, stored so that a retry with the same idempotency key gets the same response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredIdempotentResponse {
    /// True if the stream was already in the requested state, in which case the HTTP status is 200 instead of 202.
    pub no_op: bool,
    /// Id of the operation that the mutation created.
    pub operation_id: String,
    /// Revision number (ETag) of the stream's declaration after the requested change.
    pub revision: u64,
}

/// The principal and idempotency key under which a response is stored, and a hash of the request to detect reuse of the
/// key for a different request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdempotencyKeyAndDigest<'a> {
    /// Name of the calling principal.
    pub principal: &'a str,
    /// Value of the `Idempotency-Key` header.
    pub key: &'a str,
    /// SHA-256 of the request parts that a retry must repeat.
    pub digest: [u8; 32],
}

/// The records and pending operations read from the journal.
#[derive(Default)]
pub(crate) struct LoadedStreamRegistry {
    /// Declared streams, sorted by name.
    pub records: Vec<StreamRegistryRecord>,
    /// Control API operations that have not succeeded yet, in the order they were accepted.
    pub pending: Vec<StreamChangeOperation>,
    /// Version of the list of declared streams, incremented by every accepted change to any of them.
    pub collection: u64,
}

/// The registry's access to the journal.
pub(crate) struct StreamRegistryStore(Box<dyn JournalAccess>);

impl StreamRegistryStore {
    /// Loads the registry from `journal`, or creates it there.
    ///
    /// # Errors
    /// As [`check_registry`], and if the journal cannot be written.
    pub(crate) fn open(
        mut journal: Box<dyn JournalAccess>,
        settings: &StreamRegistrySettings,
    ) -> Result<(Self, LoadedStreamRegistry), StreamRegistryError> {
        let loaded = load(&*journal, settings)?;
        if loaded.is_none() {
            let broker_id = settings.broker_id.clone();
            journal.apply(Command::CreateRegistry(RegistryContents { broker_id, ..RegistryContents::default() }))?;
        }
        Ok((Self(journal), loaded.unwrap_or_default()))
    }

    /// Reads the stored declaration of a stream.
    ///
    /// # Errors
    /// As [`read_declaration`].
    pub(crate) fn declaration(&self, name: &str) -> Result<Option<StreamRegistryRecord>, StreamRegistryError> {
        read_declaration(&*self.0, name)
    }

    /// Returns the request digest and receipt stored under a principal's idempotency key.
    ///
    /// # Errors
    /// Fails if the journal cannot be read.
    pub(crate) fn receipt(
        &self,
        principal: &str,
        key: &str,
    ) -> Result<Option<([u8; 32], StoredIdempotentResponse)>, StreamRegistryError> {
        Ok(self.0.operation_by_key(principal, key)?.map(|OperationRow { id, revision, no_op, digest, .. }| {
            (digest, StoredIdempotentResponse { no_op, operation_id: id, revision: unsigned(revision) })
        }))
    }

    /// Looks up an operation by id.
    ///
    /// # Errors
    /// Fails if the journal cannot be read or the row is corrupt.
    pub(crate) fn operation(&self, id: &str) -> Result<Option<StreamChangeOperation>, StreamRegistryError> {
        self.0.operation(id)?.map(decode_operation).transpose()
    }

    /// Stores an accepted mutation with its receipt.
    ///
    /// # Errors
    /// Fails if the journal cannot be written.
    pub(crate) fn accept(
        &mut self,
        record: &StreamRegistryRecord,
        operation: &StreamChangeOperation,
        receipt: IdempotencyKeyAndDigest<'_>,
        no_op: bool,
    ) -> Result<(), StreamRegistryError> {
        let operation = Box::new(OperationRow {
            id: operation.id.clone(),
            name: operation.name.clone(),
            kind: operation.kind.as_str().to_owned(),
            revision: signed(operation.revision),
            target: operation.target.to_text(),
            status: operation.status.as_str().to_owned(),
            no_op,
            principal: receipt.principal.to_owned(),
            key: receipt.key.to_owned(),
            digest: receipt.digest,
        });
        self.0.apply(Command::AcceptOperation { declaration: encode_record(record), operation })?;
        Ok(())
    }

    /// Stores a stream's record, with the new status of its control operation if one is given.
    ///
    /// # Errors
    /// Fails if the journal cannot be written.
    pub(crate) fn update(
        &mut self,
        record: &StreamRegistryRecord,
        operation: Option<&StreamChangeOperation>,
    ) -> Result<(), StreamRegistryError> {
        let operation_status = operation.map(|operation| (operation.id.clone(), operation.status.as_str().to_owned()));
        self.0.apply(Command::UpdateDeclaration { declaration: encode_record(record), operation_status })?;
        Ok(())
    }
}

fn load(
    journal: &dyn JournalAccess,
    settings: &StreamRegistrySettings,
) -> Result<Option<LoadedStreamRegistry>, StreamRegistryError> {
    let Some(stored) = journal.registry()? else { return Ok(None) };
    if stored.broker_id != settings.broker_id {
        let (recorded, configured) = (stored.broker_id, settings.broker_id.clone());
        return Err(StreamRegistryError::BrokerIdMismatch { recorded, configured });
    }
    let records = stored.declarations.into_iter().map(decode_record).collect::<Result<Vec<_>, _>>()?;
    let pending = stored.operations.into_iter().map(decode_operation).collect::<Result<Vec<_>, _>>()?;
    if records.iter().filter(|record| record.pending.is_some()).count() != pending.len() {
        return Err(StreamRegistryError::Corrupt { detail: "a stream's pending operation is missing".to_owned() });
    }
    if let Some(duplicate) = records.iter().find(|record| settings.static_names.contains(&record.name)) {
        return Err(StreamRegistryError::DuplicateStream { name: duplicate.name.clone() });
    }
    Ok(Some(LoadedStreamRegistry { records, pending, collection: unsigned(stored.collection) }))
}

/// Checks that the registry can be opened with `settings`, and returns its declarations. Returns `None` if the journal
/// has no registry yet. Changes nothing.
///
/// # Errors
/// Fails if the registry is unreadable or corrupt, belongs to another broker, or declares a configured stream.
pub fn check_registry(
    journal: &dyn JournalAccess,
    settings: &StreamRegistrySettings,
) -> Result<Option<Vec<StreamRegistryRecord>>, StreamRegistryError> {
    Ok(load(journal, settings)?.map(|loaded| loaded.records))
}

/// Returns the streams declared through the control API, skipping corrupt records.
///
/// # Errors
/// Fails if the journal cannot be read.
pub fn read_declarations(journal: &dyn JournalAccess) -> Result<Vec<StreamRegistryRecord>, StreamRegistryError> {
    let rows = journal.registry()?.unwrap_or_default().declarations;
    Ok(rows.into_iter().filter_map(|row| decode_record(row).ok()).collect())
}

/// Returns the record of `stream`, if it is declared through the control API.
///
/// # Errors
/// Fails if the journal cannot be read or the record is corrupt.
pub fn read_declaration(
    journal: &dyn JournalAccess,
    stream: &str,
) -> Result<Option<StreamRegistryRecord>, StreamRegistryError> {
    journal.declaration(stream)?.map(decode_record).transpose()
}

/// Updates the declaration of a stream that was migrated, retired or revived outside the control API, and gives it a
/// new revision if that changes it. An unfinished operation is marked as failed and abandoned.
/// Idempotent, and does nothing unless the stream exists and is declared.
///
/// In a running broker, hold the guard from `begin_external_change`.
///
/// # Errors
/// Fails if the journal cannot be read or written, or the record is corrupt.
pub fn sync_declaration(
    journal: &mut dyn JournalAccess,
    name: &str,
    is_retired: bool,
) -> Result<(), StreamRegistryError> {
    let (Some(before), Some(stream)) = (read_declaration(journal, name)?, journal.record(name)?) else { return Ok(()) };
    if before.stream_id.as_ref().is_some_and(|bound| *bound != stream.stream_id) {
        return Ok(());
    }
    let mut record = before.clone();
    let definition = &mut record.definition;
    let declared = Schema::compile(&definition.schema_value(), true);
    if declared.is_ok_and(|declared| declared.canonical() != stream.schema_canonical) {
        definition.schema = parse(&stream.schema_canonical).ok_or_else(|| invalid_record(name))?;
        definition.sort_by = stream.sort_by;
    } else if !definition.sort_by.is_empty() {
        // An empty `sort_by` matches any stored order.
        definition.sort_by = stream.sort_by;
    }
    record.desired = match before.desired {
        _ if is_retired => DesiredStreamState::Retired,
        DesiredStreamState::Retired => DesiredStreamState::Serving,
        unchanged => unchanged,
    };
    let operation_status = record.pending.take().map(|id| (id, StreamChangeStatus::Failed.as_str().to_owned()));
    if record == before {
        return Ok(());
    }
    record.revision += 1;
    record.stream_id = Some(stream.stream_id);
    journal.apply(Command::UpdateDeclaration { declaration: encode_record(&record), operation_status })?;
    Ok(())
}

fn encode_record(record: &StreamRegistryRecord) -> Box<DeclarationRow> {
    Box::new(DeclarationRow {
        name: record.name.clone(),
        definition: record.definition.to_json().to_text(),
        desired: record.desired.as_str().to_owned(),
        revision: signed(record.revision),
        stream_id: record.stream_id.clone(),
        pending: record.pending.clone(),
        profile_revision: record.profile_revision.clone(),
    })
}

fn decode_record(row: DeclarationRow) -> Result<StreamRegistryRecord, StreamRegistryError> {
    let DeclarationRow { name, definition, desired, revision, stream_id, pending, profile_revision } = row;
    let definition = parse(&definition).as_ref().and_then(StreamDefinition::parse_stored);
    let (Some(definition), Some(desired)) = (definition, DesiredStreamState::parse(&desired)) else {
        return Err(invalid_record(&name));
    };
    let revision = unsigned(revision);
    Ok(StreamRegistryRecord { name, definition, desired, revision, stream_id, pending, profile_revision })
}

fn decode_operation(row: OperationRow) -> Result<StreamChangeOperation, StreamRegistryError> {
    let OperationRow { id, name, kind, revision, target, status, .. } = row;
    let parts = (StreamChangeKind::parse(&kind), parse(&target), StreamChangeStatus::parse(&status));
    let (Some(kind), Some(target), Some(status)) = parts else {
        return Err(StreamRegistryError::Corrupt { detail: format!("invalid record of operation {id}") });
    };
    Ok(StreamChangeOperation { id, name, kind, revision: unsigned(revision), target, status })
}

fn invalid_record(name: &str) -> StreamRegistryError {
    StreamRegistryError::Corrupt { detail: format!("invalid record of stream {name:?}") }
}

fn parse(text: &str) -> Option<JsonValue> {
    json::parse(text.as_bytes()).ok()
}

/// Converts a counter to SQLite's signed integer, saturating at `i64::MAX`.
fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn unsigned(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}
