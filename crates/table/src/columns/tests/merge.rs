//! Merged files have the rows of their inputs.

use super::support::{Stored, assert_same, named, path, read_file, schema, seal, stored, without_footer_sum};
use crate::DataFile;
use crate::columns::merge::verify;
use crate::columns::{ColumnsError, Layout, Source, WriteOptions, merge};

const SPECS: &str = r#"{"id":{"type":"integer"},"name":{"type":["string","null"]},
    "tags":{"type":"array","items":{"type":"number"}}}"#;

fn rows(start: i64, count: i64) -> Vec<Stored> {
    stored(
        start,
        (start..start + count)
            .map(|i| format!(r#"{{"id":{},"name":"n{}","tags":[{:?}]}}"#, i * 7919 % 10_007, i % 97, i as f64)),
    )
}

fn sources(files: &[DataFile]) -> Vec<Source> {
    files.iter().map(|file| Source::file(path(file)).expect("opens")).collect()
}

#[test]
fn small_files_become_one() {
    for sort_by in [vec![], vec!["name".to_owned(), "id".to_owned()]] {
        let directory = tempfile::tempdir().expect("a directory");
        let layout = Layout::new(&schema(SPECS)).expect("a layout");
        let options = WriteOptions { row_group_bytes: 50_000, ..WriteOptions::new(&sort_by) };
        // Offsets 2,001 to 2,010 were skipped.
        let parts = [rows(1, 2000), rows(2011, 1), rows(2012, 5000), rows(7012, 300)];
        let mut files: Vec<DataFile> =
            parts.iter().map(|part| seal(&layout, directory.path(), &options, part)).collect();
        files.reverse();
        let merged = named(merge(&sources(&files), &layout, directory.path(), u64::MAX, &options).expect("merged"));
        let [file] = &merged[..] else { panic!("{merged:?}") };
        assert_eq!((file.start, file.end, file.rows), (1, 7312, 7301));
        assert!(file.split_offsets.len() > 1);
        assert_same(&read_file(&layout, file, i64::MIN, i64::MAX), &parts.concat());

        let target = file.size_bytes / 3;
        let merged = named(merge(&sources(&files), &layout, directory.path(), target, &options).expect("merged"));
        assert!(merged.len() > 2 && merged.iter().all(|file| file.size_bytes <= target * 3 / 2), "{merged:?}");
        let all: Vec<Stored> = merged.iter().flat_map(|file| read_file(&layout, file, i64::MIN, i64::MAX)).collect();
        assert_same(&all, &parts.concat());
    }
}

#[test]
fn a_merge_makes_no_more_row_groups_of_sorted_lists_and_maps_than_a_seal() {
    let specs = r#"{"id":{"type":"integer"},"map":{"type":"object","additionalProperties":{"type":"integer"}},
        "list":{"type":"array","items":{"type":"integer"}}}"#;
    let directory = tempfile::tempdir().expect("a directory");
    let layout = Layout::new(&schema(specs)).expect("a layout");
    let options = WriteOptions { row_group_bytes: 100_000, ..WriteOptions::new(&["id".to_owned()]) };
    let row = |i: i64| format!(r#"{{"id":{},"map":{{"a":1,"b":2,"c":3,"d":4}},"list":[1,2,3,4,5,6,7,8]}}"#, -i);
    let sealed = [seal(&layout, directory.path(), &options, &stored(1, (0..10_000).map(row)))];
    let merged = named(merge(&sources(&sealed), &layout, directory.path(), u64::MAX, &options).expect("merged"));
    let (before, after) = (sealed[0].split_offsets.len(), merged[0].split_offsets.len());
    assert!(before > 8 && after <= before * 5 / 4, "{before} have become {after}");
}

#[test]
fn inputs_that_make_no_sense_are_refused_and_leave_nothing() {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = Layout::new(&schema(SPECS)).expect("a layout");
    let options = WriteOptions::new(&[]);
    let files = [rows(1, 10), rows(10, 10)].map(|rows| seal(&layout, directory.path(), &options, &rows));
    let refused = merge(&sources(&files), &layout, directory.path(), u64::MAX, &options);
    assert!(matches!(&refused, Err(ColumnsError::File { why, .. }) if why.contains("offset 10")), "{refused:?}");
    assert!(matches!(merge(&[], &layout, directory.path(), u64::MAX, &options), Err(ColumnsError::Empty)));
    assert_eq!(std::fs::read_dir(directory.path()).expect("there").count(), 2);
}

#[test]
fn a_merge_that_ends_elsewhere_than_its_inputs_say_is_refused_and_leaves_nothing() {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = Layout::new(&schema(SPECS)).expect("a layout");
    let options = WriteOptions::new(&[]);
    let files = [rows(70_001, 10), rows(70_011, 10)].map(|rows| seal(&layout, directory.path(), &options, &rows));
    // Its footer tells of a last offset that no row has.
    let mut bytes = without_footer_sum(&files[1]);
    let length = u32::from_le_bytes(bytes[bytes.len() - 8..][..4].try_into().expect("four bytes"));
    let footer = bytes.len() - 8 - length as usize;
    while let Some(at) = memchr::memmem::find(&bytes[footer..], &70_020_i64.to_le_bytes()) {
        bytes[footer + at] += 1;
    }
    std::fs::write(path(&files[1]), bytes).expect("written");
    let refused = merge(&sources(&files), &layout, directory.path(), u64::MAX, &options);
    assert!(matches!(&refused, Err(ColumnsError::File { why, .. }) if why.contains("other offsets")), "{refused:?}");
    assert_eq!(std::fs::read_dir(directory.path()).expect("there").count(), 2);
}

#[test]
fn outputs_with_other_rows_than_the_inputs_are_noticed() {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = Layout::new(&schema(SPECS)).expect("a layout");
    let options = WriteOptions::new(&[]);
    let sealed = |rows: &[Stored]| seal(&layout, directory.path(), &options, rows);
    let output = |start: i64, count: i64| {
        let input = sources(&[sealed(&rows(start, count))]);
        merge(&input, &layout, directory.path(), u64::MAX, &options).expect("merged").remove(0)
    };
    // The offset 11 was skipped.
    let input = sealed(&[rows(1, 10), rows(12, 10)].concat());
    let sound = [output(1, 10), output(12, 10)];
    verify(&[&input], &sound, &layout).expect("the same rows");
    for (what, outputs, told) in [
        ("one is lost", vec![output(1, 9), output(12, 10)], "19 rows were written"),
        ("one is new", vec![output(1, 11), output(12, 10)], "21 rows were written"),
        (
            "one is there twice in the place of another",
            vec![output(1, 5), output(5, 5), output(12, 10)],
            "other offsets",
        ),
        ("they begin later", vec![output(2, 10), output(12, 10)], "other offsets"),
        ("they end earlier", vec![output(1, 10), output(11, 10)], "other offsets"),
    ] {
        let error = verify(&[&input], &outputs, &layout).expect_err(what).to_string();
        assert!(error.contains(told), "{what}: {error}");
    }
    std::fs::copy(sound[0].temporary(), sound[1].temporary()).expect("copied");
    let error = verify(&[&input], &sound, &layout).expect_err("it is another file").to_string();
    assert!(error.contains("not what was written"), "{error}");
}
