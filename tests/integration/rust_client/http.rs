//! The typed HTTP calls.

use serde_json::json;
use streamcast_client::{ApiError, NewStream, ReadRequest, Retention};

use super::{Item, item, with_broker};

#[test]
fn stream_is_created_written_read_erased_and_deleted() {
    with_broker(async |_, client| {
        let settings = NewStream { validator: Some("entry.id > 0".to_owned()), ..NewStream::default() };
        let created = client.create_stream("events", &settings).await?;
        assert!(client.list_streams().await?.contains(&created));

        let rows = [item(1), item(2), item(3)];
        assert_eq!(client.insert("events", &rows, Some("key")).await?.inserted, 3);
        assert!(client.insert("events", &rows, Some("key")).await?.duplicate);
        let refused = client.insert("events", &[item(0)], None).await;
        assert!(matches!(refused, Err(ApiError::Broker { status: 422, code, .. }) if code == "validation_failed"));

        let first = client.read::<Item>("events", &ReadRequest { limit: Some(2), ..ReadRequest::default() }).await?;
        assert_eq!((first.entries.len(), &first.entries[1].data), (2, &item(2)));
        assert_eq!(client.erase("events", &json!({"kind": "even"})).await?.erased, 1);
        let rest = ReadRequest { after: Some(first.cursor), ..ReadRequest::default() };
        let rest = client.read::<Item>("events", &rest).await?;
        assert_eq!((rest.entries[0].offset, rest.cursor), (3, rest.head));
        assert_eq!(rest.erasures[0].entry_ids, [first.entries[1].id.clone()]);
        assert_eq!(client.read::<Item>("events", &ReadRequest::default()).await?.entries.len(), 2);
        let odd = ReadRequest { offset: Some(2), filter: Some(json!({"kind": "odd"})), ..ReadRequest::default() };
        assert_eq!(client.read::<Item>("events", &odd).await?.entries.len(), 1);

        client.set_retention("events", Retention { max_age_s: Some(60), max_bytes: None }).await?;
        assert_eq!(client.http().get("/v1/streams/events/retention").await?.body["maxAgeS"].as_f64(), Some(60.0));
        client.delete_stream("events").await?;
        assert!(matches!(client.describe_stream("events").await, Err(ApiError::Broker { status: 404, .. })));
        Ok(())
    });
}

#[test]
#[cfg(feature = "sql")]
fn query_returns_typed_rows_or_the_error() {
    with_broker(async |_, client| {
        client.insert("items", &[item(1), item(2)], None).await?;
        assert_eq!(client.query::<Item>("SELECT id, kind FROM items ORDER BY id").await?, [item(1), item(2)]);
        assert!(matches!(client.query::<Item>("SELECT nothing").await, Err(ApiError::Broker { status: 400, .. })));
        Ok(())
    });
}

#[test]
fn stream_is_flushed_migrated_retired_and_revived() {
    with_broker(async |_, client| {
        let mut schema = json!({"properties": {"id": {"type": "integer"}}, "required": ["id"]});
        client.create_stream("events", &NewStream { schema: Some(schema.clone()), ..NewStream::default() }).await?;
        client.insert("events", &[json!({"id": 1})], None).await?;
        assert_eq!(client.flush_stream("events").await?, 2);

        assert!(!client.migrate_stream("events", &schema).await?);
        schema["properties"]["kind"] = json!({"type": ["string", "null"]});
        assert!(client.migrate_stream("events", &schema).await?);
        client.insert("events", &[item(2)], None).await?;

        assert_eq!(client.retire_stream("events").await?, 3);
        assert!(matches!(client.insert("events", &[item(3)], None).await, Err(ApiError::Broker { .. })));
        client.revive_stream("events").await?;
        assert_eq!(client.insert("events", &[item(3)], None).await?.offset, 3);
        assert!(matches!(client.retire_stream("absent").await, Err(ApiError::Broker { status: 404, .. })));
        Ok(())
    });
}
