//! Finds the tables that a statement names, among the streams that its caller may read.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{DataType, Fields};
use datafusion::catalog::TableProvider;
use datafusion::common::TableReference;
use datafusion::datasource::{ViewTable, provider_as_source};
use datafusion::error::Result as DataFusionResult;
use datafusion::execution::SessionState;
use datafusion::functions_aggregate::min_max::max;
use datafusion::logical_expr::{JoinType, LogicalPlanBuilder, ident};
use datafusion::sql::parser::Statement;
use streamcast_columnar::OFFSET_COLUMN;

use crate::catalog::{Catalog, is_base_table, is_catalog_relation, stream_name};
use crate::engine::QueryRequest;
use crate::error::QueryError;
use crate::scan::{FileCache, StreamTable};
use crate::source::StreamSource;
use crate::sql::ParsedStatement;

/// No column of a stream can have this name, because of its quote.
const LAST_OFFSET: &str = "last \"offset";

/// The snapshots and the catalog of one query.
pub(crate) struct QueryTables {
    pub(crate) streams: Vec<Arc<StreamTable>>,
    pub(crate) catalog: Catalog,
    /// Whether the statement names a relation of the catalog.
    pub(crate) reads_catalog: bool,
}

/// Returns the sorted names of the streams that the caller may read.
pub(crate) async fn readable_streams(
    source: &dyn StreamSource,
    request: &QueryRequest,
) -> Result<Vec<String>, QueryError> {
    let mut names = Vec::new();
    for stream in source.stream_names().await? {
        if (request.may_read)(&stream, false) && source.has_table(&stream).await? {
            names.push(stream);
        }
    }
    names.sort_unstable();
    Ok(names)
}

impl QueryTables {
    pub(crate) async fn open(
        state: &SessionState,
        parsed: &ParsedStatement,
        source: &dyn StreamSource,
        request: &QueryRequest,
        files: &Arc<FileCache>,
    ) -> Result<Self, QueryError> {
        let names = source.stream_names().await?;
        let mut tables = Self { streams: Vec::new(), catalog: Catalog::default(), reads_catalog: false };
        for reference in table_references(state, parsed.statement())? {
            // An unknown name may be a common table expression in another case, so errors are reported later.
            match stream_name(&reference).and_then(|name| resolve_stream(name, &names, request).ok()) {
                Some(stream) if tables.find(&stream).is_none() => {
                    if !(request.may_read)(&stream, true) {
                        return Err(QueryError::Forbidden(stream));
                    }
                    let table = StreamTable::new(&stream, source.snapshot(&stream).await?, request, files.clone())?;
                    tables.streams.push(Arc::new(table));
                }
                Some(_) => {}
                None => tables.reads_catalog |= is_catalog_relation(&reference),
            }
        }
        if tables.reads_catalog || parsed.mentions(&["regclass", "to_regclass"]) {
            tables.catalog = Catalog::new(readable_streams(source, request).await?);
        }
        if parsed.mentions(&["pg_attribute", "columns"]) {
            for (_, stream, schema) in &mut tables.catalog.streams {
                // A stream that is out of service must not hide the columns of the others.
                let Ok(snapshot) = source.snapshot_for_schema(stream).await else { continue };
                *schema = Some(StreamTable::new(stream, snapshot, request, files.clone())?.schema());
            }
        }
        Ok(tables)
    }

    fn find(&self, stream: &str) -> Option<&Arc<StreamTable>> {
        self.streams.iter().find(|table| table.name() == stream)
    }

    /// Returns the names of the streams and of their columns.
    pub(crate) fn spellings(&self) -> Vec<String> {
        let mut names = Vec::new();
        for table in &self.streams {
            names.push(table.name().to_owned());
            collect_field_names(table.schema().fields(), &mut names);
        }
        names
    }

    /// Returns the table of each name in a statement that has been rewritten.
    pub(crate) fn providers(
        &self,
        state: &SessionState,
        statement: &Statement,
        request: &QueryRequest,
    ) -> Result<HashMap<String, Arc<dyn TableProvider>>, QueryError> {
        let streams: Vec<String> = self.streams.iter().map(|table| table.name().to_owned()).collect();
        let mut providers = HashMap::new();
        for reference in table_references(state, statement)? {
            let name = reference.table();
            let provider = match resolve_stream(name, &streams, request) {
                _ if stream_name(&reference).is_none() => return Err(QueryError::UnknownTable(reference.to_string())),
                _ if self.reads_catalog && is_base_table(name) => self.catalog.table(name),
                Err(_) if state.table_functions().contains_key(name) => continue,
                // This check records the refusal.
                Err(QueryError::Forbidden(name)) if !(request.may_read)(&name, true) => {
                    return Err(QueryError::Forbidden(name));
                }
                resolved => match self.find(&resolved?) {
                    Some(table) => narrow(state, table.clone(), request.row_condition.as_deref()),
                    None => continue,
                },
            };
            providers.insert(name.to_owned(), provider.map_err(QueryError::from_datafusion)?);
        }
        Ok(providers)
    }
}

/// Returns a view of the current rows of `table` that satisfy `condition`, or the table itself if those are all.
fn narrow(
    state: &SessionState,
    table: Arc<StreamTable>,
    condition: Option<&str>,
) -> DataFusionResult<Arc<dyn TableProvider>> {
    if condition.is_none() && table.latest_by().is_none() {
        return Ok(table);
    }
    let mut rows =
        LogicalPlanBuilder::scan(TableReference::bare(table.name()), provider_as_source(table.clone()), None)?;
    if let Some(key) = table.latest_by() {
        let last_offset = max(ident(OFFSET_COLUMN)).alias(LAST_OFFSET);
        let latest = rows.clone().aggregate(key.iter().map(ident), [last_offset])?.project([ident(LAST_OFFSET)])?;
        rows = rows.join_on(latest.build()?, JoinType::LeftSemi, [ident(OFFSET_COLUMN).eq(ident(LAST_OFFSET))])?;
    }
    if let Some(condition) = condition {
        let condition = state.create_logical_expr(condition, rows.schema())?;
        rows = rows.filter(condition)?;
    }
    Ok(Arc::new(ViewTable::new(rows.build()?, None)))
}

/// Returns the distinct names in the statement's `FROM` clauses, except those of common table expressions.
fn table_references(state: &SessionState, statement: &Statement) -> Result<Vec<TableReference>, QueryError> {
    state.resolve_table_references(statement).map_err(QueryError::from_datafusion)
}

/// Finds the readable stream called `name`, ignoring case if there is no exact match. The error does not depend on
/// the existence of streams that the caller may not read.
fn resolve_stream(name: &str, streams: &[String], request: &QueryRequest) -> Result<String, QueryError> {
    let similar =
        streams.iter().filter(|stream| stream.eq_ignore_ascii_case(name) && (request.may_read)(stream, false));
    let similar: Vec<&String> = similar.collect();
    match similar[..] {
        _ if similar.iter().any(|stream| *stream == name) => Ok(name.to_owned()),
        [only] => Ok(only.clone()),
        _ if (request.may_read)(name, false) => Err(QueryError::UnknownTable(name.to_owned())),
        _ => Err(QueryError::Forbidden(name.to_owned())),
    }
}

fn collect_field_names(fields: &Fields, names: &mut Vec<String>) {
    for field in fields {
        names.push(field.name().clone());
        let mut data_type = field.data_type();
        while let DataType::List(inner) | DataType::Map(inner, _) = data_type {
            data_type = inner.data_type();
        }
        if let DataType::Struct(children) = data_type {
            collect_field_names(children, names);
        }
    }
}
