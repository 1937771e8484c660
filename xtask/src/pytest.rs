//! Discovers, prepares and runs the Python suites.
//!
//! A suite is a directory of `tests/` that contains `test_*.py` files. The first line of its `__init__.py` describes it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use crate::job::{Result, SubprocessJob, TaskError, log_path};
use crate::report::{TestRunReport, read_log};
use crate::test::SuiteGroup;
use crate::{cargo, setup};

/// Suites that run only with `--full` or when named. `norecursedirs` in tests/pytest.ini lists the same names.
const FULL_ONLY: [&str; 3] = ["fuzz", "perf", "scale"];
/// Suites that run only when named. `norecursedirs` lists these too.
const OPT_IN: [&str; 6] = ["blackout", "day", "dependent", "ktls", "soak", "systemd"];
/// Number of pytest-xdist workers. The tests mostly wait, so this does not depend on the number of cores.
const WORKERS: &str = "8";
const BUILD_TIMEOUT_MINUTES: u64 = 80;
/// Limit for one pytest process. tests/pytest.ini sets the timeout of a single test.
const PYTEST_TIMEOUT_MINUTES: u64 = 90;
/// The instrumentation flags of cargo-fuzz 0.13. Using them directly saves building cargo-fuzz.
const FUZZ_RUSTFLAGS: &str = "-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares -Cllvm-args=-sanitizer-coverage-stack-depth \
    -Cllvm-args=-simplifycfg-branch-fold-threshold=0 --cfg fuzzing -Cdebug-assertions -Ccodegen-units=1";

/// A directory of pytest tests below `tests/`.
pub(crate) struct PythonSuite {
    pub(crate) name: String,
    pub(crate) about: String,
    pub(crate) group: SuiteGroup,
}

/// All Python suites, sorted by name.
pub(crate) fn discover() -> Result<Vec<PythonSuite>> {
    let is_test_file = |name: &str| name.starts_with("test_") && name.ends_with(".py");
    let mut suites = Vec::new();
    for entry in fs::read_dir("tests")? {
        let entry = entry?;
        let Ok(files) = fs::read_dir(entry.path()) else { continue };
        if files.flatten().any(|file| is_test_file(&file.file_name().to_string_lossy())) {
            let name = entry.file_name().to_string_lossy().into_owned();
            let docstring = fs::read_to_string(entry.path().join("__init__.py")).unwrap_or_default();
            let about = docstring.lines().next().unwrap_or_default().trim_matches('"').to_owned();
            let group = match name.as_str() {
                name if OPT_IN.contains(&name) => SuiteGroup::OptIn,
                name if FULL_ONLY.contains(&name) => SuiteGroup::Full,
                _ => SuiteGroup::Test,
            };
            suites.push(PythonSuite { name, about, group });
        }
    }
    suites.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(suites)
}

/// Builds the broker, sets up the tools and runs `suites`: first in one worker pool, then the `exclusive` tests alone.
pub(crate) fn run(suites: &[PythonSuite], full: bool, report: &mut TestRunReport) -> Result {
    let job = SubprocessJob::logged("build", BUILD_TIMEOUT_MINUTES)?;
    // Without the broker or the virtual environment no suite can run, so a missing tool is a failure here.
    let built = build(&job).map_err(|error| match error {
        TaskError::Skipped(reason) => TaskError::Failed(reason),
        other => other,
    });
    let is_built = built.is_ok();
    report.record("build", job.elapsed(), built)?;
    if !is_built {
        return Ok(());
    }

    let mut ready = Vec::new();
    for suite in suites {
        let job = SubprocessJob::logged(&suite.name, BUILD_TIMEOUT_MINUTES)?;
        match prepare(&job, &suite.name) {
            Ok(()) => {
                // pytest appends its results to the same file.
                fs::write(log_path(&suite.name), "")?;
                ready.push(suite.name.as_str());
            }
            unavailable => report.record(&suite.name, job.elapsed(), unavailable)?,
        }
    }
    if ready.is_empty() {
        return Ok(());
    }

    println!("     running pytest; progress is in {}", setup::LOGS);
    let mut failed_runs = Vec::new();
    for (name, marker, workers) in [("pytest", "not exclusive", WORKERS), ("pytest-exclusive", "exclusive", "0")] {
        let job = SubprocessJob::logged(name, PYTEST_TIMEOUT_MINUTES)?;
        match job.run(pytest(&ready, full).args(["-m", marker, "--numprocesses", workers])) {
            Ok(()) => {}
            Err(TaskError::Interrupted) => return Err(TaskError::Interrupted),
            failure => failed_runs.push((name, job.elapsed(), failure)),
        }
    }
    for name in ready {
        let log = read_log(name);
        let result = if log.is_empty() { Err(TaskError::Failed("no test ran".into())) } else { Ok(()) };
        report.record(name, total_test_time(&log), result)?;
    }
    // Test failures were counted above. Any other pytest failure is a crash, a timeout or a usage error.
    failed_runs.into_iter().try_for_each(|(name, elapsed, failure)| report.record(name, elapsed, failure))
}

