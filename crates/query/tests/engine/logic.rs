//! Runs the sqllogictest files of `tests/logic`, with and without the optimizer.
//!
//! A `statement` sets up a stream. Its first line has a command and the stream's name, and the other lines have JSON:
//!
//! | Command | Other lines |
//! |---|---|
//! | `SCHEMA` | The properties of the stream's next schema, or nothing for a schemaless stream |
//! | `FILE` | The rows of one Parquet file, each as an object or as an array of all columns |
//! | `JOURNAL` | The unsealed rows, likewise |

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;
use serde_json::value::RawValue;
use sqllogictest::{DB, DBOutput, DefaultColumnType, Runner};
use streamcast_proto::{PublishFrameFormat, PublishFrameParser, Schema, json};
use streamcast_query::{OutputFormat, QueryError, QueryRequest};

use crate::support::{Database, TestStream};

#[derive(Default)]
struct Streams(BTreeMap<String, TestStream>);

impl Streams {
    fn set_up(&mut self, command: &str, name: &str, text: &str) {
        let stream = self.0.remove(name);
        let stream = if command == "SCHEMA" {
            let document = format!(r#"{{"type": "object", "required": [], "properties": {text}}}"#);
            let schema =
                if text.is_empty() { Schema::any_object() } else { Schema::compile_text(&document, true).unwrap() };
            match stream {
                Some(stream) => stream.migrate(Arc::new(schema)),
                None => TestStream::new(Arc::new(schema)),
            }
        } else {
            let stream = stream.unwrap();
            let rows: Vec<String> = text.lines().map(|row| canonical(&stream.logs.last().unwrap().0, row)).collect();
            let first = stream.offsets.end;
            let row = |offset: i64| rows[(offset - first) as usize].clone();
            if command == "FILE" {
                stream.file(rows.len() as i64, row)
            } else {
                stream.unsealed(rows.len() as i64, row)
            }
        };
        self.0.insert(name.to_owned(), stream);
    }
}

fn canonical(schema: &Schema, row: &str) -> String {
    let mut row = row.to_owned();
    if row.starts_with('[') {
        let values: Vec<Box<RawValue>> = json::deserialize(&row).unwrap();
        let members = schema.columns().iter().zip(values).map(|(column, value)| format!("{:?}:{value}", column.name));
        row = format!("{{{}}}", members.collect::<Vec<_>>().join(","));
    }
    let schema = Some(schema).filter(|schema| !schema.is_any_object());
    let frame = PublishFrameParser::new().parse(schema, PublishFrameFormat::Plain, row.as_bytes()).unwrap();
    String::from_utf8(frame.rows.iter().next().unwrap().to_vec()).unwrap()
}

fn cells(database: &Database, sql: String) -> Result<Vec<Vec<String>>, QueryError> {
    let result = database.run(QueryRequest::new(sql, OutputFormat::Json))?;
    let result: Value = json::deserialize(str::from_utf8(&result).unwrap()).unwrap();
    let cell = |value: &Value| match value {
        Value::Null => "NULL".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    Ok(result["rows"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| row.as_array().unwrap().iter().map(cell).collect())
        .collect())
}

impl DB for Streams {
    type Error = QueryError;
    type ColumnType = DefaultColumnType;

    fn run(&mut self, sql: &str) -> Result<DBOutput<DefaultColumnType>, QueryError> {
        let (first_line, text) = sql.split_once('\n').unwrap_or((sql, ""));
        if let Some((command @ ("SCHEMA" | "FILE" | "JOURNAL"), name)) = first_line.split_once(' ') {
            self.set_up(command, name, text);
            return Ok(DBOutput::StatementComplete(0));
        }
        let database = Database::new(&self.0.iter().map(|(name, stream)| (name.as_str(), stream)).collect::<Vec<_>>());
        let rows = cells(&database, sql.to_owned());
        assert!(matches!(rows, Ok(_) | Err(QueryError::Invalid(_))), "{sql}: {rows:?}");
        let rows = rows?;
        assert_eq!(cells(&database, format!("/*+ unoptimized */ {sql}")).as_ref(), Ok(&rows), "unoptimized: {sql}");
        Ok(DBOutput::Rows { types: Vec::new(), rows })
    }
}

macro_rules! logic_tests {
    ($($name:ident),+) => {$(
        #[test]
        fn $name() {
            let mut runner = Runner::new(|| async { Ok(Streams::default()) });
            let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/logic/", stringify!($name), ".slt");
            let records = sqllogictest::parse_file(path).unwrap();
            let errors = records.into_iter().filter_map(|record| runner.run(record).err());
            let errors: Vec<String> = errors.map(|error| error.display(false).to_string()).collect();
            assert!(errors.is_empty(), "{}", errors.join("\n"));
        }
    )+};
}

logic_tests!(aggregates, errors, json_values, market_data, names, numbers, ordering, synonyms, ties, time, windows);
