//! The `create` operation.

use std::sync::Arc;

use streamcast_config::StreamConfig;
use streamcast_journal::{Command, JournalAccess};
use streamcast_lake::{
    DeclaredTableLayout, MetadataInitOptions, MetadataStore, check_directory_unused, check_published_prefix,
    prepare_new_stream_location,
};
use streamcast_proto::{
    ColumnRoles, DurableStreamSpec, JournalStreamMetadata, Schema, ViewDefinition, check_new_durable_name,
    schema_warnings,
};

use super::context::StreamOperations;
use super::error::{RejectedOperation, not_found};
use super::report::{CreatedStream, DeclarationSource};
use super::service::Locking;
use crate::error::ServiceError;
use crate::manager::stream_manager::{NewStreamValidator, StreamManager};
use crate::manager::{build, cleanup};
use crate::views::define::{VIEW_SLOW_POLICY, ViewAuthor, first_difference, roles_of};
use crate::{CreateStreamArgs, StreamService};

/// Checks the name, schema and sort order of a new stream, and returns its declaration. Needs no data root, so that an
/// invalid request leaves none behind.
pub fn check_request(args: &CreateStreamArgs) -> Result<(StreamConfig, DurableStreamSpec), ServiceError> {
    check_new_durable_name(&args.stream).map_err(RejectedOperation::from)?;
    let mut declared = StreamConfig {
        durable_unspecified: false,
        exactly_once: Some(args.exactly_once),
        published: args.published.clone(),
        roles: args.roles.clone(),
        ..StreamConfig::undeclared(&args.stream, args.schema.clone())
    };
    build::check_name(&declared)?;
    let schema = build::compile_schema(&declared, true)?.unwrap_or_else(Schema::any_object);
    if let Some((column, reason)) = schema.invalid_sort_column(&args.sort_by) {
        let (column, reason) = (column.to_owned(), reason.to_string());
        return Err(RejectedOperation::InvalidSortColumn { column, reason }.into());
    }
    declared.sort_by.clone_from(&args.sort_by);
    let spec = build::durable_spec(&declared, Some(&schema)).ok_or_else(|| not_found(&args.stream))?;
    Ok((declared, spec))
}

/// The schema, sort order and table location that the configuration requires of a new or restored stream.
pub(super) fn configured_layout(configured: &StreamConfig) -> Result<DeclaredTableLayout, ServiceError> {
    if !configured.durable && !configured.durable_unspecified {
        return Err(RejectedOperation::ConfiguredLiveOnly(configured.name.clone()).into());
    }
    let published = configured.published.clone();
    Ok(match configured.may_migrate() {
        true => DeclaredTableLayout::new(None, Vec::new(), published),
        false => DeclaredTableLayout::new(configured.schema.as_ref(), configured.sort_by.clone(), published),
    })
}

/// The answer to a request for a stream whose name is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfExists {
    /// The request succeeds if it describes the stream, and it may create a stream that is only declared so far.
    Compare,
    /// The request fails.
    Refuse,
}

impl StreamService {
    /// Creates a durable stream and serves it. An existing stream is never changed.
    ///
    /// # Errors
    /// Fails if a setting is invalid, or conflicts with a declaration or an existing stream. After a storage fault the
    /// stream may exist as a failed stream, which a repeated request or the supervisor completes.
    pub fn create(
        self: &Arc<Self>,
        args: &CreateStreamArgs,
        if_exists: IfExists,
    ) -> Result<CreatedStream, ServiceError> {
        self.create_as(args, if_exists, &|_| true)
    }

    /// Like [`Self::create`], for a caller whose views may read only the streams that `may_read` accepts.
    ///
    /// # Errors
    /// As [`Self::create`].
    pub fn create_as(
        self: &Arc<Self>,
        args: &CreateStreamArgs,
        if_exists: IfExists,
        may_read: &dyn Fn(&str) -> bool,
    ) -> Result<CreatedStream, ServiceError> {
        // The name becomes a path as soon as the operation runs.
        check_new_durable_name(&args.stream).map_err(RejectedOperation::from)?;
        let author = ViewAuthor { planner: self.view_planner.get().map(|planner| &**planner), may_read };
        self.run(args.stream.as_str().into(), Locking::Name, |operations| operations.create(args, if_exists, author))
    }
}

