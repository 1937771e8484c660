//! Properties of the parsers of CSV records and of the numbers in their cells.

use std::io::{BufRead, BufReader};

#[path = "../../../../crates/table/src/ingest/csv_record.rs"]
mod csv_record;
#[path = "../../../../crates/table/src/ingest/lines.rs"]
mod lines;
#[path = "../../../../crates/columnar/src/import/number_cell.rs"]
mod number_cell;

use csv_record::{CsvRecord, CsvRecordParser};
use number_cell::{MarkEvidence, NumberCell, PlainNumber};

/// Returns the cells of each record up to the first error.
fn records(input: impl BufRead) -> Vec<Vec<Vec<u8>>> {
    let mut parser = CsvRecordParser::new(input, b',', None);
    let mut record = CsvRecord::default();
    let mut records = Vec::new();
    while let Ok(true) = parser.read(&mut record) {
        records.push(record.cells().map(|cell| cell.text.to_vec()).collect());
    }
    records
}

/// Checks the records of CSV text, and each cell that is a number.
pub fn check_csv(data: &[u8]) {
    let parsed = records(data);
    assert_eq!(records(BufReader::with_capacity(1, data)), parsed);
    for cells in parsed {
        let quote = |cell: &Vec<u8>| {
            let parts: Vec<_> = cell.split(|byte| *byte == b'"').collect();
            [b"\"", &parts.join(&b"\"\""[..])[..], b"\""].concat()
        };
        let line = cells.iter().map(quote).collect::<Vec<_>>().join(&b',');
        cells.iter().filter_map(|cell| str::from_utf8(cell).ok()).for_each(check_number);
        assert_eq!(records(&line[..]), [cells]);
    }
}

fn check_number(text: &str) {
    let Some(number) = NumberCell::parse(text) else {
        return assert!(PlainNumber::parse(text).is_none());
    };
    let mut literal = String::new();
    number.write_literal(if number.mark == MarkEvidence::Decides(',') { ',' } else { '.' }, &mut literal);
    let value: f64 = literal.parse().expect("a literal");
    if let Ok(expected) = text.parse::<f64>() {
        assert_eq!(value.to_bits(), expected.to_bits());
    }
    if let Some(plain) = PlainNumber::parse(text) {
        let sign = if plain.is_negative { "-" } else { "" };
        assert_eq!(format!("{sign}{}e-{}", plain.magnitude, plain.scale).parse(), Ok(value));
        assert_eq!(plain.is_ambiguous(), number.mark == MarkEvidence::Ambiguous('.'));
    }
}
