//! The `alter` operation, which changes a stream's column roles or validator.

use std::sync::Arc;

use streamcast_journal::{Command, CommandOutcome, JournalAccess};
use streamcast_lake::MetadataStore;
use streamcast_proto::{ColumnRoles, ColumnRolesUpdate, Schema};

use super::context::StreamOperations;
use super::error::{RejectedOperation, not_found};
use super::report::{AlteredStream, DeclarationSource};
use super::request::AlterArgs;
use super::service::{Locking, StreamRef};
use super::validator::compile_validator;
use crate::entries::service::unexpected_outcome;
use crate::entries::validator::CelValidator;
use crate::manager::build::check_roles;
use crate::{ServiceError, StreamService};

impl StreamService {
    /// Changes a stream's column roles, its validator or both. New roles restart the stream, whose clients reconnect.
    /// `stream_id` is as in [`StreamRef`].
    ///
    /// # Errors
    /// Fails if a setting does not fit the schema, or the configuration or the control API declares other roles.
    pub fn alter(self: &Arc<Self>, args: &AlterArgs, stream_id: Option<&str>) -> Result<AlteredStream, ServiceError> {
        self.run(StreamRef { name: &args.stream, stream_id }, Locking::Name, |operations| operations.alter(args))
    }
}

impl<J: JournalAccess> StreamOperations<'_, J> {
    pub(super) fn alter(&mut self, args: &AlterArgs) -> Result<AlteredStream, ServiceError> {
        let name = args.stream.as_str();
        let stream = self.record(name)?.ok_or_else(|| not_found(name))?.id;
        self.ensure_not_view(name)?;
        let schema = self.stored_schema(name)?;
        let source = args.validator.as_ref().and_then(Option::as_deref);
        let compiled = source.map(|source| self.compile_validator(name, source, &schema)).transpose()?;
        let stored = self.stored_roles(name)?;
        let roles = args.roles.apply(&stored);
        if roles != stored {
            check_roles(name, &roles, Some(&schema))?;
            self.check_declared_roles(name, &args.roles)?;
            self.while_stopped(name, |this| Ok(this.root.set_roles(name, &roles)?))?;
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
        Ok(AlteredStream { name: name.to_owned(), roles, validator, validator_version })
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

    pub(crate) fn stored_roles(&self, name: &str) -> Result<ColumnRoles, ServiceError> {
        let current = MetadataStore::read_local(self.root.path(), name)?;
        Ok(current.map(|current| current.metadata.roles).unwrap_or_default())
    }

    /// Fails if the configuration or the control API declares other roles, which the next start would store.
    pub(super) fn check_declared_roles(&self, name: &str, update: &ColumnRolesUpdate) -> Result<(), ServiceError> {
        let managed = self.declared(name)?.map(|it| (DeclarationSource::ControlApi, it.definition.roles));
        let configured = || Some((DeclarationSource::Configuration, self.configured(name)?.roles.clone()));
        let Some((declared_in, declared)) = managed.or_else(configured) else { return Ok(()) };
        let after_restart = declared.apply(&update.initial());
        let difference = match update.first_difference(&after_restart) {
            None => return Ok(()),
            Some("key") => format!("with the key {:?}", after_restart.key),
            Some(setting) => format!("with another value of `{setting}`"),
        };
        Err(RejectedOperation::DeclaredDifferently { stream: name.to_owned(), declared_in, difference }.into())
    }
}