/// The broker under test: `$STREAMCAST_BIN`, or else the build of the `quick` profile.
pub(crate) fn broker_binary() -> PathBuf {
    let default = || cargo::target_dir().join("quick/streamcast-uring");
    env::var_os("STREAMCAST_BIN").map_or_else(default, |path| setup::repository().join(path))
}

/// Builds the broker unless `$STREAMCAST_BIN` names one, and creates the virtual environment.
pub(crate) fn build_broker_and_venv(job: &SubprocessJob) -> Result {
    if env::var_os("STREAMCAST_BIN").is_none() {
        job.run(&mut cargo::command("build --profile quick --locked"))?;
    }
    setup::ensure_venv(job)
}

fn build(job: &SubprocessJob) -> Result {
    build_broker_and_venv(job)?;
    // Tests that need one of these programs skip themselves if it is missing.
    for (program, package) in [("strace", "strace"), ("mkfs.ext4", "e2fsprogs")] {
        if let Err(TaskError::Interrupted) = setup::ensure_program(job, program, package) {
            return Err(TaskError::Interrupted);
        }
    }
    Ok(())
}

/// Builds or installs the extra programs that one suite needs.
fn prepare(job: &SubprocessJob, suite: &str) -> Result {
    match suite {
        "blackout" => setup::ensure_program(job, "mkfs.xfs", "xfsprogs"),
        "client" => job.run(&mut cargo::checked("build --workspace --examples --bin client-scenarios")?),
        "cluster" => setup::ensure_program(job, "ip", "iproute2").and_then(|()| setup::ensure_server(job, "haproxy")),
        "console" => setup::ensure_chromium(job),
        "day" => job.run(&mut cargo::command("build --profile quick --locked --workspace --bin streamcast-perf")),
        "fuzz" => {
            // libFuzzer is written in C++.
            setup::ensure_program(job, "c++", "g++")?;
            let args = "build --release --manifest-path fuzz/Cargo.toml --target-dir fuzz/target";
            let flags = format!("{FUZZ_RUSTFLAGS} {}", env::var("RUSTFLAGS").unwrap_or_default());
            job.run(&mut cargo::sanitized(args, &flags)?)
        }
        "log_backends" => job.run(&mut cargo::checked("build --workspace --example log_node")?),
        "perf" => job.run(&mut cargo::checked("build --workspace --bin streamcast-perf")?),
        "postgres" => {
            // The tests of these clients skip themselves if they are missing.
            for installed in [setup::ensure_jdbc(job), setup::ensure_program(job, "ip", "iproute2")] {
                if let Err(TaskError::Interrupted) = installed {
                    return installed;
                }
            }
            setup::NodeTools::ensure(job).map(drop)
        }
        "proxies" => ["nginx", "haproxy"]
            .into_iter()
            .try_for_each(|server| setup::ensure_server(job, server))
            .and_then(|()| setup::ensure_chromium(job)),
        "docs" | "python_client" | "shared_memory" => job.run(&mut cargo::checked("build --workspace --lib")?),
        "relay" => setup::ensure_program(job, "ip", "iproute2"),
        "iceberg" => job.run(&mut cargo::checked("build --workspace --example lake_table")?),
        _ => Ok(()),
    }
}

fn pytest(suites: &[&str], full: bool) -> Command {
    let bin = setup::venv().join("bin");
    // The conformance adapter starts `python3` about a thousand times, and a version manager's shim is slow to start.
    let path = format!("{}:{}", bin.display(), env::var("PATH").unwrap_or_default());
    let mut command = setup::command(bin.join("python"));
    command
        .args(["-m", "pytest", "-rN", "--show-capture=no"])
        .arg(format!("--suite-logs={}", setup::LOGS))
        .args(full.then_some("--full"))
        .args(suites.iter().map(|name| Path::new("tests").join(name)))
        .env("PATH", path)
        .env("STREAMCAST_BIN", broker_binary())
        .env("RUST_EXAMPLES", cargo::checked_dir().join("examples"))
        .env("PYTHON_CLIENT_MODULE", cargo::checked_dir().join("libstreamcast_python.so"))
        .env("LAKE_TABLE", cargo::checked_dir().join("examples/lake_table"));
    command
}

/// Sums the durations in a suite log, whose result lines have the form `OUTCOME 1.5s TEST_ID`.
fn total_test_time(log: &str) -> Duration {
    let seconds = |line: &str| line.split(' ').nth(1)?.strip_suffix('s')?.parse::<f64>().ok();
    Duration::from_secs_f64(log.lines().filter_map(seconds).fold(0.0, |sum, each| sum + each))
}
