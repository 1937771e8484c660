//! The `create` operation.

use streamcast_config::StreamConfig;
use streamcast_journal::{Command, JournalAccess};
use streamcast_lake::{
    DeclaredTableLayout, MetadataInitOptions, MetadataStore, check_directory_unused, check_published_prefix,
    prepare_new_stream_location,
};
use streamcast_proto::{DurableStreamSpec, Schema, check_durable_name, schema_warnings};

use super::dispatch::StreamOperations;
use super::error::{RejectedOperation, lifecycle_error, not_found};
use super::report::CreatedStream;
use crate::error::ServiceError;
use crate::manager::{build, cleanup};
use crate::{AdminError, AdminErrorKind, CreateStreamArgs};

/// Checks the name, schema and sort order of a new stream, and returns its declaration. Needs no data root, so that an
/// invalid request leaves none behind.
pub fn check_request(args: &CreateStreamArgs) -> Result<(StreamConfig, DurableStreamSpec), AdminError> {
    check_durable_name(&args.stream).map_err(|error| AdminError::new(AdminErrorKind::Invalid, &error))?;
    let mut declared = StreamConfig {
        durable_unspecified: false,
        exactly_once: Some(args.exactly_once),
        published: args.published.clone(),
        key: args.key.clone(),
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
pub(super) fn configured_layout(configured: &StreamConfig) -> Result<DeclaredTableLayout, AdminError> {
    if !configured.durable && !configured.durable_unspecified {
        return Err(RejectedOperation::ConfiguredLiveOnly(configured.name.clone()).into());
    }
    let published = configured.published.clone();
    Ok(match configured.may_migrate() {
        true => DeclaredTableLayout::new(None, Vec::new(), published),
        false => DeclaredTableLayout::new(configured.schema.as_ref(), configured.sort_by.clone(), published),
    })
}

impl<J: JournalAccess> StreamOperations<'_, J> {
    /// Creates a stream, which a running broker then serves. An identical stream may already exist.
    pub(super) fn create(&mut self, args: CreateStreamArgs) -> Result<CreatedStream, AdminError> {
        let (mut declared, spec) = check_request(&args)?;
        let warnings = args.schema.as_ref().map(schema_warnings).unwrap_or_default();
        let (name, created) = (args.stream, self.record(&spec.name)?.is_none());
        if let Some(key) = &args.key {
            self.check_declared_key(&name, key)?;
        }
        let is_managed = created && self.check_declarations(&spec, &mut declared)?;
        match self.manager().filter(|_| created && !is_managed) {
            Some(manager) => drop(manager.while_stopped(&name, || manager.start_locked(&declared, None))?),
            None => self.record_stream(&spec, declared.published.as_deref(), created, args.published.is_some())?,
        }
        if let Some(key) = args.key
            && self.root.report(&name).map_err(lifecycle_error)?.key != key
        {
            self.while_stopped(&name, |this| this.root.set_key(&name, &key).map_err(lifecycle_error))?;
        }
        let record = self.record(&name)?.ok_or_else(|| not_found(&name))?;
        Ok(CreatedStream { name, stream_id: record.stream_id, end_offset: record.end_offset, created, warnings })
    }

    /// Fails if the configuration or the control API declares another key, which the next start would store.
    fn check_declared_key(&self, name: &str, key: &[String]) -> Result<(), AdminError> {
        let managed = self.declared(name)?.and_then(|it| it.definition.key).map(|key| ("through the control API", key));
        let configured = || Some(("in the configuration", self.configured(name)?.key.clone()?));
        let Some((source_name, other)) = managed.or_else(configured).filter(|(_, other)| other != key) else {
            return Ok(());
        };
        let difference = format!("with the key {other:?}");
        Err(RejectedOperation::DeclaredDifferently { stream: name.to_owned(), source_name, difference }.into())
    }

    /// Checks a new stream against the configuration and the control API, and adds its configured settings to
    /// `declared`. Returns whether the control API declares it.
    fn check_declarations(&self, spec: &DurableStreamSpec, declared: &mut StreamConfig) -> Result<bool, AdminError> {
        let check = |source_name, layout: DeclaredTableLayout| {
            let other_location = layout.published.as_ref().zip(declared.published.as_ref()).filter(|(a, b)| a != b);
            let difference = layout.describe_mismatch(&spec.schema_canonical, &spec.sort_by);
            let difference = difference.or(other_location.map(|(location, _)| format!("with --published {location}")));
            difference.map_or(Ok(()), |difference| {
                Err(RejectedOperation::DeclaredDifferently { stream: spec.name.clone(), source_name, difference })
            })
        };
        self.ensure_not_guarded(&spec.name)?;
        if let Some(managed) = self.declared(&spec.name)? {
            let (schema, sort_by) = (managed.definition.schema_value(), managed.definition.sort_by);
            check("through the control API", DeclaredTableLayout::new(Some(&schema), sort_by, None))?;
            return Ok(true);
        }
        if let Some(configured) = self.configured(&spec.name) {
            check("in the configuration", configured_layout(configured)?)?;
            *declared = StreamConfig {
                durable: true,
                schema: declared.schema.take(),
                sort_by: spec.sort_by.clone(),
                key: declared.key.take().or(configured.key.clone()),
                exactly_once: configured.exactly_once.or(declared.exactly_once),
                published: declared.published.take().or(configured.published.clone()),
                ..configured.clone()
            };
        }
        Ok(false)
    }

    /// Records a stream in the journal without serving it, or compares it with the existing record. Its table location
    /// stays open until it is first served, unless `is_location_given`.
    fn record_stream(
        &mut self,
        spec: &DurableStreamSpec,
        published: Option<&str>,
        is_new: bool,
        is_location_given: bool,
    ) -> Result<(), AdminError> {
        let (root, name) = (self.root.path().to_owned(), spec.name.as_str());
        if is_new {
            let deletions = self.root.journal().deletions_of(name).map_err(lifecycle_error)?;
            cleanup::vacate_name(&root, self.root.lake().catalog(), &deletions, false)?;
            cleanup::check_location_free(&root, &deletions, name, published)?;
            if let Some(published) = published {
                check_directory_unused(&root, name, published).map_err(ServiceError::from)?;
            }
            let options = match is_location_given {
                true => MetadataInitOptions {
                    published,
                    bucket: Some(std::sync::Arc::new(self.root.lake().store().clone())),
                    ..MetadataInitOptions::default()
                },
                false => MetadataInitOptions::default(),
            };
            prepare_new_stream_location(&root, name, &options).map_err(ServiceError::from)?;
        }
        self.root.journal_mut().apply(Command::create_stream(spec, None)).map_err(lifecycle_error)?;
        if let Some(published) = published.filter(|_| is_location_given) {
            match MetadataStore::read_local(&root, name).map_err(ServiceError::from)? {
                Some(current) => {
                    check_published_prefix(&current.metadata, Some(published)).map_err(ServiceError::from)?
                }
                None => self.root.set_location(name, published).map_err(lifecycle_error)?,
            }
        }
        Ok(())
    }
}
