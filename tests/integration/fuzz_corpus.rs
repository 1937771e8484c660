//! Replays the inputs in `fuzz/seeds` through the checks of the fuzz targets.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, panic};

use streamcast_fuzz_checks::FUZZ_TARGETS;

use crate::rust_sources::REPOSITORY;

/// The entries of a directory below `fuzz/`.
fn entries(directory: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(Path::new(REPOSITORY).join("fuzz").join(directory)).expect("a directory");
    entries.map(|entry| entry.expect("a directory entry").path()).collect()
}

#[test]
fn every_seed_passes_its_check() {
    let mut failed = Vec::new();
    for target in FUZZ_TARGETS {
        let seeds = entries(&format!("seeds/{}", target.name));
        assert!(!seeds.is_empty(), "{} has no seeds", target.name);
        for seed in seeds {
            let input = fs::read(&seed).expect("a readable seed");
            if panic::catch_unwind(|| (target.check)(&input)).is_err() {
                failed.push(seed);
            }
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
}

#[test]
fn every_target_is_replayed() {
    let replayed: BTreeSet<&str> = FUZZ_TARGETS.iter().map(|target| target.name).collect();
    for directory in ["fuzz_targets", "seeds"] {
        let paths = entries(directory);
        let names: BTreeSet<&str> = paths.iter().filter_map(|path| path.file_stem()?.to_str()).collect();
        assert_eq!(names, replayed, "fuzz/{directory} differs from FUZZ_TARGETS");
    }
}
