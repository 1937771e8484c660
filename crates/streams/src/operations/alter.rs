//! The `alter` operation, which changes a stream's key or validator.

use std::sync::Arc;

use streamcast_journal::{Command, CommandOutcome, JournalAccess};
use streamcast_lake::MetadataStore;
use streamcast_proto::Schema;

use super::context::StreamOperations;
use super::error::{RejectedOperation, not_found};
use super::report::{AlteredStream, DeclarationSource};
use super::request::AlterArgs;
use super::service::{Locking, StreamRef};
use super::validator::compile_validator;
use crate::entries::service::unexpected_outcome;
use crate::entries::validator::CelValidator;
use crate::manager::build::check_key;
use crate::{ServiceError, StreamService};

impl StreamService {
    /// Changes a stream's key, its validator or both. A new key restarts the stream, whose clients must reconnect.
    /// `stream_id` is as in [`StreamRef`].
    ///
    /// # Errors
    /// Fails if a setting does not fit the schema, or the configuration or the control API declares another key.
    pub fn alter(self: &Arc<Self>, args: &AlterArgs, stream_id: Option<&str>) -> Result<AlteredStream, ServiceError> {
        self.run(StreamRef { name: &args.stream, stream_id }, Locking::Name, |operations| operations.alter(args))
    }
}

impl<J: JournalAccess> StreamOperations<'_, J> {
    pub(super) fn alter(&mut self, args: &AlterArgs) -> Result<AlteredStream, ServiceError> {
        let name = args.stream.as_str();
        let stream = self.record(name)?.ok_or_else(|| not_found(name))?.id;
        let schema = self.stored_schema(name)?;
        let source = args.validator.as_ref().and_then(Option::as_deref);
        let compiled = source.map(|source| self.compile_validator(name, source, &schema)).transpose()?;
        let mut key = self.stored_key(name)?;
        if let Some(columns) = args.key.as_ref().filter(|columns| **columns != key) {
            check_key(name, columns, Some(&schema))?;
            self.check_declared_key(name, columns)?;
            self.while_stopped(name, |this| Ok(this.root.set_key(name, columns)?))?;
            key.clone_from(columns);
        }
        let mut validator_version = None;
        if let Some(source) = &args.validator {
            let outcome = self.root.journal_mut().apply(Command::SetValidator { stream, source: source.clone() })?;
            let CommandOutcome::ValidatorVersion(version) = outcome else {
                return Err(unexpected_outcome(&outcome).into());
            };
            if let Some(broker) = self.broker {
                broker.install_validator(stream, version, source.clone(), compiled);
                // The purge also publishes the validator, for a restore.
                broker.manager.lake().schedule_purge(stream);
            }
            validator_version = Some(version);
        }
        let validator = self.root.journal().validator_source(stream)?;
        Ok(AlteredStream { name: name.to_owned(), key, validator, validator_version })
    }

    pub(super) fn compile_validator(
        &self,
        name: &str,
        source: &str,
        schema: &Schema,
    ) -> Result<CelValidator, ServiceError> {
        let memory = self.broker.map(|broker| Arc::clone(&broker.validator_memory)).unwrap_or_default();
        compile_validator(name, source, schema, &memory)
    }

    pub(super) fn stored_key(&self, name: &str) -> Result<Vec<String>, ServiceError> {
        Ok(MetadataStore::read_local(self.root.path(), name)?.map(|current| current.metadata.key).unwrap_or_default())
    }

    /// Fails if the configuration or the control API declares another key, which the next start would store.
    pub(super) fn check_declared_key(&self, name: &str, key: &[String]) -> Result<(), ServiceError> {
        let managed =
            self.declared(name)?.and_then(|it| it.definition.key).map(|key| (DeclarationSource::ControlApi, key));
        let configured = || Some((DeclarationSource::Configuration, self.configured(name)?.key.clone()?));
        let Some((declared_in, other)) = managed.or_else(configured).filter(|(_, other)| other != key) else {
            return Ok(());
        };
        let difference = format!("with the key {other:?}");
        Err(RejectedOperation::DeclaredDifferently { stream: name.to_owned(), declared_in, difference }.into())
    }
}
