//! The lint checks and the Rust test suites.

use std::collections::BTreeSet;

use crate::job::{Result, SubprocessJob, TaskError, output};
use crate::test::SuiteGroup;
use crate::{cargo, scripts, setup};

/// A lint check or Rust test suite.
pub(crate) struct Check {
    pub(crate) name: &'static str,
    pub(crate) group: SuiteGroup,
    pub(crate) timeout_minutes: u64,
    pub(crate) run: fn(&SubprocessJob) -> Result,
    pub(crate) about: &'static str,
}

#[rustfmt::skip]
pub(crate) const CHECKS: &[Check] = {
    use SuiteGroup::{Full, Lint, OptIn, Test};
    &[
        Check { name: "format", group: Lint, timeout_minutes: 2, run: format,
                about: "rustfmt." },
        Check { name: "python-lint", group: Lint, timeout_minutes: 20, run: scripts::lint_python,
                about: "Ruff, on the Python files that xtask/lint/exempt.txt does not list." },
        Check { name: "python-types", group: Lint, timeout_minutes: 20, run: scripts::type_check_python,
                about: "Strict mypy, on the same files except tests." },
        Check { name: "js-lint", group: Lint, timeout_minutes: 20, run: scripts::lint_javascript,
                about: "Oxlint, on the JavaScript and TypeScript files that xtask/lint/exempt.txt does not list." },
        Check { name: "js-types", group: Lint, timeout_minutes: 20, run: scripts::type_check_javascript,
                about: "Strict tsc, on the same files except tests." },
        Check { name: "features", group: Lint, timeout_minutes: 10, run: features,
                about: "The broker and the tests enable the same dependency features, so they share one build." },
        Check { name: "client-deps", group: Lint, timeout_minutes: 10, run: client_dependencies,
                about: "The client crate depends on neither glommio, SQLite nor Parquet." },
        Check { name: "fuzz-lock", group: Lint, timeout_minutes: 10, run: fuzz_lock_file,
                about: "fuzz/Cargo.lock is up to date. If not, run `cargo update --workspace` in fuzz/." },
        Check { name: "clippy", group: Lint, timeout_minutes: 60, run: clippy,
                about: "Clippy, on every target of the workspace. Warnings are errors." },
        Check { name: "rustdoc", group: Lint, timeout_minutes: 30, run: rustdoc,
                about: "The API documentation builds without warnings." },
        Check { name: "unit", group: Test, timeout_minutes: 60, run: unit,
                about: "Unit, property, integration and documentation tests, and a replay of the fuzz seeds." },
        Check { name: "perf-unit", group: Full, timeout_minutes: 30, run: perf_unit,
                about: "The Rust tests of the load generator." },
        Check { name: "miri", group: OptIn, timeout_minutes: 30, run: miri,
                about: "The unsafe code of shards/ under Miri (needs nightly with miri and rust-src)." },
        Check { name: "asan", group: OptIn, timeout_minutes: 60, run: asan,
                about: "shards/ and the SQLite VFS shims under AddressSanitizer." },
    ]
};

/// Packages that must not appear in the dependency tree of `streamcast-client`.
const SERVER_ONLY_PACKAGES: [&str; 4] = ["glommio", "rusqlite", "libsqlite3-sys", "parquet"];

/// Test filters for Miri, which supports neither io_uring nor our socket options nor CPU pinning.
const MIRI_FILTERS: &str = "ring:: connection::state:: timer_wheel:: frame:: decoder:: handshake:: inbox::";

/// Regenerates the generated reference pages (or, without `update`, checks them) and checks the API documentation.
pub(crate) fn docs(job: &SubprocessJob, update: bool) -> Result {
    let mut test = cargo::checked("test --workspace --test integration")?;
    test.args(["--", "reference_docs::", "error_reference::"]);
    if update {
        test.env("UPDATE_DOCS", "1");
    }
    job.run(&mut test)?;
    rustdoc(job)
}

fn format(job: &SubprocessJob) -> Result {
    job.run(&mut cargo::command("fmt --all --check"))?;
    job.run(&mut cargo::command("fmt --check --manifest-path perf/peers/iceoryx2/Cargo.toml"))
}

/// The lines of `cargo tree ARGS`, each as `NAME VERSION FEATURES`.
fn dependency_tree(args: &str) -> Result<BTreeSet<String>> {
    let tree = output(cargo::command(&format!("tree --locked --prefix none {args}")).args(["--format", "{p} {f}"]))?;
    Ok(tree.lines().map(|line| line.trim_end_matches("(*)").trim_end().to_owned()).collect())
}

