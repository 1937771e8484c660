//! The lint checks and the Rust test suites.

use std::collections::BTreeSet;

use crate::job::{Result, SubprocessJob, TaskError, output};
use crate::{cargo, setup};

/// When a [`CargoCheck`] runs without being named on the command line.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum CargoCheckGroup {
    /// The check runs in both `cargo xtask lint` and `cargo xtask test`.
    Lint,
    /// The check runs in `cargo xtask test`, but not in `cargo xtask lint`.
    Test,
    /// The check runs only when it is named on the command line.
    OptIn,
}

/// A lint check or test suite that runs through cargo.
pub(crate) struct CargoCheck {
    pub(crate) name: &'static str,
    pub(crate) group: CargoCheckGroup,
    pub(crate) timeout_minutes: u64,
    pub(crate) run: fn(&SubprocessJob) -> Result,
    pub(crate) about: &'static str,
}

#[rustfmt::skip]
pub(crate) const CHECKS: &[CargoCheck] = {
    use CargoCheckGroup::{Lint, OptIn, Test};
    &[
        CargoCheck { name: "format", group: Lint, timeout_minutes: 2, run: format,
                about: "rustfmt." },
        CargoCheck { name: "features", group: Lint, timeout_minutes: 10, run: features,
                about: "The broker and the tests enable the same dependency features, so they share one build." },
        CargoCheck { name: "client-deps", group: Lint, timeout_minutes: 10, run: client_dependencies,
                about: "The client crate depends on neither glommio, SQLite nor Parquet." },
        CargoCheck { name: "clippy", group: Lint, timeout_minutes: 60, run: clippy,
                about: "Clippy; warnings are errors on the workspace's rust-version." },
        CargoCheck { name: "rustdoc", group: Lint, timeout_minutes: 30, run: rustdoc,
                about: "The API documentation builds without warnings." },
        CargoCheck { name: "unit", group: Test, timeout_minutes: 60, run: unit,
                about: "Unit, property, integration and documentation tests of the workspace." },
        CargoCheck { name: "miri", group: OptIn, timeout_minutes: 30, run: miri,
                about: "The unsafe code of shards/ under Miri (needs nightly with miri and rust-src)." },
        CargoCheck { name: "asan", group: OptIn, timeout_minutes: 60, run: asan,
                about: "shards/ and the SQLite VFS shims under AddressSanitizer (needs nightly)." },
    ]
};

/// Packages that must not appear in the dependency tree of `streamcast-client`.
const SERVER_ONLY_PACKAGES: [&str; 4] = ["glommio", "rusqlite", "libsqlite3-sys", "parquet"];

/// Test filters for Miri, which supports neither io_uring nor our socket options nor CPU pinning.
const MIRI_FILTERS: &str = "ring:: connection::state:: timer_wheel:: frame:: decoder:: handshake:: inbox::";

/// Regenerates the generated reference pages (or, without `update`, checks them) and builds the API documentation.
pub(crate) fn docs(job: &SubprocessJob, update: bool) -> Result {
    let mut test = cargo::checked("test --test reference_docs --test error_reference")?;
    if update {
        test.env("UPDATE_DOCS", "1");
    }
    job.run(&mut test)?;
    rustdoc(job)
}

fn format(job: &SubprocessJob) -> Result {
    job.run(&mut cargo::command("fmt --all --check"))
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

fn fail_if_any<'a>(message: &str, findings: impl Iterator<Item = &'a str>) -> Result {
    let findings: Vec<&str> = findings.collect();
    if findings.is_empty() { Ok(()) } else { Err(TaskError::Failed(format!("{message}:\n{}", findings.join("\n")))) }
}

// Use `cargo build --all-targets`: `cargo test --no-run` would compile the examples as tests, but other suites run them
// as programs.
fn clippy(job: &SubprocessJob) -> Result {
    job.run(&mut cargo::checked("build --all-targets")?)
}

fn rustdoc(job: &SubprocessJob) -> Result {
    job.run(cargo::command("doc --release --locked --workspace --no-deps").env("RUSTDOCFLAGS", "-D warnings"))
}

fn unit(job: &SubprocessJob) -> Result {
    let run = |args| {
        let mut command = cargo::checked(args)?;
        // Use three test threads on small machines, because many tests mostly wait. With a low `RLIMIT_MEMLOCK`, more
        // than three at once could run out of locked memory.
        if setup::memlock_is_low() || std::thread::available_parallelism()?.get() < 3 {
            command.env("NEXTEST_TEST_THREADS", "3").env("RUST_TEST_THREADS", "3");
        }
        job.run(&mut command)
    };
    if output(&mut cargo::command("nextest --version")).is_err() {
        return run("test --no-fail-fast");
    }
    // nextest does not run doctests.
    let tests = run("nextest run --no-fail-fast");
    run("test --doc --no-fail-fast").and(tests)
}

fn miri(job: &SubprocessJob) -> Result {
    if output(&mut cargo::nightly("miri --version")?).is_err() {
        return Err(TaskError::Skipped("no Miri (rustup component add --toolchain nightly miri rust-src)".into()));
    }
    let packages = "-p streamcast-shards -p streamcast-proto";
    job.run(&mut cargo::nightly(&format!("miri test --locked --lib {packages} -- {MIRI_FILTERS}"))?)
}

fn asan(job: &SubprocessJob) -> Result {
    for selection in ["-p streamcast-shards", "-p streamcast-journal -- vfs::"] {
        let mut test = cargo::nightly(&format!("test --locked --lib --target {} {selection}", cargo::host()?))?;
        job.run(
            test.env("RUSTFLAGS", "-Zsanitizer=address").env("CARGO_TARGET_DIR", cargo::target_dir().join("asan")),
        )?;
    }
    Ok(())
}
