//! The `ingest` command.

use super::*;

/// For the second file, the Arrow decoder returns a multi-line error message.
#[test]
fn corrupt_arrow_file_is_reported_on_one_line() {
    let directory = tempfile::tempdir().expect("a directory");
    let schema = r#"{"properties": {"s": {"type": ["string", "null"]}, "i": {"type": ["integer", "null"]},
        "l": {"type": ["array", "null"], "items": {"type": "integer"}}}}"#;
    std::fs::write(directory.path().join("s.json"), schema).expect("a file");
    assert!(run(directory.path(), &["create", "a", "--schema", "s.json"]).status.success());
    for (name, reason) in [("short_null_bitmap", "null_bit_buffer"), ("corrupt_schema", "while verifying")] {
        let path = format!("{}/tests/fixtures/{name}.arrow", env!("CARGO_MANIFEST_DIR"));
        let err = text(&run(directory.path(), &["ingest", "a", &path]).stderr);
        let ["nothing was loaded", error, help] = err.lines().collect::<Vec<_>>()[..] else { panic!("{err}") };
        assert!(error.contains(reason) && error.ends_with(" [ingest_file_corrupt]"), "{err}");
        assert!(help.starts_with("help: "), "{err}");
    }
}

/// Whether the signal or the end of the load comes first, the printed summary matches the stored rows.
#[test]
fn interrupted_ingest_loads_all_rows_or_none() {
    const ROWS: usize = 400_000;
    let directory = tempfile::tempdir().expect("a directory");
    std::fs::write(directory.path().join("s.json"), SCHEMA).expect("a file");
    let rows: String = (0..ROWS).map(|id| format!("{{\"id\":{id}}}\n")).collect();
    std::fs::write(directory.path().join("rows.ndjson"), rows).expect("a file");
    assert!(run(directory.path(), &["create", "a", "--schema", "s.json"]).status.success());
    let mut load = Command::new(env!("CARGO_BIN_EXE_streamcast-uring"));
    load.current_dir(directory.path()).args(["ingest", "a", "rows.ndjson"]).stdin(Stdio::null());
    let mut load = load.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the program runs");
    // The load is under way once its first Parquet file appears.
    while !has_ingested_file(&directory.path().join("data/a")) && load.try_wait().expect("waited").is_none() {
        std::thread::sleep(std::time::Duration::from_millis(2));
    }
    // The load may already have finished, which is fine.
    if load.try_wait().expect("waited").is_none() {
        // SAFETY: `kill` takes no pointers, and the child has not been reaped, so the pid is still the child's.
        assert_eq!(unsafe { libc::kill(load.id().cast_signed(), libc::SIGINT) }, 0);
    }
    let output = load.wait_with_output().expect("the program exits");
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    let shown: Value = serde_json::from_slice(&run(directory.path(), &["show", "a", "--json"]).stdout).expect("JSON");
    match output.status.code() {
        Some(130) => assert!(err.contains("nothing was loaded\n") && shown["end_offset"] == 1, "{err} {shown}"),
        Some(0) => assert!(out.contains("400000 rows loaded") && shown["end_offset"] == ROWS + 1, "{out} {shown}"),
        code => panic!("{code:?}: {err}"),
    }
}

/// Whether any directory named `ingested` below `directory` contains a file.
fn has_ingested_file(directory: &Path) -> bool {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .into_iter()
        .any(|entry| directory.ends_with("ingested") || (entry.path().is_dir() && has_ingested_file(&entry.path())))
}