fn features(_: &SubprocessJob) -> Result {
    let (broker, workspace) = (dependency_tree("--edges no-dev")?, dependency_tree("--workspace")?);
    // Compare the features of third-party crates only; the workspace's own crates are rebuilt for the tests anyway.
    let differing = broker.difference(&workspace).map(String::as_str).filter(|line| !line.starts_with("streamcast-"));
    fail_if_any("the workspace and its tests enable more features than the broker for", differing)
}

fn client_dependencies(_: &SubprocessJob) -> Result {
    let tree = dependency_tree("--package streamcast-client")?;
    let packages = tree.iter().filter_map(|line| line.split(' ').next());
    fail_if_any("streamcast-client depends on", packages.filter(|name| SERVER_ONLY_PACKAGES.contains(name)))
}

fn fuzz_lock_file(_: &SubprocessJob) -> Result {
    dependency_tree("--manifest-path fuzz/Cargo.toml").map(drop)
}

fn fail_if_any<'a>(message: &str, findings: impl Iterator<Item = &'a str>) -> Result {
    let findings: Vec<&str> = findings.collect();
    if findings.is_empty() { Ok(()) } else { Err(TaskError::Failed(format!("{message}:\n{}", findings.join("\n")))) }
}

// Use `cargo build --all-targets`: `cargo test --no-run` would compile the examples as tests, but other suites run them
// as programs.
fn clippy(job: &SubprocessJob) -> Result {
    job.run(&mut cargo::checked("build --workspace --all-targets --keep-going")?)
}

// `cargo doc` would compile every dependency again, as metadata. For doctests, cargo gives rustdoc the libraries that
// are already built, so a wrapper turns those invocations into documentation builds.
fn rustdoc(job: &SubprocessJob) -> Result {
    let mut libraries = cargo::checked("test --workspace --doc --no-fail-fast")?;
    job.run(libraries.env("RUSTDOC", setup::repository().join("xtask/lint/rustdoc")))?;
    // These have no doctests, and they depend only on libc.
    let mut tools = cargo::command("doc --locked --no-deps --package xtask --package streamcast-faults");
    job.run(tools.env("RUSTDOCFLAGS", "-D warnings"))
}

fn unit(job: &SubprocessJob) -> Result {
    rust_tests(job, "--workspace --exclude streamcast-perf")
}

fn perf_unit(job: &SubprocessJob) -> Result {
    rust_tests(job, "--package streamcast-perf")
}

/// Runs the tests of the packages that the cargo arguments in `packages` select, with nextest if it is installed.
fn rust_tests(job: &SubprocessJob, packages: &str) -> Result {
    let run = |subcommand| {
        let mut command = cargo::checked(&format!("{subcommand} --no-fail-fast {packages}"))?;
        // Use three test threads on small machines, because many tests mostly wait. With a low `RLIMIT_MEMLOCK`, more
        // than three at once could run out of locked memory.
        if setup::memlock_is_low() || std::thread::available_parallelism()?.get() < 3 {
            command.env("NEXTEST_TEST_THREADS", "3").env("RUST_TEST_THREADS", "3");
        }
        job.run(&mut command)
    };
    if output(&mut cargo::command("nextest --version")).is_err() {
        return run("test");
    }
    // nextest does not run doctests.
    let tests = run("nextest run");
    run("test --doc").and(tests)
}

fn miri(job: &SubprocessJob) -> Result {
    if output(&mut cargo::nightly("miri --version")?).is_err() {
        return Err(TaskError::Skipped("no Miri (rustup component add --toolchain nightly miri rust-src)".into()));
    }
    let packages = "-p streamcast-shards -p streamcast-proto";
    job.run(&mut cargo::nightly(&format!("miri test --locked --lib {packages} -- {MIRI_FILTERS}"))?)
}

fn asan(job: &SubprocessJob) -> Result {
    for (package, filter) in [("streamcast-shards", None), ("streamcast-journal", Some("vfs::"))] {
        let mut test = cargo::sanitized(&format!("test --lib --package {package}"), "")?;
        job.run(test.args(filter).env("CARGO_TARGET_DIR", cargo::target_dir().join("asan")))?;
    }
    Ok(())
}
