//! Checks the rules of docs/internals/architecture.md that clippy cannot express. The others are in the `clippy.toml`
//! files and in `[workspace.lints]`.

use std::fs;
use std::path::Path;

use crate::rust_sources::{REPOSITORY, read_sources};

/// The workspace crates that each library crate may depend on. The root package may depend on all of them.
const LAYERS: &[(&str, &[&str])] = &[
    ("proto", &[]),
    ("sys", &[]),
    ("ring", &[]),
    ("columnar", &["proto"]),
    ("store", &["proto", "sys"]),
    ("client", &["proto", "ring", "store", "table", "query"]),
    ("auth", &["proto", "sys"]),
    ("shards", &["proto", "sys", "ring"]),
    ("config", &["proto", "sys", "auth", "shards"]),
    ("journal", &["proto", "sys"]),
    ("table", &["proto", "sys", "columnar", "store"]),
    ("lake", &["proto", "sys", "columnar", "journal", "store", "table"]),
    ("query", &["proto", "sys", "columnar", "store", "table"]),
    ("replication", &["proto", "sys", "store"]),
    ("seek", &["proto", "sys", "journal"]),
    ("session", &["proto", "sys", "columnar", "auth", "shards", "journal", "seek"]),
    (
        "streams",
        &[
            "proto", "sys", "columnar", "auth", "config", "shards", "journal", "store", "table", "lake", "seek",
            "session",
        ],
    ),
    ("views", &["proto", "sys", "journal", "store", "query", "streams"]),
    ("api", &["proto", "sys", "columnar", "auth", "shards", "journal", "table", "session", "streams"]),
    ("postgres", &["proto", "sys", "api", "query"]),
    ("perf", &[]),
];

/// Third-party crates that only the listed crates may depend on. `uring` is the root package.
const CONFINED: &[(&[&str], &[&str])] = &[
    (&["glommio", "io-uring", "tungstenite"], &["shards"]),
    (&["rusqlite"], &["journal", "lake", "streams", "client"]),
    (&["iceberg"], &["table", "lake"]),
    (&["object_store"], &["store", "lake"]),
    (&["axum", "tower", "prometheus"], &["api"]),
    (&["utoipa"], &["api", "auth", "streams"]),
    (&["hyper", "hyper-util", "http-body-util", "tokio-tungstenite"], &["api", "client", "store"]),
    (&["reqwest"], &["auth", "client", "store", "replication"]),
    (
        &["rustls", "tokio-rustls"],
        &["sys", "auth", "client", "store", "replication", "session", "api", "postgres", "perf"],
    ),
    (&["datafusion", "datafusion-functions-aggregate-common"], &["query"]),
    (
        &["tokio"],
        &[
            "sys",
            "auth",
            "client",
            "store",
            "table",
            "lake",
            "query",
            "replication",
            "seek",
            "session",
            "streams",
            "views",
            "api",
            "postgres",
            "uring",
        ],
    ),
    (&["pgwire"], &["postgres"]),
    (&["jsonwebtoken", "argon2"], &["auth"]),
    (&["simd-json"], &["proto"]),
    (&["core_affinity"], &["sys", "perf"]),
    (&["clap", "toml"], &["auth", "config", "uring", "perf"]),
];

/// `shards` moves bytes and must know nothing of rows or HTTP.
const BANNED_IN_SHARDS: &[&str] = &["serde", "serde_json", "http"];

#[test]
fn crates_depend_only_on_lower_layers() {
    let crates = fs::read_dir(Path::new(REPOSITORY).join("crates")).expect("crates directory");
    let others = ["shards", "perf", "."].map(|directory| Path::new(REPOSITORY).join(directory));
    let mut violations = Vec::new();
    for directory in crates.map(|entry| entry.expect("directory entry").path()).chain(others) {
        let text = fs::read_to_string(directory.join("Cargo.toml")).expect("manifest");
        let manifest: toml::Table = text.parse().expect("valid TOML");
        let name = manifest["package"]["name"].as_str().expect("package name").trim_start_matches("streamcast-");
        let layer = LAYERS.iter().find(|(layer, _)| *layer == name);
        assert!(layer.is_some() || name == "uring", "add {name} to LAYERS and to the architecture overview");
        for dependency in manifest["dependencies"].as_table().expect("dependency table").keys() {
            let dependency = dependency.as_str();
            let is_allowed = match dependency.strip_prefix("streamcast-") {
                Some(lower) => layer.is_none_or(|(_, allowed)| allowed.contains(&lower)),
                None if name == "shards" && BANNED_IN_SHARDS.contains(&dependency) => false,
                None => CONFINED.iter().all(|(group, users)| !group.contains(&dependency) || users.contains(&name)),
            };
            if !is_allowed {
                violations.push(format!("{name} must not depend on {dependency}"));
            }
        }
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

/// A possible panic in production code needs a `// panics:` comment, at most four lines above, that explains why it
/// cannot happen.
#[test]
fn panics_are_justified() {
    let mut violations = Vec::new();
    for source in read_sources(&["src", "crates", "shards", "perf"]) {
        let lines = source.production_lines();
        for (index, line) in lines.iter().enumerate().filter(|(_, line)| !line.trim_start().starts_with("//")) {
            let may_panic = [".expect(", "unreachable!", "panic!("].iter().any(|call| line.contains(call));
            if may_panic && !lines[index.saturating_sub(4)..=index].iter().any(|line| line.contains("// panics:")) {
                violations.push(format!("{}:{}: no `// panics:` comment", source.path, index + 1));
            }
        }
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

#[test]
fn source_files_follow_the_layout_rules() {
    let mut violations = Vec::new();
    for source in read_sources(&["src", "crates", "shards", "perf", "xtask", "tests", "benches", "examples", "fuzz"]) {
        let path = &source.path;
        let mut code = source.production_lines().into_iter().filter(|line| !line.starts_with("//"));
        if path.ends_with("/mod.rs") && code.any(|line| line.split_whitespace().any(|word| word == "fn")) {
            violations.push(format!("{path}: a mod.rs must contain only `mod` and `use` items"));
        }
        // `clippy::allow_attributes` does not cover inner attributes.
        for line in source.text.lines().map(str::trim_start) {
            if line.starts_with("#![allow(") || line.starts_with("#[ignore") {
                violations.push(format!("{path}: {line}: use `expect` for lints, and do not ignore tests"));
            }
        }
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}