impl<J: JournalAccess> StreamOperations<'_, J> {
    pub(super) fn create(
        &mut self,
        args: &CreateStreamArgs,
        if_exists: IfExists,
        author: ViewAuthor<'_>,
    ) -> Result<CreatedStream, ServiceError> {
        let name = args.stream.as_str();
        check_new_durable_name(name).map_err(RejectedOperation::from)?;
        let Some(view) = &args.view else {
            if if_exists == IfExists::Compare {
                self.ensure_not_view(name)?;
            }
            return self.create_stream(args, if_exists, None);
        };
        let Some(existing) = self.record(name)? else {
            let new = self.define_view(args, view, author)?;
            return self.create_stream(&new.args, if_exists, Some(new.definition.clone()));
        };
        let definition = existing.view.filter(|_| if_exists == IfExists::Compare);
        let definition = definition.ok_or_else(|| RejectedOperation::NameTaken(name.to_owned()))?;
        let roles = roles_of(&definition).initial();
        if let Some(setting) = first_difference(view, &definition).or_else(|| args.roles.first_difference(&roles)) {
            return Err(RejectedOperation::ViewDiffers(name.to_owned(), setting).into());
        }
        let created = self.finish_creation(name)?.is_some();
        let JournalStreamMetadata { name, stream_id, end_offset, .. } = existing;
        Ok(CreatedStream { name, stream_id, end_offset, created, warnings: Vec::new() })
    }

    fn create_stream(
        &mut self,
        args: &CreateStreamArgs,
        if_exists: IfExists,
        view: Option<Box<ViewDefinition>>,
    ) -> Result<CreatedStream, ServiceError> {
        let name = args.stream.as_str();
        let (mut declared, spec) = check_request(args)?;
        if view.is_some() {
            declared.slow = VIEW_SLOW_POLICY;
        }
        if let Some(source) = &args.validator {
            let schema = build::compile_schema(&declared, true)?.unwrap_or_else(Schema::any_object);
            self.compile_validator(name, source, &schema)?;
        }
        let is_retry = self.finish_creation(name)?.is_some_and(|first| first == *args);
        if if_exists == IfExists::Refuse && !is_retry && self.is_name_taken(name)? {
            return Err(RejectedOperation::NameTaken(name.to_owned()).into());
        }
        self.check_declared_roles(name, &args.roles)?;
        let existing = self.record(name)?;
        match &existing {
            Some(_) if is_retry => {}
            Some(record) => self.compare(args, &spec, record.id)?,
            None => self.create_new(args, declared, &spec, view)?,
        }
        let record = self.record(name)?.ok_or_else(|| not_found(name))?;
        Ok(CreatedStream {
            name: name.to_owned(),
            stream_id: record.stream_id,
            end_offset: record.end_offset,
            created: is_retry || existing.is_none(),
            warnings: args.schema.as_ref().map(schema_warnings).unwrap_or_default(),
        })
    }

    /// Serves a stream whose creation failed after the journal had recorded it. Returns the request of that creation.
    fn finish_creation(&self, name: &str) -> Result<Option<CreateStreamArgs>, ServiceError> {
        let Some(manager) = self.manager() else { return Ok(None) };
        let Some((request, declared)) = manager.unfinished().get(name).cloned() else { return Ok(None) };
        manager.start_locked(&declared, None)?;
        Ok(Some(request))
    }

    fn is_name_taken(&self, name: &str) -> Result<bool, ServiceError> {
        let is_in_service =
            |manager: &StreamManager| manager.table().find(name).is_some() || manager.table().is_reserved(name);
        Ok(self.manager().is_some_and(is_in_service) || self.record(name)?.is_some() || self.declared(name)?.is_some())
    }

    /// Fails unless the existing stream has every setting that `args` gives.
    fn compare(&mut self, args: &CreateStreamArgs, spec: &DurableStreamSpec, stream: u32) -> Result<(), ServiceError> {
        self.root.journal().check(spec)?;
        let differs =
            |setting| Err(RejectedOperation::ExistsDifferently { stream: args.stream.clone(), setting }.into());
        let mut roles = self.stored_roles(&args.stream)?;
        if let Some(configured) = self.configured(&args.stream) {
            roles = configured.roles.apply(&roles);
        }
        if let Some(setting) = args.roles.first_difference(&roles) {
            return differs(setting);
        }
        if args.validator.is_some() && args.validator != self.root.journal().validator_source(stream)? {
            return differs("validator");
        }
        args.published.as_ref().map_or(Ok(()), |published| self.place_tables(&args.stream, published))
    }

    fn create_new(
        &mut self,
        args: &CreateStreamArgs,
        mut declared: StreamConfig,
        spec: &DurableStreamSpec,
        view: Option<Box<ViewDefinition>>,
    ) -> Result<(), ServiceError> {
        let name = args.stream.as_str();
        let is_managed = self.check_declarations(spec, &mut declared)?;
        let validator = args.validator.clone().map(|source| {
            let broker = self.broker.cloned();
            let first = Some(source.clone());
            let on_recorded =
                move |stream| broker.iter().for_each(|it| it.install_validator(stream, 1, first.clone(), None));
            NewStreamValidator { source, on_recorded: Box::new(on_recorded) }
        });
        let Some(manager) = self.manager().filter(|_| !is_managed) else {
            return self.record_stream(args, spec, declared.published.as_deref(), validator, view);
        };
        let start = || manager.start_new(&declared, validator, view).map(drop);
        // A live-only stream of the configuration becomes durable.
        let started = if manager.find(name).is_some() { manager.while_stopped(name, start) } else { start() };
        if let Err(error) = &started
            && manager.find(name).is_none()
            && !matches!(manager.record(name), Ok(None))
        {
            manager.unfinished().insert(name.to_owned(), (args.clone(), declared));
            manager.mark_failed(name, error);
        }
        started
    }

    /// Checks a new stream against the configuration and the control API, and adds its configured settings to
    /// `declared`. Returns whether the control API declares it.
    fn check_declarations(&self, spec: &DurableStreamSpec, declared: &mut StreamConfig) -> Result<bool, ServiceError> {
        let check = |declared_in, layout: DeclaredTableLayout| {
            let other_location = layout.published.as_ref().zip(declared.published.as_ref()).filter(|(a, b)| a != b);
            let difference = layout.describe_mismatch(&spec.schema_canonical, &spec.sort_by);
            let difference = difference.or(other_location.map(|(location, _)| format!("with --published {location}")));
            difference.map_or(Ok(()), |difference| {
                Err(RejectedOperation::DeclaredDifferently { stream: spec.name.clone(), declared_in, difference })
            })
        };
        self.ensure_not_guarded(&spec.name)?;
        if let Some(managed) = self.declared(&spec.name)? {
            let (schema, sort_by) = (managed.definition.schema_value(), managed.definition.sort_by);
            check(DeclarationSource::ControlApi, DeclaredTableLayout::new(Some(&schema), sort_by, None))?;
            return Ok(true);
        }
        if let Some(configured) = self.configured(&spec.name) {
            check(DeclarationSource::Configuration, configured_layout(configured)?)?;
            *declared = StreamConfig {
                durable: true,
                schema: declared.schema.take(),
                sort_by: spec.sort_by.clone(),
                roles: declared.roles.clone().or(&configured.roles),
                exactly_once: configured.exactly_once.or(declared.exactly_once),
                published: declared.published.take().or(configured.published.clone()),
                ..configured.clone()
            };
        }
        Ok(false)
    }

    /// Records a new stream in the journal without serving it. Its table location stays open until it is first served,
    /// unless `args` gives a location or column roles.
    fn record_stream(
        &mut self,
        args: &CreateStreamArgs,
        spec: &DurableStreamSpec,
        published: Option<&str>,
        validator: Option<NewStreamValidator>,
        view: Option<Box<ViewDefinition>>,
    ) -> Result<(), ServiceError> {
        let root = self.root.path().to_owned();
        let name = spec.name.as_str();
        let deletions = self.root.journal().deletions_of(name)?;
        cleanup::vacate_name(&root, self.root.lake().catalog(), &deletions, false)?;
        cleanup::check_location_free(&root, &deletions, name, published)?;
        if let Some(published) = published {
            check_directory_unused(&root, name, published)?;
        }
        let mut options = MetadataInitOptions::default();
        if args.published.is_some() {
            options.published = published;
            options.bucket = Some(Arc::new(self.root.lake().store().clone()));
        }
        prepare_new_stream_location(&root, name, &options)?;
        self.root.journal_mut().apply(Command::create_stream_or_view(spec, args.validator.clone(), view))?;
        if let Some(validator) = validator {
            (validator.on_recorded)(self.record(name)?.ok_or_else(|| not_found(name))?.id);
        }
        if let Some(published) = &args.published {
            self.place_tables(name, published)?;
        }
        let roles = args.roles.initial();
        if roles != ColumnRoles::default() {
            self.root.set_roles(name, &roles)?;
        }
        Ok(())
    }

    /// Gives a stream its table location, or checks the one that it has.
    fn place_tables(&mut self, name: &str, published: &str) -> Result<(), ServiceError> {
        match MetadataStore::read_local(self.root.path(), name)? {
            Some(current) => Ok(check_published_prefix(&current.metadata, Some(published))?),
            None => Ok(self.root.set_location(name, published)?),
        }
    }
}
