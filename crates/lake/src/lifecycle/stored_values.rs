//! Checks stored decimals against a type that has fewer digits before the point.

use streamcast_proto::Schema;
use streamcast_store::ObjectStoreClient;
use streamcast_table::{IcebergTable, StatisticValue, StreamMetadata, log_statistics};

use super::error::LifecycleError;

/// Fails unless the bounds of the published files prove that every value fits its column in `schema`.
pub(crate) async fn check_stored_values(
    store: &ObjectStoreClient,
    metadata: &StreamMetadata,
    schema: &Schema,
) -> Result<(), LifecycleError> {
    let current = metadata.live_log.layout()?;
    for log in metadata.logs() {
        let layout = log.layout()?;
        for old in layout.schema().columns() {
            let Some(new) = schema.successor_of(&old.name) else { continue };
            // The current type holds the values of all logs.
            let is_proven = current.schema().successor_of(&old.name).is_some_and(|it| it.kind.widens_to(&new.kind));
            let Some(limit) = old.kind.unscaled_limit_in(&new.kind).filter(|_| !is_proven) else { continue };
            let Some(mut table) = IcebergTable::open_for_read(store, &log.table()).await? else { continue };
            let statistics = log_statistics(&layout, &log.name, 0, None, &table.files_with_columns().await?);
            let fits = |bound| matches!(bound, StatisticValue::Decimal(value) if value.unsigned_abs() < limit);
            let column = statistics.columns.iter().find(|column| column.name == old.name);
            if !column.is_some_and(|column| column.range.is_none_or(|(min, max)| fits(min) && fits(max))) {
                return Err(LifecycleError::TypeChange {
                    stream: metadata.stream.clone(),
                    column: old.name.clone(),
                    log: log.name.clone(),
                    before: old.kind.definition(),
                    after: format!("{}, which is too narrow for a stored value", new.kind.definition()),
                });
            }
        }
    }
    Ok(())
}
