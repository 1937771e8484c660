//! Describes a new view from the journal's records of its sources.

use std::sync::{Arc, mpsc};

use async_trait::async_trait;
use streamcast_proto::{JournalStreamMetadata, Schema, ViewDescription, ViewKind};
use streamcast_query::{QueryEngine, QueryError, StreamSnapshot, StreamSource, ViewPlan};
use streamcast_store::ObjectStoreClient;
use streamcast_streams::{AdminError, AdminErrorKind, ViewPlanner};

/// Plans views on the threads of a query engine.
pub struct EnginePlanner {
    /// The engine, whose threads start with the first view.
    pub engine: Arc<QueryEngine>,
    /// A snapshot needs a client, though planning reads no files.
    pub store: ObjectStoreClient,
}

/// Streams that have a schema and no rows.
struct Schemas(Vec<JournalStreamMetadata>, ObjectStoreClient);

#[async_trait]
impl StreamSource for Schemas {
    async fn stream_names(&self) -> Result<Vec<String>, QueryError> {
        Ok(self.0.iter().map(|stream| stream.name.clone()).collect())
    }

    async fn snapshot(&self, stream: &str) -> Result<StreamSnapshot, QueryError> {
        let record = self.0.iter().find(|record| record.name == stream);
        let record = record.ok_or_else(|| QueryError::UnknownTable(stream.to_owned()))?;
        let schema = Schema::compile_text(&record.schema_canonical, true).map_err(|it| QueryError::read(stream, it))?;
        Ok(StreamSnapshot {
            schema: Arc::new(schema),
            offsets: 0..0,
            erased: Vec::new(),
            latest_by: record
                .view
                .as_ref()
                .filter(|view| view.kind == ViewKind::Aggregates)
                .map(|view| view.key.clone()),
            logs: Vec::new(),
            store: self.1.clone(),
            guard: None,
        })
    }
}

impl ViewPlanner for EnginePlanner {
    fn describe(&self, sql: &str, streams: Vec<JournalStreamMetadata>) -> Result<ViewDescription, AdminError> {
        let (engine, schemas, sql) = (self.engine.clone(), Schemas(streams, self.store.clone()), sql.to_owned());
        let (sender, receiver) = mpsc::channel();
        let plan = async move {
            let _ = sender.send(ViewPlan::new(&engine, &schemas, &sql, None).await.map(|it| it.description().clone()));
        };
        let described = self.engine.runtime_handle().and_then(|runtime| {
            runtime.spawn(plan);
            receiver.recv().unwrap_or_else(|_| Err(QueryError::Invalid("the query cannot be planned".to_owned())))
        });
        described.map_err(|error| {
            let error = match error {
                QueryError::UnknownTable(name) => {
                    QueryError::Invalid(format!("{name:?} is not a durable stream that you may read"))
                }
                error => error,
            };
            AdminError::new(AdminErrorKind::Invalid, &error)
        })
    }
}
